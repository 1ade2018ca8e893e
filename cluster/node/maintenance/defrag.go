package maintenance

import (
	"cmp"
	"slices"
	"time"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/node/pace"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

const (
	// defragBlocks is the unit of gathering. It equals the number of blocks in the largest read.
	defragBlocks = 256
	// defragAfter is how many bytes clients must write between the start of one pass and the next.
	defragAfter = 4 << 20
	// defragRest is the minimum pause after each unit. The pause also lasts at least as long as the
	// unit took, so gathering keeps a disk busy for at most half of the time.
	defragRest = 10 * time.Millisecond
	// defragScans bounds how many chunks one step checks in memory.
	defragScans = 4096
	// defragAhead limits the data copied between two checkpoints to 1/defragAhead of the disk's room. Until a
	// checkpoint frees its old location, a copied block takes space twice.
	defragAhead = 64
)

// Defragmenter defragments blocks that random writes have scattered over the log: it copies the blocks of each
// MiB to one place while the disk is idle. Without that, a read of 1 MiB may take hundreds of disk reads.
//
// It works in passes over the chunks that have changed since the last pass. A pass begins with a
// checkpoint, so that the Raft logs can be truncated and release their claims on segments (L7).
// Gathering does not change the contents, versions or ages of chunks.
type Defragmenter struct {
	disk    Disk
	cfg     *Config
	clients pace.Meter

	// Both maps hold the applied version of each replica: seen as of the start of the last pass, and next as
	// of the start of the current pass. A replica without an entry was created after the pass began.
	seen, next map[seglog.ReplicaKey]block.Version
	passing    bool
	written    uint64 // bytes that clients had written when the last pass began
	copied     uint64 // bytes copied since the node was opened; never more than clients wrote in that time
	ahead      int64  // bytes copied since the Defragmenter's last checkpoint

	group   block.GroupID // position of the pass
	walk    index.Walk
	chunk   index.ChunkState
	unit    block.Index // first block of the next unit in chunk, or BlocksPerChunk if chunk is done
	working bool        // a step, or the pause after it, is in progress
}

// NewDefragmenter returns the Defragmenter of a disk.
func NewDefragmenter(d Disk, cfg *Config) *Defragmenter {
	return &Defragmenter{disk: d, cfg: cfg,
		clients: pace.Meter{Count: d.ClientOps, Limit: cfg.QuietOps, Window: cfg.Maintenance}}
}

// Maintain starts the next step, if clients have been quiet for long enough.
func (g *Defragmenter) Maintain(now clock.Instant) {
	if g.seen == nil {
		g.seen = g.applied()
		g.clients.Disturb(now)
	}
	g.clients.Busy(now)
	g.clients.Reset(now)
	if !g.working && g.clients.Quiet(now, g.cfg.QuietFor) {
		g.step()
	}
}

func (g *Defragmenter) applied() map[seglog.ReplicaKey]block.Version {
	out := make(map[seglog.ReplicaKey]block.Version)
	for _, rep := range g.disk.Replicas() {
		out[rep.Key()] = rep.State().AppliedVersion()
	}
	return out
}

// step does the next piece of work. If the disk is busy or lacks room, it does nothing, and Upkeep
// tries again later.
func (g *Defragmenter) step() {
	d := g.disk
	g.working = false
	if d.Ended() || !d.Idle() || g.clients.Busy(g.cfg.Loop.Now()) || !d.Log().MayDefragment() ||
		!d.Spare(d.FreeSpace()/defragAhead) {
		return
	}
	written := d.Log().Stats().PayloadBytes
	switch {
	case !g.passing:
		if written-g.written >= defragAfter {
			g.passing, g.written, g.next = true, written, g.applied()
			g.group, g.walk, g.unit = 0, index.Walk{}, block.BlocksPerChunk
			g.checkpoint()
		}
	case g.ahead > d.FreeSpace()/defragAhead:
		g.checkpoint()
	// While a follower lags, the logs keep their claims, and most blocks cannot be moved.
	case d.Log().Space().ClaimedBytes > g.cfg.LagBytes || g.copied+defragBlocks*block.Size > written:
	case g.unit < block.BlocksPerChunk || g.find():
		g.scan()
	}
}

// checkpoint frees the old locations of the copied blocks. The log truncation that follows it
// releases the logs' claims on segments.
func (g *Defragmenter) checkpoint() {
	g.ahead, g.working = 0, true
	g.disk.CheckpointAll(func(error) { g.working = false })
}

// find moves on to the next chunk that has changed since the last pass. It returns false if this step
// has looked at enough chunks, or if the pass is over.
func (g *Defragmenter) find() bool {
	reps := g.disk.Replicas()
	i, _ := slices.BinarySearchFunc(reps, g.group,
		func(r Replica, group block.GroupID) int { return cmp.Compare(r.Key().Group, group) })
	if i < len(reps) && reps[i].Key().Group != g.group { // at the beginning, or the replica has left
		g.walk = index.Walk{}
	}
	for looks := defragScans; looks > 0; looks-- {
		if i == len(reps) {
			g.passing, g.seen = false, g.next
			return false
		}
		c, ok := reps[i].State().Next(&g.walk)
		if !ok || !reps[i].IsOpen() {
			g.group, g.walk = reps[i].Key().Group+1, index.Walk{}
			i++
			continue
		}
		if g.group = reps[i].Key().Group; c.Version > g.seen[reps[i].Key()] {
			g.chunk, g.unit = c, 0
			return true
		}
	}
	return false
}

// scan finds out where the blocks of the next unit are, and copies them if they are scattered.
func (g *Defragmenter) scan() {
	d, cfg := g.disk, g.cfg
	rep := d.Replica(g.group)
	if rep == nil || !rep.IsOpen() {
		g.unit = block.BlocksPerChunk
		return
	}
	began := cfg.Loop.Now()
	g.working = true
	l := rep.State().Lookup(index.Query{Volume: g.chunk.Volume, Generation: block.GenerationLatest,
		Chunk: g.chunk.Chunk, Block: g.unit, Count: defragBlocks})
	unpin := d.Log().Pin()
	end := func(rest time.Duration) {
		unpin()
		l.Release()
		cfg.Loop.After(max(rest, cfg.Loop.Now().Sub(began)), g.step)
	}
	var err error
	d.Work(loop.Merge, func() {
		if l.Pending() {
			err = l.Load()
		}
	}, func() {
		var blocks []seglog.Move
		if err == nil { // a read or a scrub will report the error
			blocks = scattered(rep.Key(), &g.chunk, l.Runs(), cfg.DefragPieces)
		}
		if blocks == nil {
			g.unit += defragBlocks
			end(0)
			return
		}
		if g.clients.Busy(cfg.Loop.Now()) || !d.Log().Defragment(blocks, func() {
			d.OnNodeLoop(func() {
				g.unit += defragBlocks
				end(defragRest)
			})
		}) {
			end(cfg.Maintenance)
			return
		}
		for i := range blocks {
			bytes := len(blocks[i].CRCs) * block.Size
			g.copied += uint64(bytes)
			g.ahead += int64(bytes)
			cfg.Counters.Defragmented += uint64(len(blocks[i].CRCs))
		}
	})
}

// scattered returns a Move for each of the runs that is stored in the disk's log. It returns nil if those
// runs form fewer than `least` contiguous fragments, and so are not worth gathering.
func scattered(key seglog.ReplicaKey, c *index.ChunkState, runs []index.Run, least int) (blocks []seglog.Move) {
	pieces, next := 0, seglog.Location{}
	crcs := make([]uint32, 0, defragBlocks) // copied, since the index may keep them after the look-up has ended
	for _, r := range runs {
		if r.State != block.Data || r.Location.Kind != index.KindLocal || r.Location.Framed {
			continue
		}
		if r.Location.At != next {
			pieces++
		}
		next = seglog.Location{Segment: r.Location.At.Segment, Block: r.Location.At.Block + r.Count}
		crcs = append(crcs, r.CRCs...)
		blocks = append(blocks, seglog.Move{From: r.Location.At, Record: seglog.Record{Key: key, Volume: c.Volume,
			Chunk: c.Chunk, Block: r.Block, Generation: r.Generation, Written: r.Written,
			CRCs: crcs[len(crcs)-len(r.CRCs):]}})
	}
	if pieces < least {
		return nil
	}
	return blocks
}
