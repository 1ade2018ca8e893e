package cold

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

const (
	// maxLosses bounds the lost ranges that are remembered. Reads of a lost range fail even if the
	// range is not remembered.
	maxLosses = 4096
	// lossPause is the pause between two checks of known losses. It is also the delay before a failed
	// read of an object is repeated to confirm a new loss.
	lossPause = time.Second
)

// lostRanges holds the ranges of volumes that the object store has lost: an object that the group's
// record names is missing or holds other bytes. The leader of the group tracks these ranges, and
// rechecks each one until it is overwritten or readable again.
type lostRanges struct {
	tier   *Tier
	ranges []lostRange
	busy   bool // a range is being checked
	next   clock.Instant
}

// lostRange is a range of a chunk.
type lostRange struct {
	rep    Replica
	volume block.VolumeID
	view   block.Generation
	chunk  block.Chunk
	first  block.Index
	count  uint16
	object string
	// damaged means that the object exists but holds other bytes.
	damaged bool
}

func (l *lostRange) offset() int64 { return block.Offset(l.chunk, l.first) }

// String describes the loss for an operator.
func (l lostRange) String() string {
	what := "is not in the object store"
	if l.damaged {
		what = "is damaged in the object store"
	}
	of := "volume"
	if l.view != block.GenerationLatest {
		of = "a snapshot of volume"
	}
	return fmt.Sprintf("%d KiB at byte %d of %s %v are lost: their object %s %s",
		int(l.count)*block.Size>>10, l.offset(), of, l.volume, l.object, what)
}

// ofObject reports whether an error of the store concerns one object, which is missing or holds
// other bytes, rather than the whole store.
func ofObject(err error) bool {
	if err == nil {
		return false
	}
	kind := block.KindOf(err)
	return kind == block.NotFound || kind == block.Corrupt
}

// coldUse is a run of blocks of a view that is stored in one frame of an object.
type coldUse struct {
	first block.Index
	part  Part
}

// usesOf returns the runs of a loaded look-up that are stored in the given object. It may block, like Lookup.Load.
func usesOf(l *index.Lookup, object string) (uses []coldUse, err error) {
	names := map[uint32]string{}
	for _, r := range l.Runs() {
		if r.State != block.Data || r.Location.Kind != index.KindCold {
			continue
		}
		name, known := names[r.Location.Object]
		if !known {
			if name, err = l.Object(r.Location.Object); err != nil {
				return nil, err
			}
			names[r.Location.Object] = name
		}
		if name == object {
			f := block.ColdFrame{Offset: r.Location.Offset, Stored: r.Location.Stored, Codec: r.Location.Codec,
				Key: r.Location.Key}
			uses = append(uses, coldUse{r.Block,
				Part{object, []block.ColdFrame{f}, []coldBlocks{{0, r.Location.Skip, slices.Clone(r.CRCs), nil}}}})
		}
	}
	return uses, nil
}

// find reads the data for uses, and returns the ranges that are lost. An error means that the store
// gave no definite answer. It blocks.
func (s *lostRanges) find(ctx context.Context, of lostRange, uses []coldUse) (lost []lostRange, err error) {
	var frames [][]byte
	for i := range uses {
		p := &uses[i].part
		gone := err != nil && block.KindOf(err) == block.NotFound // the whole object is missing
		if i == 0 || p.frames[0] != uses[i-1].part.frames[0] && !gone {
			frames, err = p.read(ctx, s.tier.cfg.Store)
		}
		bad := err
		if bad == nil {
			p.blocks[0].dst = make([]byte, len(p.blocks[0].crcs)*block.Size)
			bad = p.copyFrames(frames)
			p.blocks[0].dst = nil
		}
		switch {
		case bad == nil:
			continue
		case !ofObject(bad):
			return nil, bad
		}
		l := of
		l.first, l.count, l.damaged = uses[i].first, uint16(len(p.blocks[0].crcs)), block.KindOf(bad) == block.Corrupt
		if n := len(lost); n > 0 && lost[n-1].damaged == l.damaged &&
			int(lost[n-1].first)+int(lost[n-1].count) == int(l.first) {
			lost[n-1].count += l.count
		} else {
			lost = append(lost, l)
		}
	}
	return lost, nil
}

// recheck calls judge for an object that a client could not read. Unless the loss is already known,
// it waits a moment first: a store may report objects as missing while one of its servers is starting.
func (s *lostRanges) recheck(rep Replica, q index.Query, object string, done func(lost []lostRange, leads bool)) {
	judge := func() { s.judge(rep, q, object, done) }
	if !leading(rep) ||
		slices.ContainsFunc(s.ranges, func(l lostRange) bool { return l.rep == rep && l.object == object }) {
		judge()
		return
	}
	s.tier.loop.After(lossPause, judge)
}

