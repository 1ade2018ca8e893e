package maintenance

import (
	"maps"
	"slices"
	"time"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

const (
	// maxSuspects bounds the suspect ranges that a BlockRepairer remembers. A range beyond the limit is
	// dropped, and is found again when it is next read or when its segment is collected.
	maxSuspects = 1024
	// repairPause is the pause between two attempts at a range that could not be repaired.
	repairPause = 10 * time.Second
	// lostPause is the pause between two attempts at a range that no replica could supply. A read
	// of the range starts an attempt sooner.
	lostPause = time.Minute
	// repairTimeout is how long one replica may take to answer.
	repairTimeout = 2 * time.Second
)

// BlockRepairer repairs blocks on a disk whose bytes fail their checksums (L4). It reads them from another
// replica of the group, as a gateway would, and stores them in a new place, as collection does. It
// repairs one range at a time: rot is rare, and the other replicas serve clients in the meantime.
type BlockRepairer struct {
	disk    Disk
	cfg     *Config
	waiting []*blockRepair
	// seen holds the time at which each range was last queued. It covers ranges that are waiting, are
	// being repaired, or could not be repaired.
	seen map[suspectRange]clock.Instant
	work *blockRepair
	lost []suspectRange // ranges that no replica could supply, least recently tried first
}

// suspectRange is a range in which a checksum has failed.
type suspectRange struct {
	key   seglog.ReplicaKey
	query index.Query
}

// blockRepair is the work on one suspect.
type blockRepair struct {
	blockRepairer *BlockRepairer
	of            suspectRange
	rep           Replica
	corrupt       []corruptRun   // nil: not searched for yet
	lost          int            // blocks that no replica could supply
	known         bool           // the range was tried before, so its lost blocks are already logged
	helpers       []block.NodeID // nodes, in the order in which they are asked
	turn          int            // index in helpers of the next one to ask for rotten[0]
	call          uint64         // id of the request in flight, or 0
	timer         loop.Timer
}

// corruptRun is a run of blocks that fail their checksums, with its location.
type corruptRun struct {
	seglog.Move
	// generation is the generation of the segment that holds the rotten blocks (Move.From). While it is
	// unchanged, the segment has not been reused, so that location still holds the same blocks.
	generation uint64
}

// NewBlockRepairer returns the BlockRepairer of a disk.
func NewBlockRepairer(d Disk, cfg *Config) *BlockRepairer {
	return &BlockRepairer{disk: d, cfg: cfg, seen: make(map[suspectRange]clock.Instant)}
}

// Lost returns the number of ranges that no replica could supply.
func (m *BlockRepairer) Lost() int { return len(m.lost) }

// Suspect queues a range in which a checksum has failed.
func (m *BlockRepairer) Suspect(key seglog.ReplicaKey, q index.Query) {
	m.add(&blockRepair{blockRepairer: m, of: suspectRange{key, q}})
}

// Replace queues a record that collection cannot move because some of its blocks fail their
// checksums. All of its blocks are rewritten, so that the record no longer keeps its segment in
// use. It may be called on the disk's loop.
func (m *BlockRepairer) Replace(r seglog.Record, from seglog.Location) {
	q := index.Query{Volume: r.Volume, Generation: r.Generation, Chunk: r.Chunk, Block: r.Block,
		Count: uint16(len(r.CRCs))}
	w := &blockRepair{blockRepairer: m, of: suspectRange{r.Key, q},
		corrupt: []corruptRun{{seglog.Move{Record: r, From: from}, m.disk.Log().Generation(from.Segment)}}}
	m.disk.OnNodeLoop(func() { m.add(w) })
}

func (m *BlockRepairer) add(w *blockRepair) {
	now := m.cfg.Loop.Now()
	if at, ok := m.seen[w.of]; m.disk.Ended() || len(m.waiting) == maxSuspects || ok && now.Sub(at) < repairPause {
		return
	}
	if len(m.seen) >= maxSuspects {
		maps.DeleteFunc(m.seen, func(_ suspectRange, at clock.Instant) bool { return now.Sub(at) >= repairPause })
	}
	m.seen[w.of] = now
	m.waiting = append(m.waiting, w)
	m.next()
}

// Maintain starts repairing a range that was waiting for disk space. If no range is waiting, it retries one
// that no replica could supply: a replica may have the data by now, or the range may have been overwritten.
func (m *BlockRepairer) Maintain(now clock.Instant) {
	m.next()
	if len(m.lost) == 0 || m.work != nil || len(m.waiting) > 0 {
		return
	}
	if at, ok := m.seen[m.lost[0]]; !ok || now.Sub(at) >= lostPause {
		m.add(&blockRepair{blockRepairer: m, of: m.lost[0], known: true})
	}
}

func (m *BlockRepairer) forget(s suspectRange) {
	delete(m.seen, s)
	m.lost = slices.DeleteFunc(m.lost, func(l suspectRange) bool { return l == s })
}

// next starts on the next suspect, if the disk has room for the repaired blocks.
func (m *BlockRepairer) next() {
	d := m.disk
	for m.work == nil && len(m.waiting) > 0 && !d.Ended() && d.SpaceForCopy() {
		w := m.waiting[0]
		if w.rep = d.Replica(w.of.key.Group); w.rep != nil && w.rep.Opening() {
			return // collection may find rot before that, and on an idle disk it would not look again
		}
		m.waiting = m.waiting[1:]
		if w.rep == nil || w.rep.Key() != w.of.key || !w.rep.IsOpen() ||
			w.corrupt == nil && w.rep.Dropped(&w.of.query) {
			m.forget(w.of)
			continue
		}
		w.helpers = w.rep.Others(0)
		m.work = w
		if w.corrupt == nil {
			w.scan()
		} else {
			w.step()
		}
	}
}

// scan searches the range for rotten blocks. The range may have been written or moved since it was
// queued.
func (w *blockRepair) scan() {
	d := w.blockRepairer.disk
	lookup := w.rep.State().Lookup(w.of.query)
	unpin := d.Log().Pin()
	var err error
	d.Work(loop.DiskRead, func() {
		if lookup.Pending() {
			err = lookup.Load()
		}
		if err == nil {
			w.corrupt = findCorrupt(d.Log(), w.of, lookup.Runs())
		}
	}, func() {
		for i := range w.corrupt {
			w.corrupt[i].generation = d.Log().Generation(w.corrupt[i].From.Segment)
		}
		unpin()
		lookup.Release()
		if err != nil { // the index itself is damaged
			w.lost++
		}
		w.step()
	})
}

// findCorrupt reads runs block by block and returns the runs of rotten blocks. It does blocking I/O.
func findCorrupt(log *seglog.Log, s suspectRange, runs []index.Run) (out []corruptRun) {
	buf := payload.New(block.Size)
	defer buf.Release()
	for _, r := range runs {
		if r.State != block.Data || r.Location.Kind != index.KindLocal || r.Location.Framed {
			continue
		}
		open := false // the last run in out can be extended
		for i, crc := range r.CRCs {
			at := seglog.Location{Segment: r.Location.At.Segment, Block: r.Location.At.Block + uint16(i)}
			err := log.ReadBlocks(at, buf.Bytes())
			if err != nil && block.KindOf(err) == block.Unavailable { // the log is closed
				return nil
			}
			bad := err != nil || block.CRC(buf.Bytes()) != crc
			if bad && !open {
				out = append(out, corruptRun{Move: seglog.Move{From: at,
					Record: seglog.Record{Key: s.key, Volume: s.query.Volume, Chunk: s.query.Chunk,
						Block: r.Block + block.Index(i), Generation: r.Generation, Written: r.Written}}})
			}
			if open = bad; bad {
				last := &out[len(out)-1]
				last.CRCs = append(last.CRCs, crc)
			}
		}
	}
	return out
}

// step asks the next replica for the first rotten run. If no replica has the complete run, step
// asks for it block by block.
func (w *blockRepair) step() {
	d := w.blockRepairer.disk
	for len(w.corrupt) > 0 && !d.Ended() && w.rep.IsOpen() {
		r := w.corrupt[0]
		if w.turn < len(w.helpers) {
			w.turn++
			if w.send(w.helpers[w.turn-1], &r.Record) {
				return
			}
			continue
		}
		w.turn = 0
		w.corrupt = w.corrupt[1:]
		if len(r.CRCs) > 1 {
			w.corrupt = append(r.blocks(), w.corrupt...)
			continue
		}
		w.lost++
		if !w.known {
			d.Logger().Error("no other replica has a block that has rotted here: restore it from a backup",
				"group", r.Key.Group, "uuid", r.Volume, "chunk", r.Chunk, "block", r.Block)
		}
	}
	w.end()
}

// blocks splits a run into single blocks.
func (r *corruptRun) blocks() []corruptRun {
	out := make([]corruptRun, len(r.CRCs))
	for i := range out {
		out[i] = *r
		out[i].Block += block.Index(i)
		out[i].From.Block += uint16(i)
		out[i].CRCs = r.CRCs[i : i+1]
	}
	return out
}

func (w *blockRepair) end() {
	m := w.blockRepairer
	at := m.seen[w.of]
	m.forget(w.of)
	if w.lost > 0 {
		m.seen[w.of] = at
		if len(m.lost) < maxSuspects {
			m.lost = append(m.lost, w.of)
		}
	}
	m.work = nil
	m.cfg.Loop.Defer(m.next)
}

// send asks a node for the blocks of a record, with the epoch and nonce of the volume's current
// attachment.
func (w *blockRepair) send(to block.NodeID, r *seglog.Record) bool {
	rec, ok := w.rep.State().Record(r.Volume)
	if !ok || rec.Tombstone {
		return false
	}
	q := wire.Request{
		Kind:       wire.ReqRead,
		Group:      r.Key.Group,
		Layout:     w.rep.Layout(r.Volume),
		Volume:     r.Volume,
		Epoch:      rec.Epoch,
		Nonce:      rec.Nonce,
		Token:      r.Written,
		Generation: w.of.query.Generation,
		Chunk:      r.Chunk,
		Block:      r.Block,
		Count:      uint16(len(r.CRCs)),
	}
	if !w.blockRepairer.disk.Call(to, &q) {
		return false
	}
	w.call = q.ID
	w.timer = w.blockRepairer.cfg.Loop.After(repairTimeout, func() {
		w.call = 0
		w.step()
	})
	return true
}

// OnResponse handles another node's answer, and reports whether this BlockRepairer was waiting for it. The
// caller keeps its references to bufs.
func (m *BlockRepairer) OnResponse(resp *wire.Response, bufs []*payload.Buf) bool {
	w := m.work
	if w == nil || w.call == 0 || w.call != resp.ID {
		return false
	}
	w.call = 0
	w.timer.Stop()
	w.take(resp, bufs)
	return true
}

// take stores the received blocks, if they match the checksums.
func (w *blockRepair) take(resp *wire.Response, bufs []*payload.Buf) {
	r, d := w.corrupt[0], w.blockRepairer.disk
	if resp.Status != wire.StatusOK || len(bufs) != 1 || block.FirstBadCRC(r.CRCs, bufs[0].Bytes()) >= 0 {
		w.step()
		return
	}
	buf := bufs[0]
	buf.Retain()
	d.Log().Store([]seglog.Move{r.Move}, buf.Bytes(), func(ms []seglog.Move) {
		// The index identifies the moved blocks by their old location. If that segment has been
		// reused, the location now holds other data, so the move must not be applied.
		if d.Log().Generation(r.From.Segment) == r.generation {
			d.ApplyMoves(ms)
		}
	}, func(err error) {
		d.OnNodeLoop(func() {
			buf.Release()
			if err == nil {
				w.blockRepairer.cfg.Counters.Repaired += uint64(len(r.CRCs))
				d.Logger().Info("rotten blocks were replaced by those of another node", "blocks", len(r.CRCs),
					"peer", w.helpers[w.turn-1], "segment", r.From.Segment, "offset", int64(r.From.Block)*block.Size)
				w.corrupt, w.turn = w.corrupt[1:], 0
				w.step()
			}
		})
	})
}
