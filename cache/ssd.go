package cache

import (
	"fmt"
	"io"
	"log/slog"
	"path"
	"slices"
	"sync/atomic"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
	"firn.io/firn/internal/vfs"
)

// SSDConfig is the location and size of an SSD cache.
type SSDConfig struct {
	FS  vfs.FS
	Dir string // a folder that holds nothing else
	// Bytes is the size of the cache, a multiple of FileBytes.
	Bytes int64
	// FileBytes is the size of one file, a multiple of 1 MiB. 0 means SSDFileBytes.
	FileBytes int64
	// Loop comes from Cache.Loop. Only the SSD uses that loop's disk worker pools, so a hung device delays
	// nothing else. Clock is the clock of that loop, and may be read from any goroutine.
	Loop  loop.Loop
	Clock clock.Clock
	Log   *slog.Logger
}

const (
	// SSDFileBytes is the default size of one file.
	SSDFileBytes = 64 << 20
	// MaxSSDBytes bounds the size of an SSD. Its table takes slotCost bytes of memory per block.
	MaxSSDBytes = 512 << 30

	batchSlots = 1 << 20 / block.Size
	// keepReads is how often the blocks of a batch must have been read, in total, for the batch to get a second
	// chance instead of being overwritten (see SSD.keep).
	keepReads = batchSlots / 2
	// maxBatches bounds the batches that wait to be written. While that many are waiting, the SSD admits nothing.
	maxBatches = 4
	// MaxSSDReads bounds the reads that wait for the device, including abandoned ones. Further
	// reads go to the cluster.
	MaxSSDReads = 32
	// Reads from the SSD are checked once every pollInterval. A read is abandoned when maxSlowPolls checks have
	// found it still waiting. The timeout counts checks instead of elapsed time, so that a pause of the process
	// does not look like a slow device.
	pollInterval = 30 * time.Millisecond
	maxSlowPolls = 3
	// bypassTime is how long the device is bypassed after a failure. A failure is either an error, or a series
	// of maxLate checks of one volume's reads in which every check abandoned a read. The time doubles with each
	// further failure, up to maxBypassTime.
	maxLate       = 8
	bypassTime    = 10 * time.Second
	maxBypassTime = 10 * time.Minute
	// openSSDFiles bounds the files that are open for reading.
	openSSDFiles = 64
	// The SSD cache leaves some of its file system free: sparePercent of the total size or spareBytes,
	// whichever is less.
	spareBytes   = 1 << 30
	sparePercent = 2
)

// SSD holds blocks that memory has no room for, in slots of block.Size. Its files are written in
// batches, from the first to the last, and then from the start again. Nothing is synced: the
// checksum of each slot is in memory, so a slot with unexpected content is a miss.
//
// All functions except OpenSSD and Memory.Stats need the caller to hold the Cache.
type SSD struct {
	cfg       SSDConfig
	lock      io.Closer
	pool      *vfs.Pool
	fileSlots uint32

	slots slotTable
	// count is the number of slots in use. It is lower than configured if the file system is full.
	// Any goroutine may read it.
	count atomic.Uint32
	next  uint32     // the slot where the next batch begins
	full  bool       // every slot has been written once
	files []vfs.File // open for reading; nil before the first batch is written

	// used counts, for each batch, the reads of its blocks since it was written or last got a second chance.
	used   []uint32
	refuse int  // how many more new blocks to reject; see keep
	insist bool // admit blocks even if they replace often-read ones; set during a Prefetch

	filling *slotBatch
	queue   []*slotBatch // batches to write; while writing is set, the first one is being written
	writing bool
	idle    func()     // called when nothing is left to write
	out     directFile // used only by the write in progress

	reads    []*ssdRead    // reads that the device has not answered
	bypassed clock.Instant // the device is not used until then
	pause    time.Duration // length of the last bypass; 0 if the device has worked since
	closed   bool

	old savedIndex // what the previous process left, until Memory.Extend

	held, written, damaged, bypasses atomic.Uint64
}

// slotBatch is a series of slots that are written together.
type slotBatch struct {
	first uint32
	used  int
	buf   *payload.Buf
}

