// Package health finds the problems that `firn health` reports. Its checks are functions of plain data, which
// package control gathers: they do no I/O and read no clock.
//
// To add a check, put what it needs into Cluster, call it in Check, and give each of its problems a code in
// package api and a row in docs/reference/messages.md.
package health

import (
	"cmp"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
)

// Cluster is the cluster as one gateway sees it.
type Cluster struct {
	Now time.Time
	// Gateway is the id of the gateway that looks. Gateways are those with a lease.
	Gateway  string
	Gateways []*api.Gateway
	// KnownGateways are the separate ones that should run.
	KnownGateways []meta.GatewayMeta

	Nodes    []*api.Node
	Reports  []NodeReport
	Groups   []meta.GroupMeta
	Replicas Replicas
	Tier     Tier
	Scrubs   []*api.DiskScrub

	// Volumes does not include the trash.
	Volumes     []*api.Volume
	Reverts     []Revert
	Schedules   []Schedule
	FileSystems []*api.FileSystem
	// LiveRestores includes those that are done while snapshots need their backups.
	LiveRestores []LiveRestore
	// NextExpendable is the snapshot that is removed next because a disk is nearly full, or empty.
	NextExpendable string
	ISCSI          *meta.ISCSIConfig

	// Own is the result of CheckGateway for the gateway that looks, and Others what the others answered.
	Own, Others []*api.Problem
}

// Check returns the problems of the cluster, causes before their effects. It leaves out those of CheckEtcd and
// CheckCertificates, which are needed without a view of the cluster too.
func Check(c Cluster) []*api.Problem {
	lost, others := lostVolumes(c.Volumes, c.Groups)
	return addOthers(slices.Concat(
		nodeProblems(c.Nodes, c.Groups),
		groupProblems(c.Groups, c.Nodes, c.Replicas),
		reportProblems(c.Reports),
		c.Replicas.reachProblem(c.Nodes),
		fitProblem(c.Volumes, c.Nodes),
		lost,
		singleCopies(others, c.Nodes),
		lackingReplicas(c.Volumes, c.Nodes),
		scrubProblem(c.Scrubs),
		quotaProblems(c.Volumes),
		CheckTier(c.Tier, c.Nodes),
		gatewayProblems(c.Gateway, c.Gateways),
		stoppedGateways(c.Gateway, c.KnownGateways, c.Gateways),
		liveRestoreProblems(c.LiveRestores),
		revertProblems(c.Reverts),
		scheduleProblems(c.Schedules, c.Now),
		backupProblems(c.Volumes, c.Now),
		filesProblems(c.FileSystems),
		standbyProblems(c.Volumes, c.Now),
		expendProblem(c.NextExpendable),
		closedTargets(c.ISCSI),
		c.Own,
	), c.Others)
}

// addOthers appends the problems of other gateways that are not in the list yet. Older builds send no codes, and
// some of them return all problems that they know.
func addOthers(to, others []*api.Problem) []*api.Problem {
	for _, p := range others {
		if !slices.ContainsFunc(to, func(q *api.Problem) bool { return q.What == p.What }) {
			to = append(to, &api.Problem{Code: cmp.Or(p.Code, api.ProblemUnknown), Severity: p.Severity,
				What: p.What, Remedy: p.Remedy})
		}
	}
	return to
}
