package index

import (
	"slices"

	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
)

// Kind is where an extent's bytes are. Its values are stored on disk.
type Kind uint8

const (
	// KindLocal means that the bytes are in a segment of this disk.
	KindLocal Kind = 0
	// KindZero means that the extent reads as zeros and has no bytes.
	KindZero Kind = 1
	// KindCold means that the bytes are in a cold object.
	KindCold Kind = 2
)

// Location describes where a run's bytes are stored.
type Location struct {
	Kind Kind
	// At is the location of the first block (KindLocal).
	At seglog.Location
	// Framed means that the bytes are in one stored unit of up to 16 blocks, which is decoded as a
	// whole. The run begins Skip blocks into it. Cold extents are always framed.
	Framed bool
	Skip   uint8
	Codec  uint8
	Key    block.KeyID
	Stored uint32 // bytes
	// Object is the number of the cold object in the chunk's record. Offset is the position of the
	// frame's first byte in that object (KindCold).
	Object, Offset uint32
}

// Query asks for Count blocks of one chunk: at least one, and none beyond the chunk's end.
type Query struct {
	Volume     block.VolumeID
	Generation block.Generation // of the view, such as GenerationLatest
	Chunk      block.Chunk
	Block      block.Index
	Count      uint16
}

// Run is a run of blocks that are consecutive in one extent, or that have no data.
type Run struct {
	Block block.Index
	Count uint16
	State block.ExtentState
	// The remaining fields are only set for data: its place, one CRC per block, and the command
	// that wrote it.
	Location   Location
	CRCs       []uint32
	Generation block.Generation
	Written    block.Version
}

// Part returns count blocks of a run of data, starting skip blocks into it.
func (r Run) Part(skip, count uint16) Run {
	r.Block, r.Count, r.Location, r.CRCs = r.Block+block.Index(skip), count, r.Location.forward(skip),
		r.CRCs[skip:][:count]
	return r
}

// Lookup is one read of the index. It shows a consistent view: the replica's state at the moment when the
// Lookup was created, no matter when the store is read (R1).
//
//	l := r.Lookup(q)
//	if l.Pending() { loop.Do(DiskRead, func() { err = l.Load() }, use) } else { use() }
//	... l.Runs() ...
//	l.Release()
type Lookup struct {
	db      *DB
	local   localID
	volume  uint32
	q       Query
	applied block.Version
	snap    *sharedSnapshot // set while the store must be read
	slots   []blockVersion
	runs    []Run
	crcs    []uint32
	named   []coldObject // cold objects named in memory or in the chunk's record

	from, to [extentLen]byte // buffers for the bounds of a scan
}

// blockVersion is the newest version of a block found so far.
type blockVersion struct {
	state    slotState
	final    bool // no layer below has a newer version
	moved    bool // the extent was moved, so a layer below may have a newer version
	main     bool // data of the main range, so the older range has no newer version
	gen      block.Generation
	written  block.Version
	location Location
	crc      uint32
}

type slotState uint8

const (
	slotEmpty slotState = iota
	slotZero
	slotData
)

// offer stores a candidate's generation and version in the slot if they are newer than the slot's, and
// reports whether it did. Layers are searched from the newest down, so the newer layer wins ties (S10).
func (s *blockVersion) offer(gen block.Generation, written block.Version) bool {
	if s.state != slotEmpty && (s.gen > gen || s.gen == gen && s.written >= written) {
		return false
	}
	s.gen, s.written = gen, written
	return true
}

// Lookup answers from memory as far as possible. The store is not needed if the delta or the chunk's version
// determines the result for every block. That is the case for recent writes, and for trimmed or never-written
// chunks. An unknown or deleted volume reads as a hole. A query out of range is a bug in the caller and panics.
func (r *Replica) Lookup(q Query) *Lookup {
	if q.Count == 0 || int(q.Block)+int(q.Count) > block.BlocksPerChunk {
		panic("index: look-up beyond its chunk")
	}
	l := r.db.newLookup()
	l.q, l.local, l.applied = q, r.local, r.AppliedVersion()
	if cap(l.slots) < int(q.Count) {
		l.slots = make([]blockVersion, q.Count)
	}
	l.slots = l.slots[:q.Count]
	clear(l.slots)
	l.named = l.named[:0]
	v := r.volumes[q.Volume]
	if v == nil || v.record.Tombstone {
		return l
	}
	last, known := v.chunks.get(q.Chunk)
	if !known {
		return l
	}
	l.volume = v.number
	gen, written, marked := v.markers.newest(q.Chunk, q.Generation)
	if !marked || written < last {
		l.memory(v.delta)
		l.memory(v.frozen)
	}
	if marked {
		// The store need not be read if it cannot hold anything newer than the marker. That is so if the marker
		// is at least as new as the chunk's last change, or newer than the last checkpoint.
		final := written >= last || written > block.MakeVersion(r.group.era, r.committed)
		for i := range l.slots {
			if s := &l.slots[i]; s.offer(gen, written) {
				s.state, s.final = slotZero, final
			}
		}
	}
	for i := range l.slots {
		if !l.slots[i].final && r.catalog {
			l.snap = r.db.acquire()
			break
		}
	}
	return l
}

