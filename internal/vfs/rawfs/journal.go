package rawfs

import (
	"errors"
	"maps"
	"path"
	"slices"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

const (
	// The journal is rewritten when it is slackBlocks longer than twice the table. That bounds what a start reads.
	slackBlocks = 256
	// readBlocks is the length of one read of the journal.
	readBlocks = 256
)

// readJournal returns the journal's entries, and the number of blocks that are damaged in one copy.
func readJournal(dev vfs.Device, sb superblock) (entries []byte, damaged int, err error) {
	for first := uint32(0); first < sb.blocks; first += readBlocks {
		n := min(readBlocks, sb.blocks-first)
		// A block that cannot be read fails its check below.
		a, _ := readAround(dev, sb.journalAt(0, first), int(n)*blockBytes)
		b, _ := readAround(dev, sb.journalAt(1, first), int(n)*blockBytes)
		for i := range n {
			p, okA := sb.decodeBlock(a[i*blockBytes:], first+i)
			q, okB := sb.decodeBlock(b[i*blockBytes:], first+i)
			if !okA && !okB {
				return nil, damaged + copies, block.Errorf(block.Corrupt,
					"block %d of its journal is damaged in both copies: %s", first+i, replaceIt)
			}
			if !okA {
				p = q
			}
			if okA != okB {
				damaged++
			}
			entries = append(entries, p...)
		}
	}
	return entries, damaged, nil
}

// load builds the table and the free list from the journal's entries.
func (s *FS) load(entries []byte) error {
	names, ok := decodeEntries(entries)
	var used []extent
	for name, n := range names {
		if dir := path.Dir(name); dir != root && (names[dir] == nil || !names[dir].dir) {
			ok = false
		}
		used = append(used, n.layout.Load().extents...)
		s.tableBytes += n.entryBytes()
	}
	if ok {
		s.free, ok = freeBetween(used, s.sb.firstUnit(), s.sb.units)
	}
	if !ok || s.tableBytes > s.maxTableBytes {
		return block.Errorf(block.Corrupt, "its table of files contradicts itself: %s", replaceIt)
	}
	s.names = names
	return nil
}

// fail makes an error of the device final (L8).
func (s *FS) fail(err error) error {
	if !errors.Is(err, vfs.ErrSync) {
		err = block.Wrap(block.Internal, vfs.ErrSync, "%v", err) // hides a kind that invites a retry
	}
	s.failed.CompareAndSwap(nil, &err)
	return err
}

// failure returns why nothing may be written any more, or nil.
func (s *FS) failure() error {
	if err := s.failed.Load(); err != nil {
		return *err
	}
	return nil
}

func (s *FS) flush(direct bool) error {
	if err := s.dev.File(direct).Sync(); err != nil {
		return s.fail(err)
	}
	return s.failure()
}

func (s *FS) writeMetadata(p []byte, off int64) error {
	n, err := s.dev.File(true).WriteAt(p, off)
	s.counters[vfs.ClassOther].AddWrite(n)
	if err != nil {
		return s.fail(err)
	}
	return nil
}

// publish stores sb with the next sequence number. The copies are written one after the other, the better one
// last, so that a power cut always leaves one.
func (s *FS) publish(sb superblock) error {
	sb.sequence = s.sb.sequence + 1
	for _, c := range []int{1 - s.newest, s.newest} {
		if err := s.writeMetadata(sb.encode(c), superblockAt[c]); err != nil {
			return err
		}
		if err := s.flush(true); err != nil {
			return err
		}
	}
	s.sb = sb
	return nil
}

// activate comes before every change. The first call formats a blank device, or mends a used one.
func (s *FS) activate() error {
	if s.active.Load() {
		return s.failure()
	}
	s.commits.Lock()
	defer s.commits.Unlock()
	if err := s.failure(); err != nil || s.active.Load() {
		return err
	}
	// A killed process may have left the superblock that was read in the device's cache.
	if err := s.flush(false); err != nil {
		return err
	}
	// Now no superblock points at the other half, and the next epoch differs from that of any unfinished commit.
	if err := s.publish(s.sb); err != nil {
		return err
	}
	if err := s.commit(true); err != nil {
		return err
	}
	s.active.Store(true)
	return nil
}

// sync makes everything durable: the data of all files, their lengths, and all names.
func (s *FS) sync() error {
	if err := s.activate(); err != nil {
		return err
	}
	s.commits.Lock()
	defer s.commits.Unlock()
	return s.commit(false)
}

// commit appends the changed names to the journal, or rewrites the whole table into its other half. The caller
// holds s.commits.
func (s *FS) commit(rewrite bool) error {
	if err := s.failure(); err != nil {
		return err
	}
	sb := s.sb
	s.mu.Lock()
	entries := s.encode(slices.Sorted(maps.Keys(s.dirty)))
	limit := min(sb.halfBlocks(), 2*blocksFor(s.tableBytes)+slackBlocks)
	if rewrite = rewrite || sb.blocks+blocksFor(len(entries)) > limit; rewrite {
		entries = s.encode(slices.Sorted(maps.Keys(s.names)))
		sb.half, sb.blocks, sb.epoch = 1-sb.half, 0, sb.sequence+1
	}
	clear(s.dirty)
	changes, released := s.changes, slices.Clone(s.released)
	sb.units = s.units
	s.mu.Unlock()

	blocks := sb.encodeBlocks(entries)
	for c := 0; c < copies && len(blocks) > 0; c++ {
		if err := s.writeMetadata(blocks, sb.journalAt(c, sb.blocks)); err != nil {
			return err
		}
	}
	// This covers the data below the lengths in the entries. Only commits flush the cached file, one at a time,
	// since the kernel reports a lost page to only one caller.
	if err := s.flush(false); err != nil {
		return err
	}
	if sb.blocks += blocksFor(len(entries)); sb != s.sb {
		if err := s.publish(sb); err != nil {
			return err
		}
	}
	s.committed.Store(changes)
	s.recycle(released)
	return nil
}

func (s *FS) encode(names []string) (entries []byte) {
	for _, name := range names {
		entries = appendEntry(entries, name, s.names[name])
	}
	return entries
}

// recycle discards and frees the first extents of s.released, which no superblock leads to any more.
func (s *FS) recycle(extents []extent) {
	for _, e := range extents {
		s.dev.Advise(vfs.Discard, e.offset(), e.bytes())
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.released = s.released[len(extents):]
	for _, e := range extents {
		s.free.add(e)
	}
}

// Maintain implements vfs.RawFS.
func (s *FS) Maintain(scrub bool) (mended int, err error) {
	if err := s.activate(); err != nil {
		return 0, err
	}
	s.commits.Lock()
	defer s.commits.Unlock()
	if err := s.grow(); err != nil {
		return 0, err
	}
	if scrub {
		mended = s.scrub()
	}
	s.mu.Lock()
	due := mended > 0 || len(s.released) > 0 || s.units != s.sb.units
	s.mu.Unlock()
	if due {
		if err := s.commit(mended > 0); err != nil {
			return 0, err
		}
	}
	mended, s.damaged = mended+s.damaged, 0
	return mended, nil
}

// grow frees the units that the device has gained.
func (s *FS) grow() error {
	size, err := s.dev.Size()
	if err != nil {
		return err
	}
	if err := checkSize(s.sb, size); err != nil {
		return s.fail(block.Wrap(block.Corrupt, err, "%s", s.dir))
	}
	units := s.sb.unitsFor(size)
	if units <= s.sb.units || s.failure() != nil {
		return nil
	}
	// What earlier users left at the new end must not look like a signature at the next start.
	if err := s.dev.Zero(tailAt(size), size-tailAt(size)); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.free.add(extent{s.units, units - s.units})
	s.units = units
	return nil
}

func checkSize(sb superblock, size int64) error {
	if sb.unitsFor(size) < sb.units {
		return block.Errorf(block.Corrupt, "it has shrunk from %d to %d MiB, and data lay at its end",
			int64(sb.units)+1, size/unitBytes)
	}
	return nil
}

// scrub counts damaged blocks. The table is in memory, so even those that are damaged twice can be mended.
func (s *FS) scrub() int {
	_, damaged, _ := readJournal(s.dev, s.sb)
	for c, at := range superblockAt {
		p, _ := readAround(s.dev, at, blockBytes)
		if sb, _ := decodeSuperblock(p, c); sb != s.sb {
			damaged, s.newest = damaged+1, 1-c
		}
	}
	return damaged
}

// Advance raises the sequence durably, which overwrites of files do not. Earlier copies of the device fall behind.
func (s *FS) Advance() error {
	s.commits.Lock()
	defer s.commits.Unlock()
	if err := s.failure(); err != nil || !s.active.Load() {
		return err
	}
	return s.publish(s.sb)
}
