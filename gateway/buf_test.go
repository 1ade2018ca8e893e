package gateway

import (
	"context"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// handing is a Volume that is written to only by WriteBuf.
type handing struct{ *Volume }

func (h handing) WriteAt(ctx context.Context, p []byte, off int64, f block.Flags) error {
	return h.WriteBuf(ctx, payload.Copy(p), off, f)
}

func TestConformanceOfWriteBuf(t *testing.T) {
	blocktest.Run(t, func(t testing.TB, size int64) blocktest.Tested {
		_, _, v := system(t, size)
		return handing{v}
	})
}

// recording is a Backend that remembers the buffer of the last write.
type recording struct {
	instant
	last *payload.Buf
}

func (r *recording) Write(_ context.Context, _ block.Chunk, _ block.Index, p *payload.Buf, _ []uint32,
	done func(error)) {
	r.last = p
	r.loop.Post(func() { done(nil) })
}

// TestWholeBlocksAreNotCopied checks that the Backend gets the very buffer of a frontend, unless a
// write needs bytes around it or has to be split.
func TestWholeBlocksAreNotCopied(t *testing.T) {
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	t.Cleanup(l.Stop)
	r := &recording{instant: instant{memory: *newMemory(t, l, 8<<20), zero: payload.New(block.Size)}}
	var v *Volume
	l.Call(func() { v = NewVolume(l, r, nil, nil) })
	for _, c := range []struct {
		off  int64
		n    int
		kept bool
	}{
		{0, 4096, true}, {8192, 4096, true}, {1 << 20, 1 << 20, true}, {2<<20 - 65536, 65536, true},
		{512, 4096, false}, {0, 512, false}, {2<<20 - 4096, 8192, false},
	} {
		b := payload.New(c.n)
		if err := v.WriteBuf(t.Context(), b.Retain(), c.off, 0); err != nil {
			t.Fatal(err)
		}
		var last *payload.Buf
		l.Call(func() { last = r.last })
		if (last == b) != c.kept {
			t.Errorf("%d bytes at %d: kept: %v", c.n, c.off, last == b)
		}
		b.Release()
	}
}