func (db *DB) newLookup() *Lookup {
	if n := len(db.free); n > 0 {
		l := db.free[n-1]
		db.free = db.free[:n-1]
		return l
	}
	return &Lookup{db: db}
}

// memory searches a delta.
func (l *Lookup) memory(d *volumeDelta) {
	if d == nil {
		return
	}
	c := d.chunks[l.q.Chunk]
	if c == nil {
		return
	}
	l.named = append(l.named, c.named...)
	first, end := uint16(l.q.Block), uint16(l.q.Block)+l.q.Count
	for i := c.search(first &^ (cellBlocks - 1)); i < len(c.extents) && c.extents[i].block < end; i++ {
		e := &c.extents[i]
		if e.gen > l.q.Generation {
			continue
		}
		for b := max(e.block, first); b < min(e.block+uint16(e.count), end); b++ {
			s := &l.slots[b-first]
			if e.live&(1<<(b-e.block)) == 0 || s.final || !s.offer(e.gen, e.written) {
				continue
			}
			if s.state = slotZero; !e.zero() {
				s.state = slotData
				s.location = c.locate(e, b-e.block)
				s.crc = c.crcAt(e, b-e.block)
			}
			s.moved = !e.newest()
		}
	}
	for i := range l.slots {
		s := &l.slots[i]
		s.final = s.state != slotEmpty && !s.moved
	}
}

// Applied returns the version of the state that the look-up shows.
func (l *Lookup) Applied() block.Version { return l.applied }

// Pending reports whether the store must be read.
func (l *Lookup) Pending() bool { return l.snap != nil }

// Load reads the store. It blocks, may be called off the Loop, and must only be called once.
func (l *Lookup) Load() error {
	err := l.load(false)
	if err != nil || l.q.Generation == block.GenerationLatest ||
		!slices.ContainsFunc(l.slots, func(s blockVersion) bool { return !s.final && !s.main }) {
		return err
	}
	return l.load(true)
}

// load reads the query's extents from one key range of the store: from the older range if older is true, and
// otherwise from the main range (see ranges.go).
func (l *Lookup) load(older bool) error {
	first := uint16(l.q.Block)
	from := appendExtentPrefix(l.from[:0], l.local, l.volume, l.q.Chunk, first&^(cellBlocks-1))
	to := appendExtentPrefix(l.to[:0], l.local, l.volume, l.q.Chunk, first+l.q.Count)
	if older {
		from[headLen-1], to[headLen-1] = kindOlder, kindOlder
	}
	return scan(l.snap, from, to, func(key, value []byte) (err error) {
		k, ok := decodeExtentKey(key)
		if !ok {
			return corrupt("extent key", key)
		}
		if k.gen > l.q.Generation {
			return nil
		}
		var e storedExtent
		if l.crcs, err = decodeExtent(&e, k.block, value, l.crcs[:0]); err != nil {
			return err
		}
		for b := max(k.block, first); b < min(k.block+uint16(e.count), first+l.q.Count); b++ {
			s := &l.slots[b-first]
			if s.final || !s.offer(k.gen, k.written) {
				continue
			}
			if s.state, s.main = slotZero, false; e.location.Kind != KindZero {
				s.main = !older
				s.state = slotData
				s.location = e.location.forward(b - k.block)
				s.crc = e.crcs[b-k.block]
			}
		}
		return nil
	})
}

// Runs returns runs, in order, that cover exactly the blocks of the query. A pending look-up must
// be loaded first. The runs are valid until Release.
func (l *Lookup) Runs() []Run {
	l.runs, l.crcs = l.runs[:0], l.crcs[:0]
	if cap(l.crcs) < len(l.slots) {
		l.crcs = make([]uint32, 0, len(l.slots))
	}
	for i := range l.slots {
		s := &l.slots[i]
		b := l.q.Block + block.Index(i)
		if n := len(l.runs); n > 0 && l.runs[n-1].extend(s) {
			if s.state == slotData {
				l.crcs = append(l.crcs, s.crc)
				l.runs[n-1].CRCs = l.crcs[len(l.crcs)-int(l.runs[n-1].Count):]
			}
			continue
		}
		run := Run{Block: b, Count: 1, State: s.extentState()}
		if s.state == slotData {
			l.crcs = append(l.crcs, s.crc)
			run.Location, run.CRCs, run.Generation, run.Written = s.location, l.crcs[len(l.crcs)-1:], s.gen, s.written
		}
		l.runs = append(l.runs, run)
	}
	return l.runs
}

func (s *blockVersion) extentState() block.ExtentState {
	switch s.state {
	case slotData:
		return block.Data
	case slotZero:
		return block.Zero
	}
	return block.Hole
}

// extend adds the next block to the run if its bytes directly follow.
func (r *Run) extend(s *blockVersion) bool {
	if r.State != s.extentState() {
		return false
	}
	if s.state == slotData && (r.Written != s.written || r.Generation != s.gen ||
		r.Location.forward(r.Count) != s.location) {
		return false
	}
	r.Count++
	return true
}

// Release ends the use of l. It is called on the Loop, when Load is not running.
func (l *Lookup) Release() {
	if l.snap != nil {
		l.db.release(l.snap)
		l.snap = nil
	}
	if len(l.db.free) < maxFreeLookups {
		l.db.free = append(l.db.free, l)
	}
}

const maxFreeLookups = 256
