package sim

import (
	"time"

	"firn.io/firn/internal/loop"
)

// slowness is how much longer each piece of a disk's work takes, by class. It outlasts crashes.
type slowness [loop.NumClasses]time.Duration

// slowed delays the end of a piece of work.
func (l diskLoop) slowed(c loop.Class, done func()) func() {
	if by := l.disk.slow[c]; by > 0 {
		return func() { l.After(by, done) }
	}
	return done
}

// slowDisk makes a disk's writes, its reads or both slow, often for long enough that its leaders leave.
func (f *faults) slowDisk(s *storage) bool {
	r := f.c.World.Rand()
	d, by := s.disks[r.IntN(len(s.disks))], f.span(25*time.Millisecond, 150*time.Millisecond)
	d.slow = []slowness{{loop.DiskWrite: by}, {loop.DiskRead: by}, {loop.DiskWrite: by, loop.DiskRead: by}}[r.IntN(3)]
	f.after(f.span(2*time.Second, 15*time.Second), func() { d.slow = slowness{} })
	return true
}
