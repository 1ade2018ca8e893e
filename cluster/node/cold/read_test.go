package cold

import (
	"errors"
	"log/slog"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// idle is a node that writes nothing.
type idle struct{ Node }

func (idle) LogWrites() uint64 { return 0 }

func tierOf(l loop.Loop, s Store) *Tier {
	return New(idle{}, Config{Loop: l, Store: s, Log: slog.New(slog.DiscardHandler)})
}

// countingLoop counts timers.
type countingLoop struct {
	loop.Loop
	timers int
}

// After implements loop.Loop.
func (c *countingLoop) After(d time.Duration, f func()) loop.Timer {
	c.timers++
	return c.Loop.After(d, f)
}

// TestReadsWaitWithoutSpinning: the store is in trouble, and all calls that are allowed hang. A
// read that waits for its turn sets no timers meanwhile. Once another call is allowed, the read is
// tried again.
func TestReadsWaitWithoutSpinning(t *testing.T) {
	w := loop.NewWorld(1)
	l := &countingLoop{Loop: w.NewLoop(nil)}
	n := tierOf(l, struct{ Store }{})
	c := &n.coldReads
	c.trouble = errors.New("the store does not answer")
	for i := range maxColdFetches + maxColdTries {
		c.flights[frameOf{"hangs", uint32(i)}] = &coldFlight{since: l.Now()}
	}
	r := &coldRead{tier: n, since: l.Now(), Read: Read{Parts: []Part{{object: "o", frames: []block.ColdFrame{{}}}}}}
	r.next()
	w.RunFor(time.Second)
	if l.timers > 10 || len(c.ready) != 1 {
		t.Errorf("%d timers in a second, %d reads wait", l.timers, len(c.ready))
	}
	clear(c.flights)
	l.timers = 0
	if c.failed(errors.New("no answer in time")); l.timers != 1 {
		t.Errorf("%d timers after a failed call, while a read waits", l.timers)
	}
}
