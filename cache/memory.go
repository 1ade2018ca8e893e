package cache

import (
	"context"
	"encoding/binary"
	"math"
	"math/bits"
	"sync/atomic"
	"time"

	"github.com/allegro/bigcache/v3"

	"firn.io/firn/internal/block"
)

// MinBytes is the smallest useful size of a Memory. In a smaller one, even a single client that reads files
// evicts the blocks that it has just read.
const MinBytes = 16 << 20

// Memory holds blocks of all volumes of a gateway. When it is full, it evicts the oldest block. If that block
// was read since it was added, it gets a second chance: it is reinserted instead of evicted. A full Memory
// admits a block only when the block misses for the second time within a short period, so that a scan does not
// evict the other blocks. Any goroutine may look up blocks. Only the loop that holds the Cache adds them.
type Memory struct {
	// ring stores the blocks. It needs bigcache 3.2.0, since 3.1.0 breaks beyond 4 GiB per shard. Never recover
	// from its panics: they happen while it holds a lock.
	ring *bigcache.BigCache

	// notes holds one value per block (its note), which decides admission and eviction. It is indexed by a hash
	// of the block. For a cached block, the note equals the constant wasRead if the block was read since it was
	// added or last reinserted. For any other block, it is the sequence number of the block's last miss. Two
	// blocks with the same hash share a note, which only costs misses.
	notes  []atomic.Uint32
	window uint32 // capacity in blocks; a miss is recent until this many other misses have followed
	ssd    *SSD   // takes the blocks that do not fit in the ring; may be nil
	far    uint32 // like window, but for admission to the SSD

	// Used only by the loop that holds the Cache.
	space  uint64           // the last number that newSpace returned
	live   map[uint64]int   // for each space (key prefix), how many regions of volumes use it
	past   []detachedVolume // detached volumes, in the order in which they were detached
	frozen map[snapshotKey]*snapshotCache
	misses uint32 // the number of the last miss
	full   bool   // blocks have been evicted
	again  []memoryEntry
	// came is a circular list of the blocks most recently added to the ring. Close uses it to find the cached
	// blocks. Close does not use bigcache's iterator, which would copy each value twice.
	came    []heldBlock
	oldest  int // index of the oldest entry in came
	scratch [valueBytes]byte
	// attached is only for Sample.
	attached map[block.VolumeID]*keySpaces

	lent, copied, fromSSD, missed, damaged, pushedOut atomic.Uint64
}

const (
	// Each shard has its own lock. More shards mean less waiting among readers.
	shards = 16
	// A value is the content of a block and its checksum (R2), or holeBytes of zeros for a block that reads as
	// zeros. If blocks of zeros had shorter values, the ring would hold more entries. That would enlarge the
	// ring's index, which does not count towards the size limit.
	valueBytes = block.Size + 4
	holeBytes  = 512
	keyBytes   = 16
	// entryBytes is the room that a block takes in the ring, including the ring's own headers.
	entryBytes = 2 + 18 + keyBytes + valueBytes
)

var (
	zeros [block.Size]byte
	hole  = zeros[:holeBytes]
)

// NewMemory returns a Memory of the given size. It reserves the address space for the whole ring at once,
// because growing the ring would copy it. The operating system provides each page on first use.
func NewMemory(bytes int64) (*Memory, error) {
	if bytes < 1<<20 {
		return nil, block.Errorf(block.Invalid, "a cache of %d bytes is too small", bytes)
	}
	room := shards * (int(bytes>>20<<20)/shards/entryBytes + 1)
	m := &Memory{notes: make([]atomic.Uint32, 1<<bits.Len(uint(notesPerBlock*room))), window: uint32(room),
		live: map[uint64]int{}, frozen: map[snapshotKey]*snapshotCache{}, came: make([]heldBlock, room),
		attached: map[block.VolumeID]*keySpaces{}}
	cfg := bigcache.Config{
		Shards: shards, HardMaxCacheSize: int(bytes >> 20), MaxEntrySize: entryBytes, MaxEntriesInWindow: room,
		LifeWindow:         100 * 365 * 24 * time.Hour, // nothing is evicted by age
		OnRemoveWithReason: m.evicted,
	}
	var err error
	if m.ring, err = bigcache.New(context.Background(), cfg.OnRemoveFilterSet(bigcache.NoSpace)); err != nil {
		return nil, block.Wrap(block.Internal, err, "a cache of %d bytes", bytes)
	}
	return m, nil
}

const (
	notesPerBlock = 16
	wasRead       = 1
	// maxAgain bounds how many blocks get a second chance during one insertion.
	maxAgain = 8
)

type memoryEntry struct {
	key   string
	value []byte
}

// heldBlock is the key of an entry, decoded.
type heldBlock struct{ space, b uint64 }

func (m *Memory) note(space, b uint64) *atomic.Uint32 {
	h := (space*0x9e3779b97f4a7c15 ^ b) * 0xd6e8feb86659fd93
	return &m.notes[h>>32&uint64(len(m.notes)-1)]
}

// evicted is called by the ring, during put, with the entry that it is about to overwrite.
func (m *Memory) evicted(key string, value []byte, _ bigcache.RemoveReason) {
	m.full = true
	space, b := spaceOf(key), blockOf(key)
	if n := m.note(space, b); n.Load() == wasRead && len(m.again) < maxAgain {
		n.Store(0)
		m.again = append(m.again, memoryEntry{key, value})
		return
	}
	m.pushedOut.Add(1)
	if m.ssd == nil || m.live[space] == 0 {
		return
	}
	if p := content(value); p != nil {
		m.ssd.put(space, b, p)
	}
}

