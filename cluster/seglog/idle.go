package seglog

import (
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
	"firn.io/firn/internal/vfs"
)

// Idle work of the log: it keeps spare segments, removes the files of segments that it does not need,
// and zeroes new files in advance (see zeroBehind).
const (
	idleAfter   = 50 * time.Millisecond
	zeroPiece   = 1 << 20
	spareFiles  = 3 // the next segment, plus the two that new data must leave free
	surplusFree = 4 // keep this many free files, plus one for every four segments in use
)

type idleState struct {
	timer   loop.Timer
	touched bool   // something was written since the timer was set
	running bool   // idle work is in flight
	zeroes  []byte // zeroPiece zeros, or nil; never changed
}

// rest schedules idle work for when nothing has been written for idleAfter. If there are too few spare
// segments, it starts to create one at once.
func (l *Log) rest() {
	if l.idle.timer == nil && l.err == nil && l.w.closing == nil {
		l.idle.touched = false
		l.idle.timer = l.loop.After(idleAfter, func() {
			l.idle.timer = nil
			if l.idle.touched {
				l.rest()
				return
			}
			l.idleWork()
		})
	}
	if !l.idle.running && l.err == nil && l.w.closing == nil {
		if ready, possible := l.usable(); ready < spareFiles && possible > ready {
			l.makeSpare()
		}
	}
}

func (l *Log) idleWork() {
	if l.idle.running || l.err != nil || l.w.closing != nil || l.w.busy {
		return
	}
	ready, possible := l.usable()
	used := 0
	var zero *segment
	for _, s := range l.segs {
		switch {
		case s.state == free && s.fresh && s.written < l.sb.SegmentBytes && !s.busy:
			zero = s
		case s.state == open || s.state == sealed:
			used++
		}
	}
	switch {
	case (ready < spareFiles || l.space.refused) && possible > ready:
		l.makeSpare()
	case ready > surplusFree+used/4 && l.giveBack():
	case zero != nil && !l.opt.Zeroed:
		l.zeroAhead(zero)
	}
}

// idleDo runs one piece of idle work. The next one follows immediately unless there are writes.
func (l *Log) idleDo(work func() error, done func(error)) {
	l.idle.running = true
	var err error
	l.loop.Do(loop.Merge, func() { err = work() }, func() {
		l.idle.running = false
		done(err)
		if l.w.closing != nil || l.w.stalled {
			l.pumpLater()
		}
		if !l.idle.touched {
			l.idleWork()
		}
		l.rest()
	})
}

// makeSpare creates the file of one more segment.
func (l *Log) makeSpare() {
	s := l.vacant()
	if s == nil || l.space.full {
		return
	}
	l.setState(s, making)
	var f vfs.File
	l.idleDo(func() (err error) {
		f, err = l.makeFile(s.id)
		return err
	}, func(err error) {
		switch {
		case err == nil:
			l.setFile(s, f)
			l.setState(s, free)
		case block.KindOf(err) == block.NoSpace:
			l.setState(s, missing)
			l.refusedFile()
		default:
			l.setState(s, missing)
			l.fail(err)
		}
	})
}

// zeroes returns zeroPiece zeros. Several goroutines may write them to files at once.
func (l *Log) zeroes() []byte {
	if l.idle.zeroes == nil {
		l.idle.zeroes = payload.New(zeroPiece).Bytes()
		clear(l.idle.zeroes)
	}
	return l.idle.zeroes
}

// zeroAhead zeroes the next piece of a spare segment.
func (l *Log) zeroAhead(s *segment) {
	s.busy = true
	zeroes, f, off := l.zeroes(), s.file, s.written
	n := min(zeroPiece, l.sb.SegmentBytes-off)
	l.idleDo(func() error {
		if _, err := f.WriteAt(zeroes[:n], off); err != nil {
			return err
		}
		return f.Sync()
	}, func(err error) {
		s.busy = false
		switch {
		case err == nil:
			s.written += n
			l.stats.ZeroedBytes += uint64(n)
		case block.KindOf(err) == block.NoSpace:
			s.written = l.sb.SegmentBytes // use it as it is
		default:
			l.fail(err)
		}
	})
}

// giveBack removes the file of a free segment, if possible. It picks the least written one, and among
// equals the one with the highest id. It keeps segments newer than the previous state table, because
// recovery reads them if the newest table has rotted (L5).
func (l *Log) giveBack() bool {
	var s *segment
	for _, x := range l.segs {
		if x.state == free && !x.busy && (x.fresh || x.last < l.w.older) &&
			(s == nil || x.written <= s.written) {
			s = x
		}
	}
	if s == nil {
		return false
	}
	f := s.file
	l.mu.Lock()
	l.setState(s, making)
	s.file, s.generation, s.written, s.fresh = nil, 0, 0, false
	l.mu.Unlock()
	l.idleDo(func() error {
		f.Close()
		return l.fs.Remove(segmentName(l.dir, s.id))
	}, func(err error) {
		l.setState(s, missing)
		l.space.full = false
		if err != nil {
			l.opt.Log.Warn("cannot remove a segment", "segment", s.id, "err", err)
		}
	})
	return true
}
