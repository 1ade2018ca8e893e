// Package node implements one storage process. It joins seglog (the log of a disk), index (the
// replicated state) and raftgroup (consensus), which know nothing of each other.
//
// # How it works
//
// A node has disks, and a disk has replicas. Work comes from three sources:
//   - Gateways send requests (serve.go, read.go). A write is checked for room, proposed to its group,
//     and answered once it is applied. A read waits for its token, pins a view of the index, and reads
//     the log. If some of its blocks are cold, the tier completes it (coldread.go).
//   - The metadata store gives orders (replicatasks.go): create this replica, remove that one. A new replica
//     is made durable, acknowledged and opened. If the group's log does not reach back to it, package
//     catchup fills it.
//   - A timer calls Node.maintain, five times a second by default. It starts what is due: checkpoints,
//     truncation, and the work of the packages cold and maintenance. Such work is a chain of steps, each of
//     which starts the next. Between any two steps, the replica may close, the disk may fail, or the node may stop.
//
// The packages catchup, cold and maintenance own their state. They see the node only through their
// interfaces, which catchup.go, tier.go and maintenance.go implement.
//
// # Which loop may change what
//
// There are no locks. Open is a blocking call, made before any loop runs. After Start, all code runs on
// a loop, and passes blocking work to the loop's Do.
//
// Each disk may have a loop of its own, so that a node uses several cores (Config.Wire). The work that
// clients wait for then runs on the disk's loop: reads, writes, Raft and the disk's log. All other work
// runs on the node's loop, while the other loops are paused:
//
//	loop     may change                                     may read
//	node's   everything                                     everything
//	disk's   the disk: its log, index, replicas and groups  everything but other disks
//	network  connections, and the verdict on them           everything but disks
//
// So the callbacks of a log or a Raft group arrive on the disk's loop, and must go through Node.onNodeLoop
// before they change anything else (sharded.go). Node.onNodeLoop posts the function to run later or, if there
// is only one loop, calls it at once. Callers must be correct in both cases.
//
// # Invariants
//
//   - A replica opens only after the metadata store has recorded that it exists (C1).
//   - A read is answered from one pinned view whose applied index is at or above the read's token.
//     The answer carries that index (R1).
//   - The log of a replica is truncated only up to what a flushed checkpoint holds (L7). While the
//     logs of the disk are below their maximum size, they also keep the entries that a follower
//     still needs. A follower that needs older entries gets a copy of the chunks instead (package catchup).
//   - A replica whose state is partly its own and partly copied is in no group and serves nothing (C3).
//   - A disk whose sync failed is never used again, not even after a restart (L8).
package node
