package node

import (
	"cmp"
	"slices"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node/catchup"
	"firn.io/firn/cluster/node/pace"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

func newCatchUp(n *Node) (*catchup.Sender, *catchup.Receiver) {
	cfg := catchup.Config{Node: copyHost{n}, Loop: n.loop, Counters: &n.counters.CopyCounters,
		BytesPerSecond: n.cfg.Pace.CopyBytes, LeastShare: float64(n.cfg.Pace.CopyPercent) / 100,
		Maintenance: n.cfg.Pace.Maintenance}
	return catchup.NewSender(cfg), catchup.NewReceiver(cfg)
}

// copyHost implements catchup.Node.
type copyHost struct{ node *Node }

func (h copyHost) Peer(id block.NodeID) transport.Peer  { return h.node.peers.Peer(id) }
func (h copyHost) NodeErr(done func(error)) func(error) { return h.node.nodeErr(done) }

func (h copyHost) Replica(g block.GroupID) catchup.Replica {
	if rep := h.node.replicas[g]; rep != nil {
		return rep
	}
	return nil
}

// The methods from here on are for catchup.Replica and catchup.Disk.

func (rep *replica) Disk() catchup.Disk          { return rep.disk }
func (rep *replica) Checkpoint(done func(error)) { rep.disk.checkpoint([]*replica{rep}, done) }
func (rep *replica) Suspect(q index.Query)       { rep.disk.blockRepairer.Suspect(rep.key, q) }
func (rep *replica) Filled()                     { rep.dirty, rep.values = false, make(map[block.VolumeID]knownValue) }

func (rep *replica) Balancing(id block.ReplicaID) bool {
	all := rep.node.tasks.groups[rep.key.Group].Replicas
	return slices.ContainsFunc(all, func(r meta.ReplicaMeta) bool { return r.Replica == id && r.Joining }) &&
		slices.ContainsFunc(all, func(r meta.ReplicaMeta) bool { return r.Balance })
}

func (d *disk) Log() *seglog.Log       { return d.log }
func (d *disk) Failed() bool           { return d.failed != nil }
func (d *disk) Hangs() bool            { return d.hang.out }
func (d *disk) ClientLoad() *pace.Load { return &d.clientLoad }
func (d *disk) Flush(done func(error)) { d.checkpoint(nil, done) }

// NeedSpace notes that a catch-up copy needs space on the disk. It also requests a flush, because space
// that a copy has freed is usable only after a flush. On an otherwise idle disk, nothing else would
// request the flush.
func (d *disk) NeedSpace() {
	d.needSpace = true
	d.needFlush = d.needFlush || d.index.Unflushed()
}

// Background runs a catch-up job in parallel with the disk's chain of jobs. That is safe because the
// chain has no job for the replica being filled. An error takes the disk out of use (L8).
func (d *disk) Background(job *index.Job, done func(error)) {
	d.work(loop.Merge, job.Run, func() {
		err := cmp.Or(d.failed, job.Finish())
		if err != nil {
			d.fail(err)
		}
		done(err)
	})
}

// SpaceForCopy reports whether the disk accepts more data from other replicas. It accepts data as long as
// clients may write and collection has the free segments that it needs. A lower limit could stall a copy
// forever: collection starts only when free segments run short, and nothing else would free space.
func (d *disk) SpaceForCopy() bool {
	return d.taken()*100 < d.freeSpace()*keepPercent && d.log.Space().FreeBytes >= reserveSegments*d.sb.SegmentBytes
}
