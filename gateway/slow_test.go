package gateway

import (
	"context"
	"sync"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// away is a backend whose reads of the second chunk get no answer until the test releases them.
type away struct {
	*memory
	waiting []func() // used on the loop
	back    bool
}

func (a *away) Read(ctx context.Context, c block.Chunk, at block.Index, count int, done func([]payload.Piece, error)) {
	read := func() { a.memory.Read(ctx, c, at, count, done) }
	if c == 1 && !a.back {
		a.waiting = append(a.waiting, read)
		return
	}
	read()
}

// TestSlowReadsHoldUpNoOthers fills a volume's budget with reads that get no answer yet.
func TestSlowReadsHoldUpNoOthers(t *testing.T) {
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	defer l.Stop()
	const reads = 4
	b := &away{memory: newMemory(t, l, 2*block.ChunkBytes)}
	var v *Volume
	l.Call(func() {
		v = NewVolume(l, b, nil, nil)
		v.setBudget(reads * block.Size)
		v.slowAfter = time.Millisecond
	})
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	read := func(off int64) {
		if err := v.ReadAt(ctx, make([]byte, block.Size), off); err != nil {
			t.Errorf("read at %d: %v", off, err)
		}
	}
	var slow sync.WaitGroup
	for i := range int64(reads) {
		slow.Go(func() { read(block.ChunkBytes + i*block.Size) })
	}
	for n := 0; n < reads; { // until all of them have begun
		l.Call(func() { n = len(b.waiting) })
	}
	for range 2 * reads {
		read(0)
	}
	l.Call(func() {
		b.back = true
		for _, read := range b.waiting {
			read()
		}
	})
	slow.Wait()
	if !v.budget.TryAcquire(reads*block.Size) || !v.slow.TryAcquire(slowShare*reads*block.Size) {
		t.Error("a budget was not given back")
	}
}
