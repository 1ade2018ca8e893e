package gateway

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"testing"

	"firn.io/firn/internal/block"
)

// TestNeighbouringTrimsMerge discards a device as the kernel does: in requests of 4 GiB less a
// block, 32 at a time.
func TestNeighbouringTrimsMerge(t *testing.T) {
	const step = 4<<30 - block.Size
	const size = 1 << 40
	w := newWorld(t, 1, size)
	data := make([]byte, 3*block.Size)
	data[0], data[len(data)-1] = 1, 1
	at := []int64{0, step - block.Size, 100*step + 512, size - int64(len(data))}
	left := len(at)
	for _, off := range at {
		w.v.WriteAsync(context.Background(), data, off, func(err error) {
			if left--; err != nil {
				t.Error(err)
			}
		})
	}
	w.until("the answer to the writes", func() bool { return left == 0 })
	var next int64
	requests, flight := 0, 0
	var send func()
	send = func() {
		for ; flight < 32 && next < size; requests++ {
			n := min(step, size-next)
			flight++
			w.v.ZeroAsync(context.Background(), next, n, func(err error) {
				if flight--; err != nil {
					t.Error(err)
				}
				send()
			})
			next += n
		}
	}
	send()
	w.until("the answer to the trims", func() bool { return flight == 0 && next == size })
	if marks := w.m.calls["mark"]; marks > requests/24 {
		t.Errorf("%d requests became %d marks", requests, marks)
	}
	if st := w.v.Stats(); st.Joins == 0 || st.Joined < 2*st.Joins || st.Joined > uint64(requests) {
		t.Errorf("of %d requests %d were joined into %d", requests, st.Joined, st.Joins)
	}
	for _, off := range at {
		p := make([]byte, len(data))
		if err := w.m.dev.ReadAt(t.Context(), p, off); err != nil || !allZero(p) {
			t.Errorf("bytes at %d are left, %v", off, err)
		}
	}
}

// TestMergedTrimsFailAlone shrinks the volume while trims wait. Only those beyond the new end may
// fail.
func TestMergedTrimsFailAlone(t *testing.T) {
	const size = 1 << 30
	w := newWorld(t, 2, size)
	w.m.hold = true
	errs := map[int64]error{}
	trim := func(off, n int64) {
		w.v.ZeroAsync(context.Background(), off, n, func(err error) { errs[off] = err })
	}
	trim(0, mergeBytes)
	w.until("the first trim", func() bool { return len(w.m.held) > 0 })
	trim(size/2-mergeBytes, mergeBytes)
	trim(size/2, mergeBytes)
	w.m.geom.SizeBytes = size / 2
	w.m.changed()
	w.m.releaseHeld()
	w.until("the answer to all trims", func() bool { return len(errs) == 3 })
	if errs[0] != nil || errs[size/2-mergeBytes] != nil {
		t.Errorf("trims within the volume: %v", errs)
	}
	if err := errs[size/2]; err == nil || block.KindOf(err) != block.OutOfRange {
		t.Errorf("a trim beyond the new end: %v", err)
	}
}

// TestTrimsEndWithTheVolume ends the attachment while trims are being gathered.
func TestTrimsEndWithTheVolume(t *testing.T) {
	w := newWorld(t, 4, 1<<30)
	answered := 0
	trim := func(off int64) {
		w.v.ZeroAsync(context.Background(), off, mergeBytes, func(error) { answered++ })
	}
	trim(0)
	trim(mergeBytes)
	w.until("the first trim", func() bool { return w.v.merger.collecting })
	trim(2 * mergeBytes)
	if answered != 1 || len(w.v.merger.queue) != 2 {
		t.Fatalf("%d answers, %d trims wait", answered, len(w.v.merger.queue))
	}
	w.v.Detach(func(error) {})
	if answered != 3 {
		t.Errorf("%d of 3 trims were answered when the volume had ended", answered)
	}
}

