package scsi

import (
	"context"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
)

// slowCache is a device whose prefetches end with their context.
type slowCache struct {
	*blocktest.Device
	requested chan [2]int64
}

func (d slowCache) Prefetch(ctx context.Context, off, n int64) error {
	d.requested <- [2]int64{off, n}
	<-ctx.Done()
	return block.Canceled
}

// TestPrefetch: length 0 means up to the end of the unit, and a range beyond the end is refused.
// With IMMED, the answer comes at once, and the prefetch goes on until it is done or the unit is
// closed.
func TestPrefetch(t *testing.T) {
	d := slowCache{blocktest.New(blocktest.Options{Bytes: testBytes, ID: block.VolumeID{1}}),
		make(chan [2]int64, 2*maxPrefetches)}
	u, err := NewUnit(t.Context(), Config{Device: d})
	if err != nil {
		t.Fatal(err)
	}
	n := nexus(u, "a")
	const immediate = 2
	for _, c := range []struct {
		name string
		cdb  []byte
		want [2]int64
	}{
		{"PRE-FETCH (10)", []byte{opPrefetch10, immediate, 0, 0, 0, 8, 0, 0, 16, 0}, [2]int64{8 * 512, 16 * 512}},
		{"PRE-FETCH (16) of length 0", []byte{opPrefetch16, immediate, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0},
			[2]int64{8 * 512, testBytes - 8*512}},
	} {
		expect(t, c.name, do(u, n, c.cdb, nil), Good, 0, 0)
		if got := <-d.requested; got != c.want {
			t.Errorf("%s: %v, want %v", c.name, got, c.want)
		}
	}
	expect(t, "beyond the end", do(u, n, []byte{opPrefetch10, immediate, 0xff, 0xff, 0xff, 0xff, 0, 0, 1, 0}, nil),
		CheckCondition, keyIllegal, ascLBAOutOfRange)
	for range 2 * maxPrefetches { // more than are done at once
		expect(t, "one of many", do(u, n, []byte{opPrefetch10, immediate, 0, 0, 0, 0, 0, 0, 1, 0}, nil), Good, 0, 0)
	}
	u.Close()
	if len(d.requested) != maxPrefetches-2 {
		t.Errorf("%d of them were begun", len(d.requested))
	}
}
