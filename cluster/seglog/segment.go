package seglog

import (
	"cmp"
	"fmt"
	"math"
	"path"
	"slices"
	"sort"
	"strconv"
	"strings"
	"sync"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

// segmentState is the current use of a segment.
type segmentState uint8

const (
	missing segmentState = iota // no file; one may be created
	making                      // the file is being created or removed
	free                        // may be opened
	open                        // the tail of a stream
	sealed                      // full; holds claimed or live blocks
	numStates
)

type segment struct {
	id         SegmentID
	state      segmentState
	stream     uint8    // that opened it
	file       vfs.File // nil while missing
	generation uint64   // number of the batch that opened it; 0 if never opened
	next       uint32   // open segments: the block where the next batch goes
	last       uint64   // number of its last batch, or generation if that is unknown

	// claims counts entries that are above their replica's truncation, or whose removal is not
	// durable yet. claimBlocks is the size of their payload.
	claims      int
	claimBlocks int64

	// reserved means that the segment was opened only for layUrgent, because no other segment is free.
	reserved bool

	freedAt uint64 // 1 + segmentPins.clock at the time when the segment became empty; 0 if it is not empty
	busy    bool   // being collected or zeroed; must not be opened
	fresh   bool   // its file is new and was never written
	written int64  // how many bytes of its file, from the start, were ever written
	// collected is the value of segmentCollector.pokes when the segment's survivors were last moved; 0
	// if never.
	collected uint64
	retries   int // consecutive collections of a rotten segment that did not reduce its live blocks
	left      int // live blocks after the last collection

	corrupt bool // it has an unreadable header
}

// mayHold reports whether the segment may still hold batches in the voided range v. That is possible if the
// segment has not been written since the recovery that voided the range.
func (s *segment) mayHold(v voidRange) bool {
	return s.state != missing && !s.fresh && s.last <= v.to && s.generation <= v.to
}

func segmentName(dir string, id SegmentID) string {
	return path.Join(dir, logDir, fmt.Sprintf("%08d.seg", id))
}

// MinBytes returns the smallest capacity of a log.
func MinBytes(sb Superblock) int64 { return minSegments * sb.SegmentBytes }

// InPlace reports whether segments are overwritten in place. A copy-on-write file system may keep
// the overwritten data.
func InPlace(fs vfs.FS, dir string) (bool, error) {
	return fs.OverwritesInPlace(path.Join(dir, logDir), false)
}

// FileBytes returns the total size of the files of a log that is not open.
func FileBytes(fs vfs.FS, dir string, sb Superblock) (int64, error) {
	names, err := fs.List(path.Join(dir, logDir))
	if err != nil && block.KindOf(err) != block.NotFound {
		return 0, err
	}
	var n int64
	for _, name := range names {
		if _, ok := parseSegmentName(name); ok {
			n += sb.SegmentBytes
		}
	}
	return n, nil
}

// parseSegmentName is the inverse of segmentName for the last path element.
func parseSegmentName(name string) (SegmentID, bool) {
	base, ok := strings.CutSuffix(name, ".seg")
	if !ok || len(base) != 8 {
		return 0, false
	}
	n, err := strconv.ParseUint(base, 10, 32)
	return SegmentID(n), err == nil && n > 0
}

// segment returns the segment with that number, or nil.
func (l *Log) segment(id SegmentID) *segment {
	if id == 0 || int(id) > len(l.segs) {
		return nil
	}
	return l.segs[id-1]
}

// makeFile durably creates a segment's file at full size. It blocks, and uses no mutable state of
// the Log.
func (l *Log) makeFile(id SegmentID) (vfs.File, error) {
	f, err := l.fs.Open(segmentName(l.dir, id), vfs.Create|vfs.Direct, vfs.ClassLog)
	if err != nil {
		return nil, err
	}
	if err = f.Allocate(0, l.sb.SegmentBytes); err == nil {
		err = f.Sync()
	}
	if err == nil {
		err = l.fs.SyncDir(path.Join(l.dir, logDir))
	}
	if err != nil {
		f.Close()
		if block.KindOf(err) == block.NoSpace {
			_ = l.fs.Remove(segmentName(l.dir, id)) // if this fails, the next start removes it
		}
		return nil, err
	}
	return f, nil
}

func (l *Log) setFile(s *segment, f vfs.File) {
	l.space.refused = false
	l.mu.Lock()
	defer l.mu.Unlock()
	s.file, s.fresh = f, true
}

// segmentPins keep segments from being reused while their old content is read. The field clock is a
// counter that advances each time a segment is freed. A pin taken at clock value c protects every
// segment freed at c or later.
type segmentPins struct {
	mu    sync.Mutex
	clock uint64
	held  []pinCount // by ascending clock
}

type pinCount struct {
	clock uint64
	n     int
}

func (p *segmentPins) take() (clock uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if k := len(p.held); k > 0 && p.held[k-1].clock == p.clock {
		p.held[k-1].n++
	} else {
		p.held = append(p.held, pinCount{p.clock, 1})
	}
	return p.clock
}

func (p *segmentPins) release(clock uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	i := sort.Search(len(p.held), func(i int) bool { return p.held[i].clock >= clock })
	p.held[i].n--
	drop := 0
	for drop < len(p.held) && p.held[drop].n == 0 {
		drop++
	}
	p.held = append(p.held[:0], p.held[drop:]...)
}

// oldest returns the lowest clock held.
func (p *segmentPins) oldest() uint64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.held) == 0 {
		return math.MaxUint64
	}
	return p.held[0].clock
}