// fillTarget is where a missed block is put.
type fillTarget uint8

const (
	nowhere fillTarget = iota
	inRing
	onSSD
)

// admit decides where to put a block that was missed. n is the block's note.
func (m *Memory) admit(n *atomic.Uint32) fillTarget {
	m.misses = max(m.misses+1, wasRead+1)
	since := uint32(math.MaxUint32) // misses since this block's last one
	if last := n.Load(); last > wasRead {
		since = m.misses - last
	}
	if !m.full || since <= m.window {
		n.Store(0)
		return inRing
	}
	n.Store(m.misses)
	if s := m.ssd; s != nil && !s.closed && (!s.full || since <= m.far) {
		return onSSD
	}
	return nowhere
}

// newSpace returns a new space: a key prefix that was never used before.
func (m *Memory) newSpace() uint64 {
	m.space++
	return m.space
}

func spaceOf(key string) uint64 { return binary.LittleEndian.Uint64([]byte(key[:8])) }
func blockOf(key string) uint64 { return binary.LittleEndian.Uint64([]byte(key[8:])) }

func key(space, b uint64) string {
	var k [keyBytes]byte
	binary.LittleEndian.PutUint64(k[:], space)
	binary.LittleEndian.PutUint64(k[8:], b)
	return string(k[:])
}

// get returns the content of block b, or nil if it is not held. The caller must not change it.
func (m *Memory) get(space, b uint64) []byte {
	p, err := m.ring.Get(key(space, b))
	if err != nil {
		return nil
	}
	if n := m.note(space, b); n.Load() != wasRead {
		n.Store(wasRead)
	}
	if p = content(p); p == nil {
		m.damaged.Add(1)
	}
	return p
}

// content returns the block data that a ring value holds, or nil if the value is damaged.
func content(value []byte) []byte {
	switch {
	case len(value) == holeBytes:
		return zeros[:]
	case len(value) != valueBytes || block.CRC(value[:block.Size]) != binary.LittleEndian.Uint32(value[block.Size:]):
		return nil
	}
	return value[:block.Size:block.Size]
}

// put offers block b to the cache after a miss. p is the block's content; nil means zeros.
func (m *Memory) put(space, b uint64, p []byte) {
	switch m.admit(m.note(space, b)) {
	case nowhere:
		return
	case onSSD:
		if p == nil {
			p = zeros[:]
		}
		m.ssd.put(space, b, p)
		return
	}
	value := hole
	if p != nil {
		value = m.scratch[:]
		copy(value, p)
		binary.LittleEndian.PutUint32(value[block.Size:], block.CRC(p))
	}
	m.set(key(space, b), value)
	// Reinsert the blocks that get a second chance right away. If this were deferred, it could bring
	// back a block that a change has dropped in the meantime.
	for i := 0; i < len(m.again); i++ {
		m.set(m.again[i].key, m.again[i].value)
	}
	clear(m.again)
	m.again = m.again[:0]
}

func (m *Memory) set(key string, value []byte) {
	m.came[m.oldest] = heldBlock{spaceOf(key), blockOf(key)}
	m.oldest = (m.oldest + 1) % len(m.came)
	_ = m.ring.Set(key, value) // fails only for values larger than a shard
}

func (m *Memory) drop(space, b uint64) {
	_ = m.ring.Delete(key(space, b)) // fails only if the block is not held
	if m.ssd != nil {
		m.ssd.drop(space, b)
	}
}

// Stats reports what a Memory and its SSD hold and have done.
type Stats struct {
	// These count reads by how they were answered. Lent: from memory, in the caller's goroutine. Copied: from
	// memory, on the volume's loop. SSD: at least partly from the SSD. Missed: by the cluster.
	Lent, Copied, SSD, Missed uint64
	// Damaged counts blocks in memory that did not match their checksum, and SSDDamaged those on
	// the SSD. They were treated as misses.
	Damaged, SSDDamaged uint64
	// Evicted counts blocks that were evicted from memory to make room for others.
	Evicted uint64
	// Blocks is the number of blocks in memory, and SSDBlocks the number on the SSD. Both include outdated
	// blocks, which are never served. Blocks of zeros take less room than data blocks, so Blocks is capped at
	// the number of data blocks that fit.
	Blocks, SSDBlocks int
	// SSDWritten counts blocks written to the SSD. SSDBypassed counts how often the SSD was not
	// used for a while because it had failed or was too slow.
	SSDWritten, SSDBypassed uint64
}

// Stats returns the current counts. Any goroutine may call it.
func (m *Memory) Stats() Stats {
	out := Stats{Lent: m.lent.Load(), Copied: m.copied.Load(), SSD: m.fromSSD.Load(), Missed: m.missed.Load(),
		Damaged: m.damaged.Load(), Evicted: m.pushedOut.Load(), Blocks: min(m.ring.Len(), int(m.window))}
	if s := m.ssd; s != nil {
		out.SSDDamaged, out.SSDBlocks = s.damaged.Load(), int(s.held.Load())
		out.SSDWritten, out.SSDBypassed = s.written.Load(), s.bypasses.Load()
	}
	return out
}
