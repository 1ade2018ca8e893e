package sim

import (
	"cmp"
	"errors"
	"fmt"
	"testing"
	"time"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/test/stamp"
)

// someSectors is how many sectors the scripts below read and write: several blocks, but few enough
// to be cached.
const someSectors = 64

// write writes someSectors sectors, starting at from, and waits for the answer.
func (l *load) write(a *attachment, from int64) error { return l.writeSectors(a, from, someSectors) }

func (l *load) writeSectors(a *attachment, from, n int64) error {
	return l.await(a, func(done func(error)) {
		p := make([]byte, n*stamp.SectorBytes)
		_, answered := l.w.change(a, "write", from, n, p)
		a.volume.WriteAsync(l.c.ctx, p, from*stamp.SectorBytes, func(err error) { answered(err); done(err) })
	})
}

// warm reads the same sectors four times. It fails if none of these reads was answered from memory.
func (l *load) warm(a *attachment, from int64) error {
	before := a.cache.Memory.Stats()
	for range 4 {
		if err := l.await(a, func(done func(error)) { l.w.read(a, "read", from, someSectors, done) }); err != nil {
			return err
		}
	}
	if s := a.cache.Memory.Stats(); s.Lent == before.Lent {
		return errors.New("memory answered nothing")
	}
	return nil
}

// await starts an operation on the attachment's loop and runs the cluster until the operation has
// ended.
func (l *load) await(a *attachment, start func(done func(error))) (err error) {
	ended := false
	a.loop.Post(func() { start(func(e error) { err, ended = e, true }) })
	if !l.c.runUntil(recoveryLimit, func() bool { return ended || l.w.fault != nil }) {
		return errors.New("progress: an operation has no answer")
	}
	return cmp.Or(l.w.fault, err)
}

// A gateway is paused while another one takes the volume and writes. When it resumes, it must not
// answer from memory.
func TestMemoryOfASleepingOwner(t *testing.T) {
	for _, force := range []bool{false, true} {
		t.Run(fmt.Sprintf("force=%v", force), func(t *testing.T) {
			script(t, small(71), func(c *Cluster, l *load) error {
				old := c.attached()
				if err := cmp.Or(c.quiesce(l), l.write(old, 0), l.warm(old, 0)); err != nil {
					return err
				}
				old.loop.Pause()
				if force {
					if _, err := meta.ForceOwner(c.ctx, c.Meta.Client(), c.volume.ID, 0); err != nil {
						return err
					}
				}
				if err := cmp.Or(c.takeOver(), l.write(c.attached(), 0)); err != nil {
					return err
				}
				old.loop.Post(func() { l.w.read(old, "read after the sleep", 0, someSectors, func(error) {}) })
				old.loop.Resume()
				c.runFor(time.Second)
				return cmp.Or(c.quiesce(l), c.verify(l.w))
			})
		})
	}
}

// A gateway keeps its lease and does not learn that another one has taken the volume by force. It
// must not answer from memory once the other one may have written.
func TestMemoryOfAnOwnerThatIsNotTold(t *testing.T) {
	script(t, small(74), func(c *Cluster, l *load) error {
		old := c.attached()
		if err := cmp.Or(c.quiesce(l), l.write(old, 0), l.warm(old, 0)); err != nil {
			return err
		}
		old.meta.SetDeaf(true)
		if _, err := meta.ForceOwner(c.ctx, c.Meta.Client(), c.volume.ID, 0); err != nil {
			return err
		}
		busy := true
		var readOn func()
		readOn = func() {
			if busy && !old.over {
				l.w.read(old, "read of the old owner", 0, someSectors,
					func(error) { old.loop.After(10*time.Millisecond, readOn) })
			}
		}
		old.loop.Post(readOn)
		if err := cmp.Or(c.takeOver(), l.write(c.attached(), 0)); err != nil {
			return err
		}
		c.runFor(time.Second)
		busy = false
		old.meta.SetDeaf(false)
		return cmp.Or(c.quiesce(l), c.verify(l.w))
	})
}

// The part that a shrink cut off reads as zero after a grow, even if memory still held its old
// content.
func TestMemoryOfWhatWasCutOff(t *testing.T) {
	script(t, small(72), func(c *Cluster, l *load) error {
		a := c.attached()
		sectors := a.volume.Geometry().SizeBytes / stamp.SectorBytes
		last := sectors - someSectors
		if err := cmp.Or(c.quiesce(l), l.write(a, last), l.warm(a, last)); err != nil {
			return err
		}
		resize := func(to int64) error {
			return l.await(a, func(done func(error)) {
				answered := func(error) {}
				if to < sectors {
					_, answered = l.w.change(a, "shrink", to, sectors-to, nil)
				}
				a.att.StartSettings(c.ctx, cluster.Settings{SizeBytes: to * stamp.SectorBytes, Shrink: true},
					func(_ meta.VolumeMeta, err error) {
						answered(err)
						done(err)
					})
			})
		}
		return cmp.Or(resize(sectors/2), resize(sectors), l.warm(a, last), c.verify(l.w))
	})
}

