package cache

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"io"
	"path"
	"slices"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/vfs"
)

// The index file tells the next process what the slots of an SSD hold. It exists only while no
// process uses the SSD (docs/internals/format/ssd.md).
const (
	indexName    = "index"
	indexMagic   = "firn SSD"
	indexVersion = 1
	// maxFrame bounds a frame of the index, in bytes.
	maxFrame = 64 << 10
	// frameSlots is the largest number of slots in a frame.
	frameSlots = 4000
	slotBytes  = 4 + 8 + 4
	// copyTime bounds how long an orderly stop spends on copying memory to the SSD. The limit grows
	// by the same time for each GiB of memory, up to maxCopyTime.
	copyTime    = time.Second
	maxCopyTime = 5 * time.Second
)

// The first byte of a frame is its kind.
const (
	frameHead   = 1
	frameVolume = 2
	frameSlot   = 3
	frameEnd    = 4
)

// savedIndex is the content of an index file except the slots.
type savedIndex struct {
	next  uint32
	full  bool
	space uint64 // the last number that newSpace returned
	past  []detachedVolume
}

// indexWriter writes frames. Each consists of its length, its CRC32C and its content.
type indexWriter struct {
	w      io.Writer
	frames uint64
	err    error
}

func (w *indexWriter) frame(p []byte) {
	var head [8]byte
	binary.LittleEndian.PutUint32(head[:], uint32(len(p)))
	binary.LittleEndian.PutUint32(head[4:], block.CRC(p))
	for _, b := range [][]byte{head[:], p} {
		if w.err == nil {
			_, w.err = w.w.Write(b)
		}
	}
	w.frames++
}

// writeIndex writes the index of the slots in x. Each file of the SSD holds fileSlots slots.
func writeIndex(to io.Writer, fileSlots uint32, x *slotTable, s savedIndex) error {
	w := &indexWriter{w: to}
	le := binary.LittleEndian
	p := append([]byte{frameHead}, indexMagic...)
	p = le.AppendUint32(le.AppendUint32(le.AppendUint32(p, indexVersion), fileSlots), s.next)
	w.frame(le.AppendUint64(append(p, flag(s.full)), s.space))
	for _, v := range s.past {
		w.frame(appendPast([]byte{frameVolume}, v))
	}
	p = append(p[:0], frameSlot)
	for c, hash := range x.hash {
		if hash == 0 {
			continue
		}
		p = le.AppendUint32(le.AppendUint64(le.AppendUint32(p, uint32(c)), hash), x.sum[c])
		if len(p) > frameSlots*slotBytes {
			w.frame(p)
			p = p[:1]
		}
	}
	if len(p) > 1 {
		w.frame(p)
	}
	w.frame(le.AppendUint64([]byte{frameEnd}, w.frames))
	return w.err
}

func flag(b bool) byte {
	if b {
		return 1
	}
	return 0
}

const pastBytes = 16 + 4*8 + 4 + 8

func appendPast(p []byte, v detachedVolume) []byte {
	le := binary.LittleEndian
	p = append(p, v.volume[:]...)
	t := v.attachEpoch
	for _, n := range []uint64{uint64(t.Epoch), uint64(t.Nonce), uint64(t.Settings), uint64(t.SizeBytes)} {
		p = le.AppendUint64(p, n)
	}
	p = le.AppendUint64(le.AppendUint32(p, t.Groups), t.Seen)
	for i := 0; i < regions; {
		n, space := 1, v.spaces[i].Load()
		for i+n < regions && v.spaces[i+n].Load() == space {
			n++
		}
		p = le.AppendUint64(le.AppendUint16(p, uint16(n)), space)
		i += n
	}
	return p
}

var errIndex = block.Errorf(block.Corrupt, "the index is damaged, or cut short")

