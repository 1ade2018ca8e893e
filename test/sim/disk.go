package sim

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/index/memstore"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/internal/vfs/rawfs"
)

const (
	diskDir = "disk" // folder of a node's first disk
	// smallDisk and largeDisk are the bytes that a node may fill on a disk. A small disk fills up when
	// one node lags; a large one has plenty of room. The file system is twice as large.
	smallDisk = 96 << 20
	largeDisk = 384 << 20
)

var (
	errPower = errors.New("the power is off")
	errIO    = block.Errorf(block.Internal, "input/output error")
)

// diskFaults are the faults pending on a disk. A crash clears them.
type diskFaults struct {
	// crashIn is the number of writes until the power fails; 0 means never.
	crashIn int
	// crashFlush makes the power fail between the next checkpoint and its flush.
	crashFlush bool
	// failWrite and failSync make the next write or sync fail, after which the disk is lost.
	failWrite, failSync bool
	// badReads is the number of reads that will fail or return wrong bytes.
	badReads int
	// stalled is the time until which the disk does nothing.
	stalled clock.Instant
}

// simDisk is one disk of a machine: a folder, and the content of the index in it.
type simDisk struct {
	dir   string
	store *memstore.Store
	raw   *rawfs.FS // as the last process opened it; nil for a folder
	away  bool      // not mounted: the process starts without this disk
	// hangs is the time until which this disk does nothing, while the machine's other disks work.
	hangs clock.Instant
	slow  slowness
	speed *diskSpeed // nil: unlimited
}

// diskLoop runs the blocking work of one disk.
type diskLoop struct {
	loop.Loop
	disk  *simDisk
	world *loop.World
}

// Do implements loop.Loop.
func (l diskLoop) Do(c loop.Class, work, done func()) {
	if rest := l.disk.hangs.Sub(l.world.Now()); rest > 0 {
		l.After(min(rest, 50*time.Millisecond), func() { l.Do(c, work, done) }) // poll, because the hang may end early
		return
	}
	if l.disk.speed != nil {
		l.disk.speed.do(l.Loop, c, work, done)
		return
	}
	l.Loop.Do(c, work, l.slowed(c, done))
}

// newDisks gives the machine empty disks, which share one file system.
func (s *storage) newDisks() {
	s.fs = vfs.NewSim(s.c.systemBytes())
	s.disks = nil
	for i := range max(1, s.c.opt.Disks) {
		dir := diskDir
		if i > 0 {
			dir += strconv.Itoa(i + 1)
		}
		s.disks = append(s.disks, &simDisk{dir: dir, store: memstore.New()})
	}
}

// systemBytes returns the size of a machine's file system.
func (c *Cluster) systemBytes() int64 { return 2 * c.diskBytes * int64(max(1, c.opt.Disks)) }

func (s *storage) diskAt(dir string) *simDisk {
	return s.disks[slices.IndexFunc(s.disks, func(d *simDisk) bool { return d.dir == dir })]
}

// openStore opens the index's store in a folder, with all the data that survived on the disk.
func (s *storage) openStore(folder string) (index.Store, error) {
	d := s.diskAt(path.Dir(folder))
	d.store = d.store.Crash(d.store.Unflushed())
	d.store.BeforeFlush(func() error {
		if !s.crashFlush {
			return nil
		}
		s.powerFails()
		return errPower
	})
	return d.store, nil
}

// crashDisk cuts the machine's power. The seed decides which unsynced data survives. It decides per
// sector for files, and per batch for the index's store.
func (s *storage) crashDisk() {
	r := s.c.World.Rand()
	s.fs = s.fs.Crash(r)
	for _, d := range s.disks {
		d.store = d.store.Crash(r.IntN(d.store.Unflushed() + 1))
	}
}

// forget cuts the machine's power and drops everything that was not synced.
func (s *storage) forget() {
	s.fs = s.fs.Crash(nil)
	for _, d := range s.disks {
		d.store = d.store.Crash(0)
	}
}

