package node

import (
	"slices"
	"time"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// auditPause is how long an audit leaves a chunk to the mender before it reads it again.
const auditPause = time.Second

// replicaAudit reads all blocks that a replica has on its disk, in all views, before the other replicas
// are removed (O1). The scrubber may not have found rot yet, and only they can mend it. An audit does
// not go past a rotten block. Each disk runs one at a time.
type replicaAudit struct {
	volumes []block.VolumeID   // that are left; the first is being read
	chunk   block.Chunk        // everything below it is whole
	views   []block.Generation // that are left of chunk
	intact  map[auditedRun]bool
	after   clock.Instant // the next attempt
}

// auditedRun names blocks of a chunk, which several views may see.
type auditedRun struct {
	block      block.Index
	count      uint16
	generation block.Generation
	written    block.Version
}

// audited reports whether all data of the replica has been read. If not, it begins or continues the audit.
func (rep *replica) audited() bool {
	if rep.audit == nil {
		rep.audit = &replicaAudit{volumes: rep.state.Volumes()}
	}
	rep.audit.step(rep)
	return len(rep.audit.volumes) == 0
}

// next returns the view of a chunk that is to be read next, or false at the end.
func (a *replicaAudit) next(rep *replica) (index.Query, bool) {
	for ; len(a.volumes) > 0; a.volumes, a.chunk, a.views = a.volumes[1:], 0, nil {
		v := a.volumes[0]
		if rec, known := rep.state.Record(v); !known || rec.Tombstone {
			continue
		}
		if len(a.views) == 0 {
			c, more := rep.state.NextChunk(v, a.chunk)
			if !more {
				continue
			}
			a.chunk, a.views, a.intact = c.Chunk, rep.views(v), map[auditedRun]bool{}
			slices.Reverse(a.views) // the newest now: a later snapshot would hide blocks from it
		}
		return index.Query{Volume: v, Generation: a.views[0], Chunk: a.chunk, Count: block.BlocksPerChunk}, true
	}
	return index.Query{}, false
}

// step reads one view of one chunk, and goes on if that is whole.
func (a *replicaAudit) step(rep *replica) {
	n, d := rep.node, rep.disk
	if d.auditing || d.failed != nil || n.stopping || rep.audit != a || !rep.IsOpen() || n.loop.Now() < a.after {
		return
	}
	q, more := a.next(rep)
	if !more {
		return
	}
	d.auditing = true
	l, log := rep.state.Lookup(q), d.log
	unpin := log.Pin()
	var err error
	d.work(loop.Merge, func() { err = a.read(log, l) }, func() {
		unpin()
		l.Release()
		d.auditing = false
		if err != nil && !rep.Dropped(&q) {
			a.after, a.views = n.loop.Now().Add(auditPause), nil
			d.blockRepairer.Suspect(rep.key, q)
			return
		}
		if a.views = a.views[1:]; len(a.views) == 0 {
			a.chunk++
		}
		a.step(rep)
	})
}

// read checks the blocks of a look-up that no other view has shown. It blocks.
func (a *replicaAudit) read(log *seglog.Log, l *index.Lookup) error {
	if l.Pending() {
		if err := l.Load(); err != nil {
			return err
		}
	}
	name := func(r index.Run) auditedRun { return auditedRun{r.Block, r.Count, r.Generation, r.Written} }
	var runs []index.Run
	blocks := 0
	for _, r := range l.Runs() {
		if r.State == block.Data && r.Location.Kind != index.KindCold && !a.intact[name(r)] {
			runs, blocks = append(runs, r), blocks+int(r.Count)
		}
	}
	if blocks == 0 {
		return nil
	}
	buf := payload.New(blocks * block.Size)
	defer buf.Release()
	if err := readRuns(log, runs, buf.Bytes()); err != nil {
		return err
	}
	for _, r := range runs {
		a.intact[name(r)] = true
	}
	return nil
}
