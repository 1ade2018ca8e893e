package sim

import (
	"cmp"
	"errors"
	"fmt"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/test/stamp"
	"firn.io/firn/tier"
)

// No data is lost if a leader crashes after any step of an upload or a deletion.
func TestTierCrashes(t *testing.T) {
	for i, step := range []string{"put", "commit", "delete"} {
		t.Run(step, func(t *testing.T) {
			script(t, small(91+uint64(i)), func(c *Cluster, l *load) error {
				left := 3
				crash := func(s *storage) {
					if left > 0 && s != nil && s.running() {
						left--
						s.crash()
					}
				}
				// The crash comes before the node receives the store's answer.
				c.bucket.did = func(what, object string) {
					if what == step && left > 0 {
						s := c.leaderOf(object)
						c.World.At(c.World.Now(), func() { crash(s) })
					}
				}
				for range 20 {
					c.resume(l)
					c.runFor(500 * time.Millisecond)
					if err := c.quiesce(l); err != nil {
						return err
					}
					// Without further writes, the volume becomes cold and its older objects are
					// deleted.
					c.runUntil(6*time.Second, func() bool {
						for _, s := range c.nodes {
							if step == "commit" && s.running() && s.node.Status().Counters.Uploaded > 0 {
								crash(s) // before a checkpoint contains the upload
							}
						}
						return false
					})
					if left == 0 {
						break
					}
				}
				if left > 0 {
					return fmt.Errorf("%d crashes did not happen", left)
				}
				c.bucket.did = nil
				// Listing the store finds the objects that the crashes left behind.
				orphans, err := c.orphans()
				for range 60 {
					if err != nil || len(orphans) == 0 {
						break
					}
					c.runFor(time.Second)
					orphans, err = c.orphans()
				}
				if len(orphans) > 0 {
					return fmt.Errorf("orphans stay in the store: %v", orphans)
				}
				return cmp.Or(err, c.verify(l.w), c.compare(&Report{}))
			})
		})
	}
}

// becomeCold ends the load, and waits until no disk has any of the volume.
func (c *Cluster) becomeCold(l *load) error {
	cold := func() bool {
		readable, _, err := c.live()
		return err == nil && readable == 0 && len(c.bucket.objects()) > 0
	}
	if err := c.quiesce(l); err != nil {
		return err
	}
	if !c.runUntil(time.Minute, cold) {
		return errors.New("the volume does not become cold")
	}
	return nil
}

// A node loses its disks while the volume is cold. Its new replicas refer to the same objects.
func TestTierNewReplica(t *testing.T) {
	script(t, small(94), func(c *Cluster, l *load) error {
		c.runFor(time.Second)
		if err := c.becomeCold(l); err != nil {
			return err
		}
		c.leader().replace()
		return cmp.Or(c.repaired(), c.verify(l.w), c.compare(&Report{}))
	})
}

// A volume is moved back to the disks while leaders crash and clients write. Afterwards the store
// holds no data of the volume and can be removed.
func TestTierRecall(t *testing.T) {
	script(t, small(96), func(c *Cluster, l *load) error {
		c.runFor(time.Second)
		if err := c.becomeCold(l); err != nil {
			return err
		}
		o, crashes := c.newRecall(), 0
		// An order lasts for some seconds, during which nothing becomes cold again.
		back := func() bool {
			return o.answers == len(c.nodes) && o.refused == "" && o.left == 0 && len(c.bucket.objects()) == 0
		}
		for round := 0; !back(); round++ {
			switch {
			case round == 300:
				return fmt.Errorf("%d chunks are left, %d nodes answer, %s; the store has %q", o.left, o.answers,
					o.refused, c.bucket.objects())
			case crashes == 1 && round < 20:
				c.resume(l)
			default:
				l.stopped = true
			}
			for _, s := range c.nodes {
				if crashes < 3 && s.running() && s.node.Status().Counters.Recalled > 0 {
					crashes++
					s.crash() // before a checkpoint contains the recalled blocks
				}
			}
			o.repeat()
			c.runFor(300 * time.Millisecond)
		}
		if crashes == 0 {
			return errors.New("nothing came back")
		}
		c.bucket.memory.SetFaults(tier.Faults{Away: true})
		if err := cmp.Or(c.quiesce(l), c.verify(l.w)); err != nil {
			return err
		}
		c.bucket.memory.SetFaults(tier.Faults{})
		return c.compare(&Report{})
	})
}