// readIndex fills x, which must be empty, with the slots that writeIndex wrote. It ignores slots
// that x has no room for. After an error, x must not be used.
func readIndex(from io.Reader, fileSlots uint32, x *slotTable) (savedIndex, error) {
	var s savedIndex
	buf := make([]byte, maxFrame)
	for frames := uint64(0); ; frames++ {
		var head [8]byte
		if _, err := io.ReadFull(from, head[:]); err != nil {
			return s, errIndex
		}
		n := binary.LittleEndian.Uint32(head[:])
		if n == 0 || n > maxFrame {
			return s, errIndex
		}
		p := buf[:n]
		if _, err := io.ReadFull(from, p); err != nil || block.CRC(p) != binary.LittleEndian.Uint32(head[4:]) {
			return s, errIndex
		}
		kind, p := p[0], p[1:]
		if (frames == 0) != (kind == frameHead) {
			return s, errIndex
		}
		ok := false
		switch kind {
		case frameHead:
			var err error
			if s, err = decodeHead(p, fileSlots); err != nil {
				return s, err
			}
			ok = true
		case frameVolume:
			var v detachedVolume
			if v, ok = decodePast(p, s.space); ok && len(s.past) < maxPast {
				s.past = append(s.past, v)
			}
		case frameSlot:
			ok = x.decode(p)
		case frameEnd:
			if len(p) == 8 && binary.LittleEndian.Uint64(p) == frames {
				return s, nil
			}
		}
		if !ok {
			return s, errIndex
		}
	}
}

func decodeHead(p []byte, fileSlots uint32) (s savedIndex, err error) {
	le := binary.LittleEndian
	p, ok := bytes.CutPrefix(p, []byte(indexMagic))
	switch {
	case !ok || len(p) < 4:
		return s, errIndex
	case le.Uint32(p) != indexVersion:
		return s, block.Errorf(block.Unsupported, "the index has version %d, this build knows %d", le.Uint32(p),
			indexVersion)
	case len(p) != 4+4+4+1+8 || p[12] > 1:
		return s, errIndex
	case le.Uint32(p[4:]) != fileSlots:
		return s, block.Errorf(block.Unsupported, "the files have another size")
	}
	s = savedIndex{next: le.Uint32(p[8:]), full: p[12] == 1, space: le.Uint64(p[13:])}
	if s.next%batchSlots != 0 {
		return s, errIndex
	}
	return s, nil
}

func decodePast(p []byte, last uint64) (v detachedVolume, ok bool) {
	le := binary.LittleEndian
	if len(p) < pastBytes {
		return v, false
	}
	v.volume = block.VolumeID(p[:16])
	p = p[16:]
	v.attachEpoch = block.AttachEpoch{Epoch: block.Epoch(le.Uint64(p)), Nonce: block.Nonce(le.Uint64(p[8:])),
		Settings:  block.SettingsCounter(le.Uint64(p[16:])),
		SizeBytes: int64(le.Uint64(p[24:])), Groups: le.Uint32(p[32:]), Seen: le.Uint64(p[36:])}
	v.spaces = &keySpaces{}
	at := 0
	for p = p[44:]; len(p) >= 10; p = p[10:] {
		n, space := int(le.Uint16(p)), le.Uint64(p[2:])
		if n == 0 || n > regions-at || space == 0 || space > last {
			return v, false
		}
		for ; n > 0; n-- {
			v.spaces[at].Store(space)
			at++
		}
	}
	return v, len(p) == 0 && at == regions
}

func (x *slotTable) decode(p []byte) bool {
	le := binary.LittleEndian
	for ; len(p) >= slotBytes; p = p[slotBytes:] {
		slot, hash := le.Uint32(p), le.Uint64(p[4:])
		if hash == 0 {
			return false
		}
		if int64(slot) < int64(len(x.hash)) {
			x.put(slot, hash, le.Uint32(p[12:]))
		}
	}
	return len(p) == 0
}

// load restores the cache that an earlier process saved. It removes the index file durably before it changes
// anything else, because the index becomes stale once the slot files change (K4).
func (s *SSD) load() error {
	fs, name := s.cfg.FS, path.Join(s.cfg.Dir, indexName)
	s.slots = newSlots(int(s.count.Load()))
	f, err := fs.Open(name, vfs.ReadOnly, vfs.ClassCache)
	if err != nil && block.KindOf(err) == block.NotFound {
		return s.tidy()
	}
	if err == nil {
		s.old, err = readIndex(bufio.NewReaderSize(io.NewSectionReader(f, 0, 1<<62), 1<<20), s.fileSlots, &s.slots)
		_ = f.Close()
	}
	if err != nil {
		s.cfg.Log.Warn("cannot use what the SSD cache held before; it starts empty", "folder", s.cfg.Dir, "err", err)
		s.old, s.slots = savedIndex{}, newSlots(int(s.count.Load()))
	}
	if err := fs.Remove(name); err != nil {
		return err
	}
	if err := fs.SyncDir(s.cfg.Dir); err != nil {
		return err
	}
	s.next, s.full = s.old.next, s.old.full && s.old.next < s.count.Load()
	s.held.Store(uint64(s.slots.held))
	return s.tidy()
}