// judge determines which blocks of q are lost because an object could not be read. Only the leader can decide
// that, and it must look up the blocks after a majority has confirmed its leadership. An earlier look-up may
// name an object that has since become unused and was rightly deleted (T4). done receives the lost ranges,
// and whether this replica leads.
func (s *lostRanges) judge(rep Replica, q index.Query, object string, done func(lost []lostRange, leads bool)) {
	s.examine(rep, q, object, func(lost []lostRange, leads bool, _ error) { done(lost, leads) })
}

// examine is judge, but also passes on the error that has kept it from a decision.
func (s *lostRanges) examine(rep Replica, q index.Query, object string, done func(lost []lostRange, leads bool,
	err error)) {
	t := s.tier
	if !leading(rep) {
		done(nil, false, nil)
		return
	}
	rep.ReadIndex(func(leads bool) {
		if !leads || t.stopping || rep.Failed() {
			done(nil, false, nil)
			return
		}
		of := lostRange{rep: rep, volume: q.Volume, view: q.Generation, chunk: q.Chunk, object: object}
		if !sees(rep, q.Volume, q.Generation) {
			s.found(of, q, nil)
			done(nil, true, nil)
			return
		}
		var uses []coldUse
		lookup(rep, q, func(l *index.Lookup) (err error) {
			uses, err = usesOf(l, object)
			return err
		}, func(err error) {
			if err != nil {
				done(nil, true, err)
				return
			}
			if len(uses) == 0 {
				s.found(of, q, nil)
				done(nil, true, nil)
				return
			}
			var lost []lostRange
			t.loop.Do(loop.Cold, func() { lost, err = s.find(t.ctx, of, uses) }, func() {
				if err == nil {
					s.found(of, q, lost)
				}
				done(lost, true, err)
			})
		})
	})
}

// within reports whether l lies in the blocks [first, first+count), and whether the two losses have the same
// replica, volume, view, chunk and object.
func (l *lostRange) within(of lostRange, first block.Index, count uint16) bool {
	return l.rep == of.rep && l.volume == of.volume && l.view == of.view && l.chunk == of.chunk &&
		l.object == of.object && l.first >= first && int(l.first)+int(l.count) <= int(first)+int(count)
}

// found records the result of a check. Within the range of q, it replaces the known losses of an object
// with the ranges in lost.
func (s *lostRanges) found(of lostRange, q index.Query, lost []lostRange) {
	known := len(s.ranges)
	s.ranges = slices.DeleteFunc(s.ranges, func(l lostRange) bool { return l.within(of, q.Block, q.Count) })
	known -= len(s.ranges)
	for _, l := range lost {
		if len(s.ranges) < maxLosses && !slices.ContainsFunc(s.ranges,
			func(k lostRange) bool { return l.within(k, k.first, k.count) }) {
			s.ranges = append(s.ranges, l)
		}
	}
	switch {
	case known == 0 && len(lost) > 0:
		s.tier.cfg.Log.Error("cold data are lost", "group", of.rep.Key().Group, "err", lost[0])
	case known > 0 && len(lost) == 0:
		s.tier.cfg.Log.Info("lost cold data are back, or were overwritten",
			"group", of.rep.Key().Group, "uuid", of.volume, "chunk", of.chunk)
	}
}

// maintain checks the next lost range again.
func (s *lostRanges) maintain(now clock.Instant) {
	s.ranges = slices.DeleteFunc(s.ranges, func(l lostRange) bool { return !leading(l.rep) })
	if len(s.ranges) == 0 || s.busy || now < s.next || s.tier.coldReads.trouble != nil {
		return
	}
	l := s.ranges[0]
	s.ranges = append(s.ranges[1:], l)
	s.busy = true
	s.judge(l.rep, index.Query{Volume: l.volume, Generation: l.view, Chunk: l.chunk, Block: l.first,
		Count: l.count}, l.object, func([]lostRange, bool) {
		s.busy, s.next = false, s.tier.loop.Now().Add(lossPause)
	})
}

// report adds the losses to a report.
func (s *lostRanges) report(r *wire.TierReport) {
	for _, l := range s.ranges[:min(len(s.ranges), wire.MaxTierRanges)] {
		lost := wire.TierRange{Volume: l.volume, Offset: l.offset(), Bytes: int64(l.count) * block.Size,
			Object: l.object, Damaged: l.damaged}
		if l.view != block.GenerationLatest {
			lost.Snapshot = l.view
		}
		r.Lost = append(r.Lost, lost)
	}
	r.LostMore = len(s.ranges) - len(r.Lost)
	slices.SortFunc(r.Lost, func(a, b wire.TierRange) int {
		return cmp.Or(slices.Compare(a.Volume[:], b.Volume[:]), cmp.Compare(a.Offset, b.Offset))
	})
}
