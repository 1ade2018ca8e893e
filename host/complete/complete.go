// Package complete asks a cluster for the names that a shell offers. A description may follow a name, after a tab.
package complete

import (
	"cmp"
	"context"
	"fmt"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/units"
)

// Volumes lists the volumes, with their sizes.
func Volumes(ctx context.Context, c *client.Client) (names []string, err error) {
	answer, err := c.Admin.ListVolumes(ctx, &api.ListVolumesRequest{})
	for _, v := range answer.GetVolumes() {
		names = append(names, v.Name+"\t"+units.FormatSize(v.SizeBytes))
	}
	return names, err
}

// Trash lists the former names of the volumes in the trash.
func Trash(ctx context.Context, c *client.Client) (names []string, err error) {
	answer, err := c.Trash.List(ctx, &api.ListTrashRequest{})
	for _, t := range answer.GetVolumes() {
		names = append(names, t.Was)
	}
	return names, err
}

// Servers lists the servers, with their hosts.
func Servers(ctx context.Context, c *client.Client) (names []string, err error) {
	answer, err := c.Servers.ListServers(ctx, &api.ListServersRequest{})
	for _, s := range answer.GetServers() {
		names = append(names, s.Name+"\t"+s.Host)
	}
	return names, err
}

// Nodes lists the nodes, with their addresses.
func Nodes(ctx context.Context, c *client.Client) (ids []string, err error) {
	answer, err := c.Admin.ListNodes(ctx, &api.ListNodesRequest{})
	for _, n := range answer.GetNodes() {
		ids = append(ids, fmt.Sprintf("%d\t%s", n.Id, n.Addr))
	}
	return ids, err
}

// Disks lists the disks, with their sizes and nodes.
func Disks(ctx context.Context, c *client.Client) (ids []string, err error) {
	answer, err := c.Admin.ListNodes(ctx, &api.ListNodesRequest{})
	for _, n := range answer.GetNodes() {
		for _, d := range n.Disks {
			ids = append(ids, fmt.Sprintf("%s\t%s on node %d", d.Id, units.FormatSize(d.CapacityBytes), n.Id))
		}
	}
	return ids, err
}

// Jobs lists the jobs that are running.
func Jobs(ctx context.Context, c *client.Client) (ids []string, err error) {
	answer, err := c.Jobs.ListJobs(ctx, &api.ListJobsRequest{})
	for _, j := range answer.GetJobs() {
		if j.State == api.JobRunning {
			ids = append(ids, j.Id+"\t"+j.Kind+" of "+cmp.Or(j.Volume, j.Target))
		}
	}
	return ids, err
}

// Snapshots lists the snapshots of all volumes.
func Snapshots(ctx context.Context, c *client.Client) (names []string, err error) {
	answer, err := c.Snapshots.ListSnapshots(ctx, &api.ListSnapshotsRequest{})
	for _, s := range answer.GetSnapshots() {
		names = append(names, s.Volume+"@"+s.Name)
	}
	return names, err
}

// Targets lists the iSCSI targets.
func Targets(ctx context.Context, c *client.Client) (names []string, err error) {
	answer, err := c.ISCSI.ListTargets(ctx, &api.ListTargetsRequest{})
	for _, t := range answer.GetTargets() {
		names = append(names, t.Name)
	}
	return names, err
}
