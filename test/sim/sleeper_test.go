//go:build e2e || system || long

package sim

import (
	"cmp"
	"errors"
	"fmt"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/test/stamp"
)

// A node sleeps while the others bring a volume back from the object store and delete its objects.
// When it wakes up, the gateway reaches only this node, and this node reaches no other. So the
// gateway asks it for blocks whose objects are gone, and nobody can tell it that. It must neither
// answer nor report the blocks as lost, and must soon stop asking the store for them.
func TestTierSleeper(t *testing.T) {
	for i, paused := range []bool{false, true} {
		t.Run(fmt.Sprintf("paused=%v", paused), func(t *testing.T) {
			// Whether the gateway gets to ask the sleeper depends on the seed, and on any change of timing.
			for seed, shown := 105+2*uint64(i), false; !shown; seed++ {
				if seed == 115 {
					t.Fatal(errNotShown)
				}
				script(t, small(seed), func(c *Cluster, l *load) error {
					err := c.sleeper(l, paused)
					if shown = err != errNotShown; !shown {
						return nil
					}
					return err
				})
			}
		})
	}
}

var errNotShown = errors.New("the node was not asked for a deleted object, so nothing is shown")

func (c *Cluster) sleeper(l *load, paused bool) error {
	c.runFor(time.Second)
	if err := c.becomeCold(l); err != nil {
		return err
	}
	old, _ := c.owner()
	old.crash(time.Second) // its next process has nothing in its cache
	if !c.runUntil(recoveryLimit, func() bool { return c.attached() != nil }) {
		return errors.New("the volume is not attached again")
	}
	a, s := c.attached(), c.leader()
	c.isolate(s, true)
	if paused {
		s.loop.Pause()
	}
	o := c.newRecall()
	for round := 0; o.answers < len(c.nodes)-1 || o.left > 0 || len(c.bucket.objects()) > 0; round++ {
		if round == 300 {
			return fmt.Errorf("%d nodes answer, %d chunks are left, %s; the store has %q", o.answers, o.left, o.refused,
				c.bucket.objects())
		}
		o.repeat()
		c.runFor(300 * time.Millisecond)
	}

	gateway := a.seat.name
	c.Net.Heal(gateway, nodeName(s.id))
	c.Net.Heal(nodeName(s.id), gateway)
	if !paused {
		c.runFor(3 * time.Second) // the gateway connects to it again
	}
	// The gateway asks followers only if a leader has answered in the last seconds (F4). So read
	// from a leader first, but of another group than below: there, the answer must not raise the
	// token.
	proved := false
	a.loop.Post(func() {
		l.w.read(a, "read from a leader", block.ChunkBytes/stamp.SectorBytes, 8, func(error) { proved = true })
	})
	if !c.runUntil(recoveryLimit, func() bool { return proved }) {
		return errors.New("no leader answers")
	}
	for _, other := range c.nodes {
		if other != s {
			c.Net.Isolate(gateway, nodeName(other.id))
		}
	}
	s.loop.Resume()
	const piece = 1 << 20 / stamp.SectorBytes
	pieces, answered := block.ChunkBytes/stamp.SectorBytes/piece, 0
	a.loop.Post(func() {
		for i := range pieces {
			l.w.read(a, "read of a deleted object", int64(i)*piece, piece, func(error) { answered++ })
		}
	})
	c.runFor(10 * time.Second)
	asked := c.bucket.missed
	c.logf("%d reads of objects that are gone, %d answers", asked, answered)
	switch {
	case asked == 0:
		return errNotShown
	case answered == pieces:
		return errors.New("all reads were answered without the data")
	}
	c.runFor(10 * time.Second)
	if n := c.bucket.missed - asked; n > asked {
		return fmt.Errorf("the node goes on asking for deleted objects: %d times, and %d times after 10 s", asked, n)
	}
	c.Net.HealAll()
	if !c.runUntil(recoveryLimit, func() bool { return answered == pieces }) {
		return fmt.Errorf("%d of %d reads are answered when the node has caught up", answered, pieces)
	}
	asked = c.bucket.missed
	if err := cmp.Or(c.verify(l.w), c.compare(&Report{})); err != nil {
		return err
	}
	if n := c.bucket.missed - asked; n > 0 {
		return fmt.Errorf("%d reads of deleted objects after the node has caught up", n)
	}
	return nil
}
