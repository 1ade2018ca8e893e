// Package feature is the one table that decides what a cluster of mixed builds may do. Call
// meta.Require before using a feature that an older build would ignore or misread.
//
// A feature has up to three gates. Their numbers are stored, and never change:
//
//   - The catalog level. Each gateway and node registers its own, which includes all lower ones. All
//     that are alive must have the feature's level.
//   - The group level. Each node registers the highest that it knows. A group is raised to it by a
//     command in its log, at which the replicas of older builds halt.
//   - The record version. An older build may still start later, so a record that it must not touch
//     gets a version that it refuses.
package feature

// Feature is a row of the table. The values are not stored.
type Feature int

// The features, oldest first.
const (
	ColdData Feature = iota
	Recall
	Snapshots
	ColdSnapshots
	MoveReplicas
	MoreReplicas
	RemoveGroups
	Exclusive
	Release
	Clones
	Balance
	Revert
	FewerReplicas
	Jobs
	DegradedGroups
	YearlySnapshots
	Rescue
	IndexJournal
	Limits
	Quotas
	Access
	Stores
	LiveRestore
	Standby
	count
)

// CatalogLevel says which features of the catalog a gateway or a node knows. The oldest builds have 0.
type CatalogLevel uint32

// featureRow describes a feature. A gate that it does not need is 0.
type featureRow struct {
	name    string // as an error message calls it
	catalog CatalogLevel
	group   uint32
	record  int
	release string // the first that has it
	reason  string // what would go wrong with an older build
}

var table = [count]featureRow{
	ColdData: {name: "cold data", group: 2, release: "0.2.0",
		reason: "older nodes know no cold objects, and neither Request.Waits nor ReqTier"},
	Recall: {name: "recalls", group: 3, release: "0.2.0",
		reason: "older nodes know neither CmdRecall nor ReqRecall"},
	Snapshots: {name: "snapshots", group: 4, release: "0.3.0",
		reason: "older nodes cannot drop a generation, and so cannot remove a snapshot"},
	// The key range is local to each disk. It is tied to the level so that a node can still be downgraded
	// until all nodes have been upgraded.
	ColdSnapshots: {name: "cold snapshots", group: 5, release: "0.3.0",
		reason: "older nodes cannot move blocks that only snapshots see, and do not know their key range"},
	MoveReplicas: {name: "moving replicas", catalog: 1, release: "0.3.0",
		reason: "older builds drop the fields that they do not know from a record"},
	MoreReplicas: {name: "another number of replicas", catalog: 1, release: "0.3.0",
		reason: "older nodes cannot raise the replica count of a group"},
	RemoveGroups: {name: "removing unused groups", catalog: 1, release: "0.3.0",
		reason: "older nodes keep the replicas of a group that has ended"},
	Exclusive: {name: "exclusive use of a volume", catalog: 2, record: 2, release: "0.3.0",
		reason: "older gateways do not know VolumeMeta.Admission, and would let other hosts in"},
	Release: {name: "`firn volume release`", catalog: 2, release: "0.3.0",
		reason: "older gateways do not know VolumeMeta.Admission, and would let the released host back in"},
	Clones: {name: "a clone", catalog: 3, record: 3, release: "0.3.0",
		reason: "older builds would read zeros in place of the parent's data, or remove the parent"},
	Balance: {name: "balancing", catalog: 4, release: "0.3.0",
		reason: "older nodes do not report how full they are, and as coordinators cancel orders marked Balance"},
	Revert: {name: "a revert", catalog: 5, record: 4, release: "0.3.0",
		reason: "older gateways do not know VolumeMeta.Revert, and would serve a half-reverted volume"},
	FewerReplicas: {name: "a lower number of replicas", catalog: 6, release: "0.4.0",
		reason: "older nodes know neither GroupMeta.Surplus nor the change of members that carries it out"},
	Jobs: {name: "a job", catalog: 7, release: "0.4.0",
		reason: "older gateways neither run the jobs of their volumes nor leave that work to others"},
	DegradedGroups: {name: "new groups while a node is down", catalog: 8, release: "0.4.0",
		reason: "older coordinators take a group with a member that is not created for one without data"},
	YearlySnapshots: {name: "a yearly snapshot", catalog: 8, release: "0.4.0",
		reason: "older gateways would skip that part of a schedule without a word"},
	Rescue: {name: "a rescue", catalog: 8, release: "0.4.0",
		reason: "older nodes do not refuse those that were given up, and older gateways send no era"},
	IndexJournal: {name: "journals in the index", catalog: 9, release: "0.4.0",
		reason: "older builds refuse such a disk, so a node could not simply go back during an upgrade"},
	Limits: {name: "a limit of IOPS or bandwidth", catalog: 9, release: "0.4.0",
		reason: "older gateways would serve the volume without its limits"},
	Quotas: {name: "a quota for a pattern", catalog: 10, release: "0.4.0",
		reason: "older gateways would create and grow volumes beyond it"},
	Access: {name: "access control", catalog: 10, record: 2, release: "0.4.0",
		reason: "older builds know neither grants nor tokens nor revocations, and would let everybody in"},
	Stores: {name: "a named store", catalog: 11, release: "0.4.0",
		reason: "older gateways know neither stores nor backup policies, and would make no backups"},
	LiveRestore: {name: "a live restore", catalog: 11, record: 5, release: "0.4.0",
		reason: "older gateways would read zeros in place of the backup's data"},
	Standby: {name: "a standby", catalog: 11, record: 5, release: "0.4.0",
		reason: "older gateways would serve a half-applied backup, and let clients write"},
}

// String returns the feature's name for error messages, such as "a clone".
func (f Feature) String() string { return table[f].name }

// CatalogLevel returns the level that all live gateways and nodes need, or 0.
func (f Feature) CatalogLevel() CatalogLevel { return table[f].catalog }

// GroupLevel returns the level that a group and its nodes need, or 0.
func (f Feature) GroupLevel() uint32 { return table[f].group }

// RecordVersion returns the version of a catalog record that uses the feature, or 0 if it has none of its own.
func (f Feature) RecordVersion() int { return table[f].record }

// CurrentCatalogLevel returns the catalog level of this build.
func CurrentCatalogLevel() CatalogLevel { return newest.catalog }

// CurrentGroupLevel returns the highest group level that this build knows.
func CurrentGroupLevel() uint32 { return newest.group }

// CurrentRecordVersion returns the highest version of a volume's record that this build knows.
func CurrentRecordVersion() int { return newest.record }

// newest has the highest number of each gate.
var newest = func() (n featureRow) {
	for _, r := range table {
		n.catalog, n.group, n.record = max(n.catalog, r.catalog), max(n.group, r.group), max(n.record, r.record)
	}
	return n
}()