// tick returns the clock value for something freed now.
func (p *segmentPins) tick() uint64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.clock++
	return p.clock - 1
}

func (p *segmentPins) count() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := 0
	for _, h := range p.held {
		n += h.n
	}
	return n
}

// Pin protects every segment that holds anything now from being overwritten, so that locations
// looked up now stay readable. release must be called once, from any goroutine.
func (l *Log) Pin() (release func()) {
	clock := l.pins.take()
	return func() { l.pins.release(clock) }
}

// Generation returns a number that rises each time the segment is reused, or 0 if it was never
// used.
func (l *Log) Generation(id SegmentID) uint64 {
	if s := l.segment(id); s != nil {
		return s.generation
	}
	return 0
}

func (l *Log) live(s *segment) int {
	if l.owner == nil {
		return 0
	}
	return l.owner.LiveBlocks(s.id)
}

// empty reports whether a sealed segment holds nothing that is still needed (L5, L7). It ignores
// pins.
func (l *Log) empty(s *segment) bool {
	return s.state == sealed && s.claims == 0 && !s.busy && s.last < l.w.table && l.live(s) == 0 && !l.evidence(s)
}

// reap frees the sealed segments that are empty and not pinned, and counts those that will be free soon.
func (l *Log) reap() {
	if l.loop == nil || l.w.closed { // there is no index to ask
		return
	}
	oldest := l.pins.oldest()
	freed := false
	l.room.waiting, l.room.copied, l.room.pinned, l.room.pinnedBy = 0, 0, 0, oldest
	for _, s := range l.segs {
		if s.state != sealed {
			continue
		}
		if !l.empty(s) {
			s.freedAt = 0
			if s.collected > 0 && l.gc.pokes < s.collected+againAfter {
				l.room.waiting++
				if !s.corrupt {
					l.room.copied += l.live(s)
				}
			}
			continue
		}
		if s.freedAt == 0 {
			s.freedAt = 1 + l.pins.tick()
		}
		if oldest > s.freedAt-1 {
			l.setState(s, free)
			s.freedAt, s.collected = 0, 0
			l.forgetCorruption(s)
			l.space.reused += l.sb.SegmentBytes
			freed = true
		} else {
			l.room.pinned++
		}
	}
	l.aim()
	if freed {
		l.roomFreed()
	}
}