// While the store is unavailable, cold reads wait and the rest of the volume works. The reads are
// answered when the store is back.
func TestTierAway(t *testing.T) {
	script(t, small(195), func(c *Cluster, l *load) error {
		c.runFor(time.Second) // without data, no read would need the store
		if err := c.becomeCold(l); err != nil {
			return err
		}
		c.bucket.memory.SetFaults(tier.Faults{Away: true})
		a := c.attached()
		const sectors = 4096
		from := int64(0)
		for ; ; from += sectors { // past what the gateway has in memory
			m, ok := a.volume.ReadMemory(from*stamp.SectorBytes, sectors*stamp.SectorBytes)
			if !ok {
				break
			}
			m.Release()
		}
		answered := 0
		a.loop.Post(func() { l.w.read(a, "cold read", from, sectors, func(error) { answered++ }) })
		if err := l.write(a, 64); err != nil {
			return err
		}
		c.runFor(10 * time.Second)
		if answered != 0 {
			return errors.New("a cold read was answered without the store")
		}
		asked := c.asked()
		c.runFor(10 * time.Second)
		if n := c.asked() - asked; n > 40 {
			return fmt.Errorf("one read was asked for %d times in 10 s", n)
		}
		c.bucket.memory.SetFaults(tier.Faults{})
		if !c.runUntil(30*time.Second, func() bool { return answered == 1 }) {
			return errors.New("the read is not answered when the store is back")
		}
		return cmp.Or(c.quiesce(l), c.verify(l.w), c.compare(&Report{}))
	})
}

// asked returns how many reads the gateways have sent to nodes.
func (c *Cluster) asked() (n uint64) {
	for _, s := range c.seats {
		if s.process != nil {
			n += s.process.client.Counters().Queries
		}
	}
	return n
}

func takeWhatDisksDoNotHold(t *testing.T, seed uint64) {
	o := small(seed)
	o.VolumeBytes, o.DiskBytes, o.ColdAfter = 2*smallDisk, smallDisk, time.Hour
	script(t, o, func(c *Cluster, l *load) error {
		if err := c.quiesce(l); err != nil {
			return err
		}
		const step = 1 << 20 / stamp.SectorBytes
		a := c.attached()
		for from := int64(0); from < o.VolumeBytes/stamp.SectorBytes; from += step {
			if err := l.writeSectors(a, from, step); err != nil {
				return fmt.Errorf("after %d MiB: %w", from/step, err)
			}
		}
		hot, _, err := c.live()
		c.logf("%d MiB of %d are on the disks", hot>>20, o.VolumeBytes>>20)
		return cmp.Or(err, c.verify(l.w), c.compare(&Report{}))
	})
}

// A reader of whole chunks causes one request to the store for each, although it asks for 1 MiB at a
// time.
func TestColdChunksAreFetchedWhole(t *testing.T) {
	const chunks, sectors = 2, block.ChunkBytes / stamp.SectorBytes
	script(t, small(197), func(c *Cluster, l *load) error {
		a := c.attached()
		if err := cmp.Or(c.quiesce(l), l.writeSectors(a, 0, chunks*sectors), c.becomeCold(l)); err != nil {
			return err
		}
		fetched := func() (n uint64) {
			for _, s := range c.nodes {
				n += s.node.Status().Counters.Fetched
			}
			return n
		}
		before := fetched()
		for chunk := range int64(chunks) {
			err := l.await(a, func(done func(error)) { l.w.read(a, "cold read", chunk*sectors, sectors, done) })
			if err != nil {
				return err
			}
		}
		if n := fetched() - before; n != chunks {
			return fmt.Errorf("%d requests to the store for %d chunks", n, chunks)
		}
		return nil
	})
}