// OpenSSD opens or creates the SSD cache in a folder, which stays locked until Memory.Close. It keeps the
// blocks that an earlier process cached, if that process shut down cleanly. Kinds of errors: Busy if another
// process uses the folder; Denied if the folder holds something else, which is left untouched.
func OpenSSD(cfg SSDConfig) (*SSD, error) {
	if cfg.FileBytes == 0 {
		cfg.FileBytes = SSDFileBytes
	}
	if cfg.Bytes < cfg.FileBytes || cfg.Bytes > MaxSSDBytes ||
		cfg.Bytes%cfg.FileBytes != 0 || cfg.FileBytes%(1<<20) != 0 {
		return nil, block.Errorf(block.Invalid, "an SSD cache of %d bytes in files of %d", cfg.Bytes, cfg.FileBytes)
	}
	lock, err := claim(cfg.FS, cfg.Dir)
	if err != nil {
		return nil, err
	}
	s := &SSD{cfg: cfg, lock: lock, pool: vfs.NewPool(cfg.FS, openSSDFiles),
		fileSlots: uint32(cfg.FileBytes / block.Size),
		files:     make([]vfs.File, cfg.Bytes/cfg.FileBytes),
		used:      make([]uint32, cfg.Bytes/block.Size/batchSlots)}
	s.out.ssd = s
	s.count.Store(uint32(cfg.Bytes / block.Size))
	if err := s.load(); err != nil {
		lock.Close()
		return nil, err
	}
	return s, nil
}

const slotsSuffix = ".slots"

func (s *SSD) fileName(i int) string {
	return path.Join(s.cfg.Dir, fmt.Sprintf("%05d%s", i, slotsSuffix))
}

// SSDMemory returns how many bytes of memory an SSD of the given size takes, for its table and
// batches.
func SSDMemory(bytes int64) int64 {
	return bytes/block.Size*slotCost + (maxBatches+1)*batchSlots*block.Size
}

// MemoryBytes returns how many bytes of memory the SSD takes.
func (s *SSD) MemoryBytes() int64 { return SSDMemory(s.cfg.Bytes) }

func (s *SSD) usable() bool {
	return !s.closed && s.cfg.Loop.Now() >= s.bypassed
}

// bypass stops the use of the device for a while.
func (s *SSD) bypass(why error) {
	now := s.cfg.Loop.Now()
	if now < s.bypassed { // one of several operations that failed together
		return
	}
	s.pause = min(max(bypassTime, 2*s.pause), maxBypassTime)
	s.bypassed = now.Add(s.pause)
	s.bypasses.Add(1)
	s.cfg.Log.Warn("the SSD cache failed or was slow, and is not used for a while", "folder", s.cfg.Dir,
		"wait", s.pause, "err", why)
}

// put adds a block, unless it is held already.
func (s *SSD) put(space, b uint64, p []byte) {
	if !s.usable() {
		return
	}
	if full := s.add(space, b, p); full != nil {
		s.queue = append(s.queue, full)
		s.write()
	}
}

// add puts a block into the batch that is being filled. It returns the batch once that is full.
func (s *SSD) add(space, b uint64, p []byte) (full *slotBatch) {
	hash := hashOf(space, b)
	if _, held := s.slots.find(hash); held || s.filling == nil && !s.begin() {
		return nil
	}
	f := s.filling
	copy(f.buf.Bytes()[f.used*block.Size:], p)
	s.slots.put(f.first+uint32(f.used), hash, sumOf(block.CRC(p), space, b))
	s.held.Store(uint64(s.slots.held))
	if f.used++; f.used < batchSlots {
		return nil
	}
	s.filling = nil
	return f
}

// behind reports whether so many batches are waiting to be written that the SSD may soon stop admitting blocks.
func (s *SSD) behind() bool { return s.usable() && len(s.queue) >= maxBatches/2 }

// begin starts a batch. It returns false if too many batches wait to be written, or if the blocks that
// the batch would replace are read often (see keep).
func (s *SSD) begin() bool {
	if len(s.queue) == maxBatches {
		return false
	}
	if s.next >= s.count.Load() {
		s.next, s.full = 0, true
	}
	if s.full && !s.insist && !s.closed && s.keep() {
		return false
	}
	s.filling = &slotBatch{first: s.next, buf: payload.New(batchSlots * block.Size)}
	s.clear(s.filling)
	s.used[s.next/batchSlots] = 0
	s.next += batchSlots
	return true
}

// keep reports whether to reject a new block in order to keep older ones. If the blocks of the oldest batch
// were read often enough, that batch gets a second chance: it is skipped instead of overwritten, and one
// batch's worth of new blocks is rejected. Otherwise, a working set larger than the SSD would cause a write for
// almost every hit, which costs more than the hits save.
func (s *SSD) keep() bool {
	if s.refuse > 0 {
		s.refuse--
		return true
	}
	used := &s.used[s.next/batchSlots]
	if *used < keepReads {
		return false
	}
	*used = 0
	s.next += batchSlots
	s.refuse = batchSlots - 1
	return true
}