// tidy removes files that the SSD does not need, and opens the others.
func (s *SSD) tidy() error {
	names, err := s.cfg.FS.List(s.cfg.Dir)
	if err != nil {
		return err
	}
	for i := range s.files {
		name := path.Base(s.fileName(i))
		if !slices.Contains(names, name) {
			continue
		}
		if s.files[i], err = s.pool.Open(s.fileName(i), vfs.ReadOnly, vfs.ClassCache); err != nil {
			return err
		}
		names = slices.DeleteFunc(names, func(n string) bool { return n == name })
	}
	for _, name := range names {
		if isSlots(name) || isLeftOver(name) {
			if err := s.cfg.FS.Remove(path.Join(s.cfg.Dir, name)); err != nil {
				return err
			}
		}
	}
	return nil
}

// Extend adds an SSD cache to m. The SSD stores the blocks that do not fit in memory. Call it before m is used.
func (m *Memory) Extend(s *SSD) {
	m.ssd = s
	m.far = min(s.count.Load(), uint32(len(m.notes)/4))
	m.space, m.past = s.old.space, s.old.past
	for _, p := range m.past {
		for i := range p.spaces {
			m.live[p.spaces[i].Load()]++
		}
	}
	s.old = savedIndex{}
}

// Close saves the cache for the next process: it copies the blocks that only memory holds to the
// SSD, and writes the index. Call it after all volumes are closed. m must not be used afterwards.
// Without an SSD, Close does nothing.
func (m *Memory) Close(done func(error)) {
	s := m.ssd
	if s == nil || s.closed {
		done(nil)
		return
	}
	well := s.usable()
	s.closed = true
	s.idle = func() {
		s.idle = nil
		left, came := savedIndex{space: m.space, past: slices.Clone(m.past)}, slices.Clone(m.came)
		var err error
		s.cfg.Loop.Do(loop.DiskWrite, func() {
			if well {
				m.copyOut(left.past, came)
			}
			err = errors.Join(s.save(left), s.lock.Close())
		}, func() { done(err) })
	}
	s.write()
}

// save finishes the files and writes the index. It runs off the loop. By then the loop has stopped using the SSD.
func (s *SSD) save(left savedIndex) error {
	if f := s.filling; f != nil {
		if s.out.write(f) != nil {
			s.clear(f)
		}
		f.buf.Release()
	}
	s.out.close()
	left.next, left.full = s.next, s.full
	name := path.Join(s.cfg.Dir, indexName)
	f, err := s.cfg.FS.Open(name+vfs.TempSuffix, vfs.Create|vfs.Truncate, vfs.ClassCache)
	if err != nil {
		return err
	}
	w := bufio.NewWriterSize(io.NewOffsetWriter(f, 0), 1<<20)
	err = writeIndex(w, s.fileSlots, &s.slots, left)
	if err == nil {
		err = w.Flush()
	}
	if cerr := f.Close(); err == nil {
		err = cerr
	}
	if err == nil {
		err = s.cfg.FS.Rename(name+vfs.TempSuffix, name)
	}
	return err // nothing is synced: after a power failure, checksums reveal bad slots
}

// copyOut copies to the SSD the blocks of the given volumes that only memory holds. It sorts them,
// so that later reads find neighbouring blocks in adjacent slots. It runs off the loop.
func (m *Memory) copyOut(of []detachedVolume, came []heldBlock) {
	s := m.ssd
	until := s.cfg.Clock.Now().Add(min(copyTime*time.Duration(1+m.ring.Capacity()>>30), maxCopyTime))
	current := map[uint64]bool{}
	for _, p := range of {
		for i := range p.spaces {
			current[p.spaces[i].Load()] = true
		}
	}
	came = slices.DeleteFunc(came, func(h heldBlock) bool { return !current[h.space] })
	slices.SortFunc(came, func(a, b heldBlock) int {
		return cmp.Or(cmp.Compare(a.space, b.space), cmp.Compare(a.b, b.b))
	})
	came = slices.Compact(came)
	for _, h := range came[:min(len(came), int(s.count.Load()))] {
		value, err := m.ring.Get(key(h.space, h.b))
		if err != nil { // it has been evicted or dropped
			continue
		}
		p := content(value)
		if p == nil {
			continue
		}
		full := s.add(h.space, h.b, p)
		if full == nil {
			continue
		}
		err = s.out.write(full)
		if err != nil {
			s.clear(full)
		}
		full.buf.Release()
		if err != nil || s.cfg.Clock.Now() > until {
			return
		}
	}
}