// setState changes a segment's state and updates l.counts. It also sets how the file is accessed:
// reads of a sealed segment may use the page cache, and writes to an open segment bypass it.
func (l *Log) setState(s *segment, to segmentState) {
	if s.file != nil && (to == sealed || to == open) {
		s.file.Bypass(to == open)
	}
	l.counts[s.state]--
	l.counts[to]++
	s.state = to
}

// count initializes the remaining fields of each segment after recovery, and computes the totals.
func (l *Log) count() {
	l.counts = [numStates]int{}
	for _, s := range l.segs {
		l.counts[s.state]++
		if s.file != nil && !s.fresh {
			s.written = l.sb.SegmentBytes // approximate: a used segment was written nearly to its end
		}
		if s.state == sealed && s.file != nil {
			s.file.Bypass(false) // recovery is done, so reads may use the page cache
		}
	}
}

// inUse returns the open segments, those with claims, and those kept because of damaged replicas,
// in id order.
func (l *Log) inUse() []*segment {
	out := make([]*segment, 0, len(l.claimed)+numStreams)
	for _, s := range l.claimed {
		out = append(out, s)
	}
	for _, s := range l.w.open {
		if s != nil && s.claims == 0 {
			out = append(out, s)
		}
	}
	if r := l.w.round.seg; l.w.busy && r != nil && r.state == open && r.claims == 0 &&
		l.w.open[l.w.round.header.stream] != r {
		out = append(out, r) // it is being opened
	}
	for _, s := range l.corrupt {
		if s.claims == 0 && l.evidence(s) {
			out = append(out, s)
		}
	}
	slices.SortFunc(out, func(a, b *segment) int { return cmp.Compare(a.id, b.id) })
	return out
}

// usable returns two counts of segments. ready counts the free ones. possible counts the free ones plus those
// whose files could still be created.
func (l *Log) usable() (ready, possible int) {
	ready = l.counts[free]
	made := len(l.segs) - l.counts[missing] - ready
	if l.space.full {
		return ready, ready
	}
	return ready, max(ready, l.maxSegments-made)
}

// pick chooses a segment to open, and leaves at least reserve segments for other uses. If more than reserve
// segments are free, it takes the free segment with the most bytes ever written, because syncs are faster
// there. Otherwise it takes a segment without a file, so that the segments left in reserve already have files.
func (l *Log) pick(reserve int) *segment {
	ready, possible := l.usable()
	if possible <= reserve {
		return nil
	}
	if ready <= reserve {
		return l.vacant()
	}
	var best *segment
	for _, s := range l.segs {
		if s.state == free && !s.busy && (best == nil || s.written > best.written) {
			best = s
		}
	}
	if best == nil && !l.space.full {
		return l.vacant()
	}
	return best
}

// vacant returns a segment without a file if the capacity allows another one, or nil.
func (l *Log) vacant() *segment {
	if l.filesMade() >= l.maxSegments {
		return nil
	}
	if l.counts[missing] > 0 {
		return l.segs[slices.IndexFunc(l.segs, func(s *segment) bool { return s.state == missing })]
	}
	s := &segment{id: SegmentID(len(l.segs) + 1)}
	l.mu.Lock()
	l.segs = append(l.segs, s)
	l.mu.Unlock()
	l.counts[missing]++
	return s
}

// claimEnd is a group of claims on one segment that end together.
type claimEnd struct {
	segment SegmentID
	n       int32
	blocks  int32
}

func appendClaimEnd(ends []claimEnd, s entryLocation) []claimEnd {
	if s.segment == 0 {
		return ends
	}
	if k := len(ends); k > 0 && ends[k-1].segment == s.segment {
		ends[k-1].n++
		ends[k-1].blocks += int32(blocksOf(int(s.bytes)))
		return ends
	}
	return append(ends, claimEnd{s.segment, 1, int32(blocksOf(int(s.bytes)))})
}

