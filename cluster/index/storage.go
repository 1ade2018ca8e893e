package index

import (
	"cmp"
	"math/bits"
	"slices"

	"firn.io/firn/internal/block"
)

// Storage describes how one chunk is stored, as of the last checkpoint. It tells which of the chunk's cold
// objects are in use, and which of its blocks on this disk are visible only to snapshots.
type Storage struct {
	db        *DB
	snap      *sharedSnapshot
	local     localID
	volume    uint32
	chunk     block.Chunk
	markers   *rangeMarkers
	keep      viewRetention
	now       block.Generation // the volume's current generation
	forgotten []uint32         // objects that were forgotten after the checkpoint
	next      uint32           // the number of an object that the next entry commits

	// Unmerged means that memory has changes to the chunk that no checkpoint holds yet. Unswept means
	// that the chunk may have extents of dropped views. In both cases, more objects may soon be unused.
	// Replica.Storage sets these two fields, so they are valid before Load.
	Unmerged, Unswept bool

	// Unused lists the objects that are in the chunk's record but that no extent refers to. An object that
	// is unused at one Raft index is unused at all later indexes, on every replica (T4).
	Unused []ColdObject
	// Used has the names of the other objects.
	Used []string
	// Older lists the blocks on this disk that only snapshots see. It has one entry per view, in ascending
	// order of generation.
	Older []Older
	// Held divides the same blocks by the views that see them.
	Held []Held
	// Changed is the version at which the chunk last changed in any way. No object has become unused after
	// that version, unless the volume has dropped views (see HasDropped).
	Changed block.Version
	// Taken means that an upcoming entry would reuse the number of one of the chunk's objects,
	// because object numbers wrap after 2^32 entries. No object may then be committed until the log
	// has passed that number.
	Taken bool
}

// takenEntries is the assumed maximum number of Raft entries between the decision to commit an object and
// the commit itself. Storage.Taken looks that many entries ahead.
const takenEntries = 1 << 20

// ColdObject is an object that a chunk's record names.
type ColdObject struct {
	Number uint32
	Name   string
	Bytes  uint64
}

// Older is a set of a chunk's blocks that are visible in a snapshot but in no newer view.
type Older struct {
	View    block.Generation
	Blocks  int
	Written block.Version // of the newest block
	// Growing means that there is no newer snapshot, so writes to the volume can still add blocks to the set.
	Growing bool
	cells   [block.BlocksPerChunk / cellBlocks]uint16
}

// Held is a number of blocks that only the views from First to Last see.
type Held struct {
	First, Last block.Generation
	Blocks      int
}

// Has reports whether b is in the set.
func (o *Older) Has(b block.Index) bool { return o.cells[b/cellBlocks]&(1<<(b%cellBlocks)) != 0 }

// Storage returns a Storage for a chunk, which the caller must then Load. It returns nil if the volume is
// unknown or the replica has no checkpoint yet.
func (r *Replica) Storage(id block.VolumeID, c block.Chunk) *Storage {
	v := r.volumes[id]
	if v == nil || !r.catalog {
		return nil
	}
	v.sharing = true
	s := &Storage{db: r.db, snap: r.db.acquire(), local: r.local, volume: v.number, chunk: c, markers: v.markers,
		keep: v.retention(), next: uint32(r.group.applied) + 1,
		Unswept: v.sweeping.since != 0 && c >= v.sweeping.next}
	s.keep.list, s.now = slices.Clone(s.keep.list), v.record.Generation
	for _, d := range []*volumeDelta{v.delta, v.frozen} {
		if d != nil && d.chunks[c] != nil {
			s.Unmerged = true
			s.forgotten = append(s.forgotten, d.chunks[c].forgotten...)
		}
	}
	return s
}

// Load reads the store. It blocks, and is called once, off the Loop.
func (s *Storage) Load() error {
	rec, err := recordOf(s.snap, s.local, s.volume, s.chunk)
	if err != nil {
		return err
	}
	s.Changed = rec.changed
	used, err := s.extents()
	if err != nil {
		return err
	}
	for _, o := range rec.objects {
		s.Taken = s.Taken || o.number-s.next < takenEntries
		switch {
		case used[o.number]:
			s.Used = append(s.Used, o.name)
		case !slices.Contains(s.forgotten, o.number):
			s.Unused = append(s.Unused, ColdObject{o.number, o.name, o.bytes})
		}
	}
	return nil
}

// extents reads all extents of the chunk. It fills in Older, and returns the objects that are used.
func (s *Storage) extents() (used map[uint32]bool, err error) {
	m := &storeMerger{snap: s.snap, local: s.local}
	if err := m.open(); err != nil {
		return nil, err
	}
	defer func() { err = cmp.Or(err, m.it.Close()) }()
	used = make(map[uint32]bool)
	for base := uint16(0); base < block.BlocksPerChunk; base += cellBlocks {
		if err := m.readCell(s.volume, s.chunk, base); err != nil {
			return nil, err
		}
		for i := range m.found {
			if p := &m.found[i].location; p.Kind == KindCold {
				used[p.Object] = true
			}
		}
		m.cell.reset()
		m.cell.addMarkers(s.markers, s.chunk)
		m.addStored(base)
		m.cell.resolve(&s.keep)
		s.addOlder(m, base)
	}
	return used, nil
}

// addOlder adds the blocks of a resolved cell to Older.
func (s *Storage) addOlder(m *storeMerger, base uint16) {
	var above [cellBlocks]block.Generation // as in cellResolver.pass
	var covered uint16
	for i := range m.cell.cands {
		k := &m.cell.cands[i]
		if k.layer == layerStore && m.found[k.src].hasLiveBits() {
			for hidden := k.live & covered; hidden != 0; hidden &= hidden - 1 {
				b := bits.TrailingZeros16(hidden)
				o := s.older(s.keep.last(above[b]))
				o.cells[base/cellBlocks] |= 1 << b
				o.Blocks, o.Written = o.Blocks+1, max(o.Written, k.written)
				s.hold(k.gen, o.View)
			}
		}
		for all := k.cover; all != 0; all &= all - 1 {
			above[bits.TrailingZeros16(all)] = k.gen
		}
		covered |= k.cover
	}
}

// hold adds a block to s.Held.
func (s *Storage) hold(first, last block.Generation) {
	i := slices.IndexFunc(s.Held, func(h Held) bool { return h.First == first && h.Last == last })
	if i < 0 {
		i, s.Held = len(s.Held), append(s.Held, Held{First: first, Last: last})
	}
	s.Held[i].Blocks++
}

// older returns the entry of s.Older for view g, and adds it if necessary.
func (s *Storage) older(g block.Generation) *Older {
	i, found := slices.BinarySearchFunc(s.Older, g,
		func(o Older, g block.Generation) int { return cmp.Compare(o.View, g) })
	if !found {
		s.Older = slices.Insert(s.Older, i, Older{View: g, Growing: !s.keep.needs(g+1, s.now)})
	}
	return &s.Older[i]
}

// Release releases the store's snapshot. It is called on the Loop, when Load is not running.
func (s *Storage) Release() { s.db.release(s.snap) }