// latency returns how long a node's blocking work takes.
func (s *storage) latency(class loop.Class, r *rand.Rand) time.Duration {
	d := s.c.bucket.latency(class, r)
	if class == loop.Merge {
		d *= time.Duration(max(1, s.c.opt.SlowMerges))
	}
	if rest := s.stalled.Sub(s.c.World.Now()); rest > 0 && class != loop.Meta &&
		class != loop.Lease && class != loop.Cold {
		d += rest
	}
	return d
}

// diskRule runs before each call of the file system, and may make it fail.
func (s *storage) diskRule(call vfs.Call) error {
	s.countBytes(call)
	write := call.Op == vfs.OpWrite || call.Op == vfs.OpSync || call.Op == vfs.OpNames || call.Op == vfs.OpSyncDir
	switch {
	case s.crashIn > 0 && write:
		if s.crashIn--; s.crashIn == 0 {
			s.powerFails()
			return errPower
		}
	case s.failWrite && call.Op == vfs.OpWrite, s.failSync && call.Op == vfs.OpSync:
		s.c.logf("%s: %s fails", nodeName(s.id), call.Name)
		s.failWrite, s.failSync = false, false
		return errIO
	}
	return nil
}

// powerFails crashes the node in the middle of a call. Nothing of the process runs after that. The
// rest of the crash happens in a later event, outside the running work.
func (s *storage) powerFails() {
	l := s.loop
	s.fs.Kill(errPower)
	l.Kill()
	s.c.World.At(s.c.World.Now(), func() {
		if s.loop == l {
			s.crash()
		}
	})
}

// readRule makes reads of log data fail or return wrong bytes.
func (s *storage) readRule(call vfs.Call) vfs.ReadFault {
	if s.badReads == 0 || !strings.HasSuffix(call.Name, ".seg") && !strings.HasSuffix(call.Name, deviceSuffix) {
		return vfs.ReadFault{}
	}
	s.badReads--
	switch s.c.World.Rand().IntN(3) {
	case 0:
		return vfs.ReadFault{Err: errIO}
	case 1:
		return vfs.ReadFault{Shift: block.Size}
	}
	return vfs.ReadFault{Stale: true}
}

// rot inverts a few bytes in some blocks of the log.
func (s *storage) rot() {
	s.rotten = true
	r := s.c.World.Rand()
	dir := s.disks[r.IntN(len(s.disks))].dir
	if d := s.diskAt(dir); d.raw != nil {
		s.rotDevice(d)
		return
	}
	names, err := s.fs.List(dir + "/log")
	for range 8 {
		if err != nil || len(names) == 0 {
			return
		}
		name := fmt.Sprintf("%s/log/%s", dir, names[r.IntN(len(names))])
		err = s.fs.Corrupt(name, r.Int64N(pace.SegmentBytes/block.Size)*block.Size+r.Int64N(block.Size-8), 8)
	}
}

// replace gives the machine empty disks and starts its process. The old data is lost.
func (s *storage) replace() {
	s.c.logf("%s has empty disks", nodeName(s.id))
	if s.running() {
		s.kill()
	}
	s.newDisks()
	s.rotten = false
	if err := s.up(); err != nil {
		s.c.fail(err)
	}
}

// swap replaces each failed disk of the machine with an empty one.
func (s *storage) swap() {
	if !s.running() {
		return
	}
	var failed []*simDisk
	for _, d := range s.node.Status().Disks {
		if d.Failed != "" {
			failed = append(failed, s.diskAt(d.Dir))
		}
	}
	switch len(failed) {
	case 0:
		return
	case len(s.disks):
		s.replace()
		return
	}
	s.kill()
	s.crashDisk()
	for _, d := range failed {
		s.c.logf("%s has an empty disk in %s", nodeName(s.id), d.dir)
		d.store = memstore.New()
		if err := s.erase(d); err != nil {
			s.c.fail(err)
		}
	}
	if err := s.up(); err != nil {
		s.c.fail(err)
	}
}