// claim records an entry with payloadBytes of payload in s.
func (l *Log) claim(s *segment, payloadBytes int) {
	if s.claims == 0 {
		l.claimed[s.id] = s
	}
	s.claims++
	s.claimBlocks += int64(blocksOf(payloadBytes))
	l.claimBlocks += int64(blocksOf(payloadBytes))
}

func (l *Log) endClaims(ends []claimEnd) {
	for _, e := range ends {
		s := l.segment(e.segment)
		s.claims -= int(e.n)
		s.claimBlocks -= int64(e.blocks)
		l.claimBlocks -= int64(e.blocks)
		if s.claims < 0 || s.claimBlocks < 0 {
			panic(fmt.Sprintf("seglog: segment %d has %d claims", s.id, s.claims))
		}
		if s.claims == 0 {
			delete(l.claimed, s.id)
		}
	}
}

// refusedRetry is the delay before the log retries on a full file system.
const refusedRetry = time.Second

// refusedFile records that the file system has no room for another segment. The log retries later,
// since other programs may free space.
func (l *Log) refusedFile() {
	if !l.space.refused {
		l.opt.Log.Warn("the file system has no room for another segment, and the log goes on with those that it has",
			"segments", l.filesMade(), "bytes", l.sb.SegmentBytes)
	}
	l.space.refused = true
	if l.space.full {
		return
	}
	l.space.full = true
	l.loop.After(refusedRetry, func() {
		l.space.full = false
		l.rest()
		if l.space.refused && !l.idle.running && l.err == nil && l.w.closing == nil {
			l.makeSpare() // even with enough spares: only creating a file proves that there is room again
		}
		if l.w.stalled {
			l.pumpLater()
		}
	})
}

func (l *Log) filesMade() int { return len(l.segs) - l.counts[missing] }

// Stalled reports whether the log has been unable to write for d or longer, for lack of a free segment.
func (l *Log) Stalled(d time.Duration) bool { return l.w.stalled && l.loop.Now().Sub(l.w.since) >= d }

// Roomless reports whether writes are waiting because the file system has no room even for writes
// into a segment that already has its full size.
func (l *Log) Roomless() bool { return l.w.roomless }

// Writing returns the number of the batch in flight to the disk, or 0.
func (l *Log) Writing() uint64 {
	if !l.w.busy || l.w.again != nil {
		return 0
	}
	return l.w.round.header.number
}

// Space reports how the disk is used. It scans only the segments that inUse returns. Few have claims, because
// the node caps the space that Raft entries may claim.
func (l *Log) Space() Space {
	sp := Space{TotalBytes: int64(l.maxSegments) * l.sb.SegmentBytes, ReusedBytes: l.space.reused,
		Pins: l.pins.count(), Corrupt: len(l.corrupt), Refused: l.space.refused}
	sp.FileBytes = int64(l.filesMade()) * l.sb.SegmentBytes
	sp.ClaimedBytes = l.claimBlocks * block.Size
	if l.owner != nil {
		sp.LiveBytes = l.owner.LiveTotal() * block.Size
		sp.CopiedBytes = min(sp.LiveBytes, l.copiedBlocks()*block.Size)
	}
	sp.HeldBytes = sp.LiveBytes
	for _, s := range l.inUse() {
		sp.HeldBytes += l.sb.SegmentBytes - int64(l.live(s))*block.Size
	}
	_, possible := l.usable()
	sp.FreeBytes = int64(possible) * l.sb.SegmentBytes
	return sp
}

// Poke tells the log that a checkpoint became durable or that live bits were cleared, so that
// segments may have become free.
func (l *Log) Poke() {
	l.gc.pokes++
	l.room.logged = l.stats.BatchBlocks
	l.gc.check, l.gc.unsaved = true, false
	l.reap()
	l.rest()
	l.collect()
}
