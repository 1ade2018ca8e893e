package sim

import (
	"cmp"
	"path"

	"firn.io/firn/internal/vfs"
	"firn.io/firn/internal/vfs/rawfs"
)

const (
	// deviceSuffix ends the names of the machine's files that stand for raw devices.
	deviceSuffix = ".device"
	// deviceExtraBytes is room for a device's journal and small files.
	deviceExtraBytes = 24 << 20
)

// openFS opens the machine's raw devices, and returns the file system of a new process.
func (s *storage) openFS() vfs.FS {
	var mounts []vfs.Mount
	for i, d := range s.disks {
		if !s.c.opt.Devices || (int(s.id)+i)%3 == 0 {
			continue
		}
		dev, err := s.fs.Device(d.dir+deviceSuffix, s.c.diskBytes*10/9+deviceExtraBytes)
		if d.raw = nil; err == nil {
			d.raw, err = rawfs.Open(dev, d.dir, s.c.uuid())
		}
		mounts = append(mounts, vfs.Mount{Dir: d.dir, FS: d.raw, Notes: d.dir, Err: err})
	}
	return vfs.WithMounts(s.fs, mounts)
}

// rotDevice inverts a few bytes of the log, of one superblock, and of the start of one copy of the journal.
func (s *storage) rotDevice(d *simDisk) {
	r, log := s.c.World.Rand(), path.Join(d.dir, "log")
	places := []int64{40, 4 << 20, 8 << 20}
	names, _ := d.raw.List(log) // a new disk has none
	for range min(8, len(names)) {
		if at, err := d.raw.Locate(path.Join(log, names[r.IntN(len(names))]),
			r.Int64N(pace.SegmentBytes/8)*8); err == nil {
			places = append(places, at)
		}
	}
	for _, at := range places {
		if err := s.fs.Corrupt(d.dir+deviceSuffix, at, 8); err != nil {
			s.c.fail(err)
		}
	}
}

// erase makes a disk empty.
func (s *storage) erase(d *simDisk) error {
	return cmp.Or(s.fs.RemoveAll(d.dir+deviceSuffix), s.fs.RemoveAll(d.dir), s.fs.MkdirAll(d.dir), s.fs.SyncDir("."))
}
