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
	// Defragmentation takes defragShare of the time that a disk can spare, and at least leastDefragShare of all.
	defragShare      = 0.5
	leastDefragShare = 0.1
	// A disk is in light use while clients write at most lightWrites bytes a second, and wait for it for less
	// than lightLoad of the time. More writes would soon undo a pass, and its copies would add to collection's.
	lightWrites = 1 << 20
	lightLoad   = 0.5
	// lightPasses is the least time between the starts of two passes on a disk that is not idle.
	lightPasses = time.Minute
	// defragScans bounds how many chunks one step checks in memory.
	defragScans = 4096
	// defragAhead limits the data copied between two checkpoints to 1/defragAhead of the disk's room. Until a
	// checkpoint frees its old location, a copied block takes space twice.
	defragAhead = 64
)

// Defragmenter defragments blocks that random writes have scattered over the log: it copies the blocks of each
// MiB to one place. Without that, a read of 1 MiB may take hundreds of disk reads.
//
// What clients have read in order comes first, under any load. While the disk is idle or in light use, it
// also works in passes over the chunks that have changed since the last pass. A pass begins with a
// checkpoint, so that the Raft logs can be truncated and release their claims on segments (L7).
// Gathering does not change the contents, versions or ages of chunks.
type Defragmenter struct {
	disk    Disk
	cfg     *Config
	clients pace.Meter
	duty    pace.Duty
	wanted  wantedUnits

	// excess is how long the recent writes would take at the rate lightWrites, as of the last sample.
	excess    time.Duration
	sampled   uint64 // bytes that clients had written by then
	sampledAt clock.Instant
	// credit is how many bytes may be copied for reads: the disk's data at the start, and what clients write.
	credit int64

	// Both maps hold the applied version of each replica: seen as of the start of the last pass, and next as
	// of the start of the current pass. A replica without an entry was created after the pass began.
	seen, next map[seglog.ReplicaKey]block.Version
	passing    bool
	began      clock.Instant // of the last pass
	written    uint64        // bytes that clients had written when the last pass began
	copied     uint64        // bytes that passes have copied; never more than clients have written
	ahead      int64         // bytes copied since the Defragmenter's last checkpoint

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

// Maintain measures what clients do, and starts the next step.
func (g *Defragmenter) Maintain(now clock.Instant) {
	log := g.disk.Log()
	if g.seen == nil {
		g.seen, g.credit, g.sampledAt = g.applied(), log.Space().LiveBytes, now
		g.clients.Disturb(now)
	}
	g.clients.Busy(now)
	g.clients.Reset(now)
	written := log.Stats().PayloadBytes - g.sampled
	g.excess += time.Duration(written)*(time.Second/lightWrites) - now.Sub(g.sampledAt)
	g.excess = max(0, min(g.excess, 2*g.cfg.QuietFor))
	g.credit, g.sampled, g.sampledAt = g.credit+int64(written), g.sampled+written, now
	if !g.working {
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
	now := g.cfg.Loop.Now()
	idle := !g.clients.Busy(now) && g.clients.Quiet(now, g.cfg.QuietFor)
	fewWrites := idle || g.excess < g.cfg.QuietFor
	light := idle || fewWrites && d.ClientLoad().Fraction() < lightLoad
	wanted := len(g.wanted.queue) > 0 && g.credit > 0
	if d.Ended() || !light && !wanted || !d.Idle() || !d.Spare(d.FreeSpace()/defragAhead) {
		return
	}
	written := d.Log().Stats().PayloadBytes
	due := light && !g.passing && written-g.written >= defragAfter &&
		(idle || g.began == 0 || now.Sub(g.began) >= lightPasses)
	switch {
	case !d.Log().MayDefragment():
		if work := wanted || due || g.passing; (idle || fewWrites && work) && d.Log().CollectAhead() && work {
			g.checkpoint()
		}
	case g.ahead > d.FreeSpace()/defragAhead:
		g.checkpoint()
	case due:
		g.passing, g.began, g.written, g.next = true, now, written, g.applied()
		g.group, g.walk, g.unit = 0, index.Walk{}, block.BlocksPerChunk
		g.checkpoint()
	case wanted:
		g.gather(g.wanted.queue[0], func(bytes int64) {
			g.credit -= bytes
			g.wanted.pop()
		})
	case !g.passing:
	// While a follower lags, the logs keep their claims, and most blocks cannot be moved.
	case d.Log().Space().ClaimedBytes > g.cfg.LagBytes || g.copied+defragBlocks*block.Size > written:
	case g.unit < block.BlocksPerChunk || g.find():
		g.gather(defragUnit{g.group, g.chunk.Volume, g.chunk.Chunk, g.unit}, func(bytes int64) {
			g.copied += uint64(bytes)
			g.unit += defragBlocks
		})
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

// account records whether a unit is being worked on, and returns how long to rest.
func (g *Defragmenter) account(working bool) time.Duration {
	return g.duty.Set(g.cfg.Loop.Now(), working, max(leastDefragShare, defragShare*g.disk.ClientLoad().Spare(0)))
}

// gather finds out where the blocks of a unit are, and copies them if they are scattered. It calls taken with
// the bytes that it copies, unless the unit has to be tried again.
func (g *Defragmenter) gather(u defragUnit, taken func(bytes int64)) {
	d, cfg := g.disk, g.cfg
	g.working = true
	rep := d.Replica(u.group)
	if rep == nil || !rep.IsOpen() {
		taken(0)
		cfg.Loop.Post(g.step)
		return
	}
	g.account(true)
	l := rep.State().Lookup(index.Query{Volume: u.volume, Generation: block.GenerationLatest,
		Chunk: u.chunk, Block: u.first, Count: defragBlocks})
	unpin := d.Log().Pin()
	end := func(rest time.Duration) {
		unpin()
		l.Release()
		cfg.Loop.After(max(rest, g.account(false)), g.step)
	}
	var err error
	d.Work(loop.Merge, func() {
		if l.Pending() {
			err = l.Load()
		}
	}, func() {
		var blocks []seglog.Move
		if err == nil { // a read or a scrub will report the error
			movable := slices.DeleteFunc(slices.Clone(l.Runs()),
				func(r index.Run) bool { return !d.Log().Movable(rep.Key(), r.Location.At) })
			blocks = scattered(rep.Key(), u, movable, cfg.DefragPieces)
		}
		if blocks == nil {
			end(0)
		} else if !d.Log().Defragment(blocks, func() { d.OnNodeLoop(func() { end(0) }) }) {
			end(cfg.Maintenance)
			return
		}
		var count int64
		for i := range blocks {
			count += int64(len(blocks[i].CRCs))
		}
		g.ahead += count * block.Size
		cfg.Counters.Defragmented += uint64(count)
		taken(count * block.Size)
	})
}

// scattered returns a Move for each of the runs that is stored in the disk's log. It returns nil if those
// runs form fewer than `least` contiguous fragments, and so are not worth gathering.
func scattered(key seglog.ReplicaKey, u defragUnit, runs []index.Run, least int) (blocks []seglog.Move) {
	var places pieceCount
	crcs := make([]uint32, 0, defragBlocks) // copied, since the index may keep them after the look-up has ended
	for _, r := range runs {
		if !places.add(&r) {
			continue
		}
		crcs = append(crcs, r.CRCs...)
		blocks = append(blocks, seglog.Move{From: r.Location.At, Record: seglog.Record{Key: key, Volume: u.volume,
			Chunk: u.chunk, Block: r.Block, Generation: r.Generation, Written: r.Written,
			CRCs: crcs[len(crcs)-len(r.CRCs):]}})
	}
	if places.pieces < least {
		return nil
	}
	return blocks
}