// clear marks the slots of a batch as empty.
func (s *SSD) clear(b *slotBatch) {
	for i := range uint32(batchSlots) {
		s.slots.clear(b.first + i)
	}
	s.held.Store(uint64(s.slots.held))
}

// write writes the queued batches, one after the other.
func (s *SSD) write() {
	if s.writing {
		return
	}
	if len(s.queue) == 0 {
		if s.idle != nil {
			s.idle()
		}
		return
	}
	s.writing = true
	b := s.queue[0]
	var err error
	s.cfg.Loop.Do(loop.DiskWrite, func() { err = s.out.write(b) }, func() {
		s.writing = false
		s.queue = slices.Delete(s.queue, 0, 1)
		s.wrote(b, err)
		s.write()
	})
}

// wrote handles the result of writing a batch.
func (s *SSD) wrote(b *slotBatch, err error) {
	file := b.first / s.fileSlots
	switch {
	case err == nil:
		s.pause = 0
		s.written.Add(uint64(b.used))
		if s.files[file] == nil {
			s.files[file], err = s.pool.Open(s.fileName(int(file)), vfs.ReadOnly, vfs.ClassCache)
		}
	case vfs.IsNoSpace(err) && file > 0 && s.files[file] == nil:
		if s.count.Load() > file*s.fileSlots {
			s.cfg.Log.Warn("no room for the whole SSD cache, which stays smaller", "folder", s.cfg.Dir,
				"bytes", int64(file)*s.cfg.FileBytes, "err", err)
			s.count.Store(file * s.fileSlots)
		}
		s.clear(b)
		err = nil
	}
	if err != nil {
		s.clear(b)
		s.bypass(err)
	}
	b.buf.Release()
}

// directFile is the file being written. It bypasses the page cache, since dirty pages would delay other
// syncs.
type directFile struct {
	ssd  *SSD
	file vfs.File
	at   int // number of the file
}

func (o *directFile) write(b *slotBatch) error {
	s := o.ssd
	at := int(b.first / s.fileSlots)
	if o.file == nil || o.at != at {
		o.close()
		f, err := s.create(at)
		if err != nil {
			return err
		}
		o.file, o.at = f, at
	}
	_, err := o.file.WriteAt(b.buf.Bytes()[:b.used*block.Size], int64(b.first%s.fileSlots)*block.Size)
	if err != nil {
		o.close()
	}
	return err
}

func (o *directFile) close() {
	if o.file != nil {
		_ = o.file.Close() // nothing relies on its content
		o.file = nil
	}
}

// create opens a file for writing. A new file gets all its space at once.
func (s *SSD) create(i int) (vfs.File, error) {
	f, err := s.cfg.FS.Open(s.fileName(i), vfs.Create|vfs.Direct, vfs.ClassCache)
	if err != nil {
		return nil, err
	}
	size, err := f.Size()
	if err == nil && size < s.cfg.FileBytes {
		var sp vfs.Space
		if sp, err = s.cfg.FS.Space(s.cfg.Dir); err == nil {
			if left := sp.FreeBytes + size - s.cfg.FileBytes; left < min(spareBytes, sp.TotalBytes*sparePercent/100) {
				err = block.Errorf(block.NoSpace, "%s: only %d bytes are free in its file system", s.fileName(i),
					sp.FreeBytes)
			} else {
				err = f.Allocate(0, s.cfg.FileBytes)
			}
		}
	}
	if err == nil {
		return f, nil
	}
	_ = f.Close()
	if size == 0 {
		_ = s.cfg.FS.Remove(s.fileName(i)) // an empty file does no harm
	}
	return nil, err
}

func (s *SSD) drop(space, b uint64) {
	if s.closed {
		return
	}
	if slot, ok := s.slots.find(hashOf(space, b)); ok {
		s.slots.clear(slot)
		s.held.Store(uint64(s.slots.held))
	}
}

// reset forgets everything. Batches that are already queued are still written, and later batches overwrite them.
func (s *SSD) reset() {
	if s.closed {
		return
	}
	if s.filling != nil {
		s.filling.buf.Release()
		s.filling = nil
	}
	s.slots.reset()
	clear(s.used)
	s.held.Store(0)
	s.next, s.full, s.refuse = 0, false, 0
}
