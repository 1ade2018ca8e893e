package sim

import (
	"time"

	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/vfs"
)

// diskSpeed limits the bytes that a disk reads and writes. It serves work in order of arrival.
type diskSpeed struct {
	perSecond int64
	moved     int64 // by the work that is running
	busyUntil clock.Instant
}

func (s *storage) countBytes(call vfs.Call) {
	for _, d := range s.disks {
		if d.speed != nil && (call.Op == vfs.OpRead || call.Op == vfs.OpWrite) {
			d.speed.moved += int64(call.Len)
		}
	}
}

// do is Loop.Do, with the answer delayed until the disk has moved the bytes of the work.
func (s *diskSpeed) do(l loop.Loop, c loop.Class, work, done func()) {
	var ends clock.Instant
	l.Do(c, func() {
		s.moved = 0
		if work(); s.moved > 0 {
			ends = max(s.busyUntil, l.Now()).Add(time.Duration(s.moved) * time.Second / time.Duration(s.perSecond))
			s.busyUntil = ends
		}
	}, func() { l.After(max(0, ends.Sub(l.Now())), done) })
}