// TestMergedTrimFailsInParts shrinks the volume while trims that are already merged wait for a
// write.
func TestMergedTrimFailsInParts(t *testing.T) {
	const size = 1 << 30
	w := newWorld(t, 3, size)
	w.m.hold = true
	errs := map[int64]error{}
	done := func(at int64) func(error) { return func(err error) { errs[at] = err } }
	w.v.ZeroAsync(context.Background(), 0, mergeBytes, done(0))
	w.until("the first trim", func() bool { return len(w.m.held) == 1 })
	w.v.WriteAsync(context.Background(), make([]byte, block.Size), size/2-mergeBytes, done(1))
	w.until("the write", func() bool { return len(w.m.held) == 2 })
	w.v.ZeroAsync(context.Background(), size/2-mergeBytes, mergeBytes, done(2))
	w.v.ZeroAsync(context.Background(), size/2, mergeBytes, done(3))
	first := w.m.held[0]
	w.m.held = w.m.held[1:]
	first()
	w.until("the merged trims to wait", func() bool { return w.v.marks.waiting == 1 && len(w.v.merger.queue) == 0 })
	w.m.geom.SizeBytes = size / 2
	w.m.changed()
	w.m.releaseHeld()
	w.until("the answer to all", func() bool { return len(errs) == 4 })
	if errs[0] != nil || errs[1] != nil || errs[2] != nil {
		t.Errorf("what is within the volume: %v", errs)
	}
	if err := errs[3]; err == nil || block.KindOf(err) != block.OutOfRange {
		t.Errorf("a trim beyond the new end: %v", err)
	}
}

// TestTrimsOfAClientThatLeft: neighbouring trims wait for an earlier one, and have not claimed
// their blocks. Their client leaves, and the next client writes there. Its acknowledged data must
// stay (W4).
func TestTrimsOfAClientThatLeft(t *testing.T) {
	w := newWorld(t, 5, 1<<30)
	w.m.hold = true
	w.v.ZeroAsync(context.Background(), 0, mergeBytes, func(error) {})
	w.until("the first trim", func() bool { return len(w.m.held) == 1 })
	client, leave := context.WithCancel(context.Background())
	var errs []error
	for i := range int64(3) {
		w.v.ZeroAsync(client, (4+i)*mergeBytes, mergeBytes, func(err error) { errs = append(errs, err) })
	}
	w.until("the others to wait", func() bool { return len(w.v.merger.queue) == 3 })
	leave()
	w.m.hold = false
	data := bytes.Repeat([]byte{7}, block.Size)
	written := false
	w.v.WriteAsync(context.Background(), data, 5*mergeBytes, func(err error) { written = err == nil })
	w.until("the write", func() bool { return written })
	w.m.releaseHeld()
	w.until("the end of the trims", func() bool { return len(errs) == 3 })
	for _, err := range errs {
		if !errors.Is(err, block.Canceled) {
			t.Errorf("%v", err)
		}
	}
	got := make([]byte, block.Size)
	if err := w.m.dev.ReadAt(t.Context(), got, 5*mergeBytes); err != nil || !bytes.Equal(got, data) {
		t.Errorf("an acknowledged write is gone, %v", err)
	}
}

// TestNothingLandsAfterItsClientLeft: clients send random writes and large trims, and give up some
// of them. An operation that was given up may still take effect, but not after a change that began
// later.
func TestNothingLandsAfterItsClientLeft(t *testing.T) {
	const places = 12 // mergeBytes apart
	for seed := range uint64(50) {
		w := newWorld(t, seed, places*mergeBytes)
		rnd := rand.New(rand.NewPCG(seed, 2))
		type change struct {
			from, to   int64 // places
			value      byte
			begin, end int
			failed     bool
		}
		var all []*change
		clock, flying := 0, 0
		for i := range 150 {
			clock++
			flying++
			from := rnd.Int64N(places)
			c := &change{from: from, to: from + 1, begin: clock}
			end := func() {
				if clock++; c.end == 0 {
					c.end = clock
				}
			}
			done := func(err error) { end(); flying--; c.failed = err != nil }
			client, leave := context.WithCancel(t.Context())
			defer leave()
			if rnd.IntN(2) == 0 {
				c.to += rnd.Int64N(places - from)
				w.v.ZeroAsync(client, from*mergeBytes, (c.to-from)*mergeBytes, done)
			} else {
				c.value = byte(i + 1)
				w.v.WriteAsync(client, bytes.Repeat([]byte{c.value}, block.Size), from*mergeBytes, done)
			}
			all = append(all, c)
			for range rnd.IntN(20) {
				w.Step()
			}
			if rnd.IntN(3) == 0 {
				leave()
				end()
			}
			w.until("room for another change", func() bool { return flying < 12 })
		}
		w.until("the end", func() bool { return flying == 0 })
		for at := range int64(places) {
			got := make([]byte, 1)
			if err := w.m.dev.ReadAt(t.Context(), got, at*mergeBytes); err != nil {
				t.Fatal(err)
			}
			last, legal := 0, got[0] == 0
			for _, c := range all {
				if c.from <= at && at < c.to && !c.failed {
					last, legal = max(last, c.begin), false
				}
			}
			for _, c := range all {
				legal = legal || c.from <= at && at < c.to && !c.failed && c.value == got[0] && c.end > last
			}
			if !legal {
				t.Errorf("seed %d: place %d has %d", seed, at, got[0])
			}
		}
	}
}
