package server

import (
	"errors"
	"log/slog"
	"path/filepath"
	"time"

	"firn.io/firn/cache"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
	"firn.io/firn/internal/vfs"
)

// SSDConfig holds the folder and the size of a gateway's cache on an SSD.
type SSDConfig struct {
	Dir string
	// Bytes is the size, or 0 for no cache. Unless Exact is set, it is reduced if there is little room.
	Bytes units.Size
	Exact bool
	// own is the default cache folder, used without --ssd. It stays empty until the role's data folder is
	// known. hasOwn is true from the start if the role has such a default.
	own    string
	hasOwn bool
	// data is the gateway's data folder, which holds the ssdNote.
	data string
}

func (s *SSDConfig) check(memory units.Size) error {
	switch {
	case s.Bytes == 0:
		return nil
	case s.Bytes < cache.SSDFileBytes:
		return block.Errorf(block.Invalid,
			"--ssd-size %s is too little to be useful: give at least %s, or 0 for nothing",
			s.Bytes.String(), units.FormatSize(cache.SSDFileBytes))
	case s.Bytes > cache.MaxSSDBytes:
		return block.Errorf(block.Invalid, "--ssd-size %s is more than %s",
			s.Bytes.String(), units.FormatSize(cache.MaxSSDBytes))
	case memory == 0 && s.Dir != "":
		return block.Errorf(block.Invalid, "--ssd needs --memory: what is read often is kept there")
	case s.Dir == "" && !s.hasOwn && s.Exact:
		return block.Errorf(block.Invalid, "--ssd-size needs --ssd: name a folder on an SSD")
	}
	has, err := usableMemory()
	if table := cache.SSDMemory(int64(s.Bytes)); err == nil && table > has/4 {
		err = block.Errorf(block.Invalid,
			"--ssd-size %s takes %s of memory to know what is where, and this machine or container has %s",
			s.Bytes.String(), units.FormatSize(table), units.FormatSize(has))
	}
	return err
}

// Unless its size is exact, a cache takes at most 1/ssdShare of the free space. The cache of `firn up` takes
// less, because it may share a file system with the nodes.
const (
	ssdShare    = 2
	ownSSDShare = 16
)

// openSSDTime is the base timeout for opening the SSD cache. 1 s is added for each 16 GiB of cache, since its
// index must be read. After the timeout, the device counts as broken.
const openSSDTime = 10 * time.Second

// open opens the SSD cache, which runs on l. Volumes do not need the cache, so a broken or unmounted device
// must not stop the gateway: then ssd is nil, and trouble says why. open returns err only if the folder of
// --ssd is in use, or if it is unusable and has never held a cache. In those cases the flag is probably
// wrong.
func (s *SSDConfig) open(l loop.Loop, log *slog.Logger) (ssd *cache.SSD, trouble, err error) {
	dir := s.Dir
	if dir == "" {
		dir = s.own
	}
	disk := vfs.NewOS()
	if dir == "" || s.Bytes == 0 {
		s.remove(log)
		return nil, nil, nil
	}
	note := ssdNoteOf(disk, s.data)
	if note.Dir != absolute(dir) {
		note = ssdNote{}
	}
	type answer struct {
		ssd *cache.SSD
		err error
	}
	opened := make(chan answer, 1)
	go func() {
		ssd, err := s.openIn(disk, dir, note, l, log)
		opened <- answer{ssd, err}
	}()
	var got answer
	select {
	case got = <-opened:
	case <-time.After(openSSDTime + time.Duration(s.Bytes>>34)*time.Second):
		got.err = errors.New("the device does not answer")
	}
	if got.err == nil {
		return got.ssd, nil, nil
	}
	switch {
	case s.Dir != "" && block.KindOf(got.err) == block.Busy:
		return nil, nil, block.Wrap(block.Busy, got.err,
			"--ssd %s: each gateway needs a folder of its own", textfmt.Quote(dir))
	case s.Dir != "" && note == ssdNote{}:
		return nil, nil, block.Errorf(block.Invalid,
			"--ssd %s cannot be used: %v; name another folder that this user may write to, or leave --ssd out",
			textfmt.Quote(dir), got.err)
	}
	log.Warn("the gateway runs without its SSD cache", "folder", dir, "err", got.err)
	return nil, got.err, nil
}

// openIn opens the cache in dir. note describes the previous cache there, if any. The result is nil if
// there is no room for a cache.
func (s *SSDConfig) openIn(disk vfs.FS, dir string, note ssdNote, l loop.Loop, log *slog.Logger) (ssd *cache.SSD,
	err error) {
	if err := note.mustBeMounted(disk); err != nil {
		return nil, err
	}
	size, err := s.size(disk, dir, log)
	if err == nil && size > 0 {
		ssd, err = cache.OpenSSD(cache.SSDConfig{FS: disk, Dir: dir, Bytes: size, Clock: clock.System{}, Log: log,
			Loop: l})
	}
	if err == nil && s.Dir != "" {
		if err := rememberSSD(disk, s.data, dir); err != nil {
			log.Warn("cannot note where the SSD cache is", "folder", s.data, "err", err)
		}
	}
	return ssd, err
}

// remove deletes an SSD cache that is no longer wanted, which frees its space.
func (s *SSDConfig) remove(log *slog.Logger) {
	if s.own != "" {
		if err := cache.RemoveSSD(vfs.NewOS(), s.own); err != nil {
			log.Warn("cannot delete the SSD cache, which is not used any more", "folder", s.own, "err", err)
		}
	}
}

// size returns the size of the SSD cache: the one given by --ssd-size, or else the default, reduced
// if there is little space.
func (s *SSDConfig) size(disk vfs.FS, dir string, log *slog.Logger) (int64, error) {
	if err := disk.MkdirAll(dir); err != nil {
		return 0, err
	}
	size := int64(s.Bytes)
	if !s.Exact {
		room, err := disk.Space(dir)
		if err != nil {
			return 0, err
		}
		names, err := disk.List(dir)
		if err != nil {
			return 0, err
		}
		free := room.FreeBytes
		for _, name := range names { // space that the cache already uses
			if info, err := disk.Stat(filepath.Join(dir, name)); err == nil {
				free += info.Size
			}
		}
		share := int64(ssdShare)
		if s.hasOwn {
			share = ownSSDShare
		}
		size = min(size, free/share)
	}
	size -= size % cache.SSDFileBytes
	if size < int64(s.Bytes)/cache.SSDFileBytes*cache.SSDFileBytes {
		log.Warn("the SSD cache is smaller than usual, since there is little room; --ssd-size sets another size",
			"folder", dir, "bytes", size)
	}
	return size, nil
}
