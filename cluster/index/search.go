package index

import (
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
)

// Search finds the extents that point into one segment. It is used for segments whose headers have
// rotted (L4). The index has no map from places to extents, so Search looks at every extent of each
// replica that has live bits in the segment. It sees only the last checkpoints, and misses extents
// that exist only in memory.
type Search struct {
	db      *DB
	snap    *sharedSnapshot
	segment seglog.SegmentID
	todo    []searchedReplica
	from    []byte // key at which to continue in todo[0]; nil: its first extent
	moves   []seglog.Move
}

// searchedReplica is a replica that a Search has to examine. Its field volumes maps the volume numbers used in
// index keys to volume ids.
type searchedReplica struct {
	key     seglog.ReplicaKey
	local   localID
	volumes map[uint32]block.VolumeID
}

// Search starts a search of a segment. It is called on the Loop, and pins a snapshot of the store
// until Release.
func (db *DB) Search(segment seglog.SegmentID) *Search {
	s := &Search{db: db, snap: db.acquire(), segment: segment}
	for _, r := range db.Replicas() {
		if !r.catalog || r.removed {
			continue
		}
		w := searchedReplica{r.key, r.local, make(map[uint32]block.VolumeID, len(r.sortedVolumes))}
		for _, v := range r.sortedVolumes {
			w.volumes[v.number] = v.record.Volume
		}
		s.todo = append(s.todo, w)
	}
	return s
}

// Step looks at about the given number of extents and reports whether there are more. It blocks,
// and is called off the Loop by one goroutine at a time.
func (s *Search) Step(extents int) (more bool, err error) {
	for ; extents > 0 && len(s.todo) > 0; extents-- { // each replica counts as one extent
		w := &s.todo[0]
		if s.from == nil {
			there, err := s.mayHold(w)
			if err != nil {
				return false, err
			}
			if !there {
				s.todo = s.todo[1:]
				continue
			}
			s.from = appendHead(nil, w.local, kindExtent)
		}
		if extents, err = s.walk(w, extents); err != nil {
			return false, err
		}
	}
	return len(s.todo) > 0, nil
}

// mayHold reports whether the replica's checkpoint has live bits of the segment.
func (s *Search) mayHold(w *searchedReplica) (there bool, err error) {
	saved := savedLive{snap: s.snap, local: w.local}
	err = saved.each(bandOf(s.segment), bandOf(s.segment), func(id seglog.SegmentID, b liveBitmap) {
		there = there || id == s.segment && b.count() > 0
	})
	return there, err
}

// walk examines up to the given number of extents of todo[0], starting at s.from, and returns the
// unused part of that budget.
func (s *Search) walk(w *searchedReplica, extents int) (left int, err error) {
	it, err := s.snap.Iterate(s.from, appendHead(nil, w.local, kindOlder+1))
	if err != nil {
		return 0, err
	}
	defer func() {
		if cerr := it.Close(); err == nil {
			err = cerr
		}
	}()
	for ok := it.Seek(s.from); ok; ok = it.Next() {
		if extents == 0 {
			s.from = append(s.from[:0], it.Key()...)
			return 0, nil
		}
		extents--
		if err := s.visit(w, it.Key(), it.Value()); err != nil {
			return 0, err
		}
	}
	s.todo, s.from = s.todo[1:], nil
	return extents, it.Err()
}

// visit records an extent if it is in the segment.
func (s *Search) visit(w *searchedReplica, key, value []byte) error {
	k, ok := decodeExtentKey(key)
	if !ok {
		return corrupt("key", key)
	}
	var e storedExtent
	if _, err := decodeExtent(&e, k.block, value, nil); err != nil {
		return err
	}
	volume, known := w.volumes[k.volume]
	if e.location.Kind != KindLocal || e.location.Framed || e.location.At.Segment != s.segment || !known {
		return nil
	}
	s.moves = append(s.moves, seglog.Move{
		Record: seglog.Record{Key: w.key, Volume: volume, Chunk: k.chunk, Block: block.Index(k.block),
			Generation: k.gen, Written: k.written, CRCs: e.crcs},
		From: e.location.At,
	})
	return nil
}

// Found returns the runs of blocks found so far, with the location of each in Move.From. The caller owns the result.
func (s *Search) Found() []seglog.Move { return s.moves }

// Release ends the use of s. It is called on the Loop, when Step is not running.
func (s *Search) Release() { s.db.release(s.snap) }