// A gateway that attaches a volume again may use what it cached during the earlier attachment only
// if no other gateway had the volume in between (K3).
func TestMemoryOfAnEarlierAttachment(t *testing.T) {
	for _, other := range []bool{true, false} {
		t.Run(fmt.Sprintf("other=%v", other), func(t *testing.T) {
			script(t, small(73), func(c *Cluster, l *load) error {
				first := c.attached()
				if err := cmp.Or(c.quiesce(l), l.write(first, 0), l.warm(first, 0)); err != nil {
					return err
				}
				first.loop.Post(first.detach)
				if other {
					if err := cmp.Or(c.takeOver(), l.write(c.attached(), 0)); err != nil {
						return err
					}
					second := c.attached()
					second.loop.Post(second.detach)
					if err := c.takeOver(); err != nil {
						return err
					}
				} else if err := c.attachedAgain(first); err != nil {
					return err
				}
				again := c.attached()
				if again.cache.Memory != first.cache.Memory || again == first {
					return errors.New("the volume is not back where it was")
				}
				if hit, err := l.cached(again, 0); err != nil || hit == other {
					return cmp.Or(err, fmt.Errorf("the first read was answered by the cache: %v", hit))
				}
				return cmp.Or(l.warm(again, 0), c.verify(l.w))
			})
		})
	}
}

// attachedAgain waits for a new attachment of the volume.
func (c *Cluster) attachedAgain(old *attachment) error {
	if !c.runUntil(recoveryLimit, func() bool { a := c.attached(); return a != nil && a != old }) {
		return errors.New("progress: the volume is not attached again")
	}
	return nil
}

// cached reads someSectors sectors and reports whether the cache answered without the cluster.
func (l *load) cached(a *attachment, from int64) (bool, error) {
	before := a.cache.Memory.Stats()
	err := l.await(a, func(done func(error)) { l.w.read(a, "read", from, someSectors, done) })
	return a.cache.Memory.Stats().Missed == before.Missed, err
}

// leaveToSSD brings the cache into a state where the SSD holds the first sectors and memory does
// not. Chance decides what memory evicts and admits, so this may take several attempts.
func (l *load) leaveToSSD(a *attachment) error {
	for range 50 {
		if err := cmp.Or(l.warm(a, 0), l.cool(a)); err != nil {
			return err
		}
		before := a.cache.Memory.Stats().SSD
		if hit, err := l.cached(a, 0); err != nil {
			return err
		} else if !hit || a.cache.Memory.Stats().SSD == before {
			continue
		}
		if err := l.cool(a); err != nil {
			return err
		}
		if m, ok := a.volume.ReadMemory(0, 1); ok {
			m.Release()
			continue
		}
		return nil
	}
	return errors.New("the SSD answered nothing")
}

// cool reads the rest of the volume piece by piece, each piece three times. That usually evicts the
// first sectors from memory.
func (l *load) cool(a *attachment) error {
	const piece = 24 * someSectors
	for from := int64(someSectors); from+piece <= a.volume.Geometry().SizeBytes/stamp.SectorBytes; from += piece {
		for i := range int64(3 * piece / someSectors) {
			at := from + i*someSectors%piece
			if err := l.await(a, func(done func(error)) { l.w.read(a, "read", at, someSectors, done) }); err != nil {
				return err
			}
		}
	}
	return nil
}

// A gateway is paused while another one takes the volume and writes. When it resumes, it must not
// answer from its SSD.
func TestSSDOfASleepingOwner(t *testing.T) {
	script(t, small(75), func(c *Cluster, l *load) error {
		old := c.attached()
		if err := cmp.Or(c.quiesce(l), l.write(old, 0), l.leaveToSSD(old)); err != nil {
			return err
		}
		old.loop.Pause()
		if err := cmp.Or(c.takeOver(), l.write(c.attached(), 0)); err != nil {
			return err
		}
		old.loop.Post(func() { l.w.read(old, "read after the sleep", 0, someSectors, func(error) {}) })
		old.loop.Resume()
		c.runFor(time.Second)
		return cmp.Or(c.quiesce(l), c.verify(l.w))
	})
}

// After an orderly restart, a gateway's SSD cache is warm unless another gateway had the volume in
// between. After a kill, the cache is empty.
func TestSSDAfterARestart(t *testing.T) {
	for _, x := range []struct {
		name string
		end  func(c *Cluster, l *load, s *seat) error
		warm bool
	}{
		{"in order", func(c *Cluster, l *load, s *seat) error { s.restart(); return nil }, true},
		{"killed", func(c *Cluster, l *load, s *seat) error { s.crash(time.Second); return nil }, false},
		{"another one in between", func(c *Cluster, l *load, s *seat) error {
			s.restart()
			if err := cmp.Or(c.takeOver(), l.write(c.attached(), 0)); err != nil {
				return err
			}
			second := c.attached()
			second.loop.Post(second.detach)
			return c.takeOver()
		}, false},
	} {
		t.Run(x.name, func(t *testing.T) {
			script(t, small(76), func(c *Cluster, l *load) error {
				first := c.attached()
				if err := cmp.Or(c.quiesce(l), l.write(first, 0), l.warm(first, 0), x.end(c, l, first.seat),
					c.attachedAgain(first)); err != nil {
					return err
				}
				again := c.attached()
				if again.seat != first.seat || again.process == first.process {
					return errors.New("the volume is not back where it was")
				}
				if hit, err := l.cached(again, 0); err != nil || hit != x.warm {
					return cmp.Or(err, fmt.Errorf("the first read was answered by the cache: %v", hit))
				}
				return c.verify(l.w)
			})
		})
	}
}
