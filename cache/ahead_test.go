package cache

import (
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// cluster is a Source in virtual time. Each block contains the number of writes to it. Changes and
// reads take effect at some moment between call and answer.
type cluster struct {
	t     testing.TB
	loop  *loop.Sim
	rand  *rand.Rand
	size  int64
	until clock.Instant

	blocks    []uint64 // 0 means a hole
	requested []int    // number of blocks in each request
	fastest   time.Duration
	broken    func(from, to uint64) error
}

func (c *cluster) Geometry() block.Geometry       { return block.Geometry{SizeBytes: c.size} }
func (c *cluster) ValidUntil() clock.Instant      { return c.until }
func (c *cluster) AttachEpoch() block.AttachEpoch { return block.AttachEpoch{} }
func (c *cluster) Replaced() block.AttachEpoch    { return block.AttachEpoch{} }

// later runs do after a delay, and answer after another one.
func (c *cluster) later(do, answer func()) {
	delay := func() time.Duration { return c.fastest + time.Duration(c.rand.IntN(int(5*time.Millisecond))) }
	c.loop.After(delay(), func() { do(); c.loop.After(delay(), answer) })
}

func (c *cluster) Read(ctx context.Context, ch block.Chunk, at block.Index, count int,
	done func([]payload.Piece, error)) {
	from := blockAt(ch, at)
	to := from + uint64(count)
	if count > maxFetch || from/maxFetch != (to-1)/maxFetch || to > uint64(len(c.blocks)) {
		c.t.Errorf("a request for the blocks %d to %d", from, to)
	}
	c.requested = append(c.requested, count)
	var got []payload.Piece
	var err error
	c.later(func() {
		if c.broken != nil {
			err = c.broken(from, to)
		}
		for b := from; b < to && err == nil; { // pieces differ in length, and some share a buffer
			n := min(to-b, 1+c.rand.Uint64N(40))
			if c.blocks[b] == 0 {
				got = append(got, payload.Piece{Bytes: block.Size})
				b++
				continue
			}
			skip := c.rand.IntN(2)
			buf := payload.New((skip + int(n)) * block.Size)
			clear(buf.Bytes())
			for i := range n {
				binary.LittleEndian.PutUint64(buf.Bytes()[(skip+int(i))*block.Size:], c.blocks[b+i])
			}
			got = append(got, payload.Piece{Bytes: int(n) * block.Size, Off: skip * block.Size, Buf: buf})
			b += n
		}
	}, func() {
		if err == nil && ctx.Err() != nil {
			for _, p := range got {
				if p.Buf != nil {
					p.Buf.Release()
				}
			}
			got, err = nil, block.Canceled
		}
		done(got, err)
	})
}

// reader is a client of a volume with readahead.
type reader struct {
	*cluster
	t       testing.TB
	world   *loop.World
	ahead   *Ahead
	v       *readahead // reads go straight here, so that memory answers none of them
	flights flights
}

func newReader(t testing.TB, seed uint64, blocks int) *reader {
	w := loop.NewWorld(seed)
	l := w.NewLoop(nil)
	c := &cluster{t: t, loop: l, rand: rand.New(rand.NewPCG(seed, 9)), size: int64(blocks) * block.Size, until: 1 << 62,
		blocks: make([]uint64, blocks)}
	m, err := NewMemory(1 << 20)
	if err != nil {
		t.Fatal(err)
	}
	a := NewAhead(32 << 20)
	v, f := attach(&Cache{Memory: m, Ahead: a}, l, c)
	return &reader{c, t, w, a, &v.readahead, f}
}

// versions returns the version of each block in an answer.
func versions(got []payload.Piece) (out []uint64) {
	for _, p := range got {
		for i := 0; i < p.Bytes; i += block.Size {
			if p.Buf == nil {
				out = append(out, 0)
				continue
			}
			out = append(out, binary.LittleEndian.Uint64(p.Data()[i:]))
		}
		if p.Buf != nil {
			p.Buf.Release()
		}
	}
	return out
}

func (r *reader) read(from uint64, count int, done func([]uint64, error)) {
	r.v.read(r.t.Context(), from, count, &r.ahead.clients, func(got []payload.Piece, err error) {
		v := versions(got)
		if err == nil && len(v) != count {
			r.t.Fatalf("read of %d blocks at %d: %d came", count, from, len(v))
		}
		done(v, err)
	})
}

// now calls read on the loop, and returns its answer.
func (r *reader) now(from uint64, count int) (got []uint64) {
	r.t.Helper()
	answered := false
	r.loop.Post(func() {
		r.read(from, count, func(v []uint64, err error) {
			if got, answered = v, true; err != nil {
				r.t.Errorf("read of %d blocks at %d: %v", count, from, err)
			}
		})
	})
	for i := 0; !answered; i++ {
		if i == 10000 {
			r.t.Fatalf("read of %d blocks at %d has no answer", count, from)
		}
		r.world.RunFor(time.Millisecond)
	}
	return got
}

// change gives the blocks [from, to) a version.
func (r *reader) change(from, to, version uint64, done func(error)) {
	end := r.flights.begin(r.v.of, from, to)
	r.later(func() {
		for b := from; b < to; b++ {
			r.blocks[b] = version
		}
	}, func() { end(); done(nil) })
}

func (r *reader) write(b, version uint64, done func(error)) { r.change(b, b+1, version, done) }

// ended checks that no memory is held once all readers are gone.
func (r *reader) ended() {
	r.t.Helper()
	r.world.RunFor(2 * idleTicks * aheadTick)
	if r.ahead.freeBlocks != 32<<20/block.Size || len(r.v.streams) != 0 || len(r.v.flying) != 0 || r.v.ticking {
		r.t.Errorf("%d blocks of room, %d streams and %d requests are left", r.ahead.freeBlocks, len(r.v.streams),
			len(r.v.flying))
	}
}

// TestReadaheadIsCurrent mixes writes, trims, changes of size, and sequential and random reads. No
// read may return a block that is older than what was acknowledged, or read, before the read began.
// After the lease has ended, reads must also see the writes of another owner.
func TestReadaheadIsCurrent(t *testing.T) {
	used := uint64(0)
	for seed := range uint64(60) {
		const blocks = 4 * maxFetch
		r := newReader(t, seed, blocks)
		var least, most [blocks]uint64 // the lowest and highest versions that a read may see now
		busy := make([]bool, blocks)
		next, at := uint64(1), uint64(0)
		change := func(from, to, version uint64, start func(done func(error))) {
			for b := from; b < to; b++ {
				if busy[b] {
					return // the gateway never has two changes of one block in flight
				}
			}
			for b := from; b < to; b++ {
				busy[b], most[b] = true, next
			}
			v := next
			next++
			start(func(error) {
				for b := from; b < to; b++ {
					busy[b], least[b] = false, v
				}
			})
		}
		// A zeroed block does not show its version. It may come from any of the block's zeroings.
		// The checks below assume the newest one.
		zeroed := map[uint64]bool{}
		check := func(from uint64, count int) {
			low := append([]uint64(nil), least[from:from+uint64(count)]...)
			r.read(from, count, func(got []uint64, err error) {
				if err != nil {
					t.Errorf("seed %d: %v", seed, err)
				}
				for i, v := range got {
					b := from + uint64(i)
					if v == 0 && (low[i] == 0 || zeroed[b]) {
						continue
					}
					if v < low[i] || v > most[b] {
						t.Errorf("seed %d: block %d is %d; it was at least %d before the read, and %d at most now",
							seed, b, v, low[i], most[b])
					}
					least[b] = max(least[b], v)
				}
			})
		}
		var step func()
		steps := 0
		step = func() {
			if steps++; steps == 3000 || t.Failed() {
				return
			}
			n := r.rand.IntN(32) + 1
			switch k := r.rand.IntN(100); {
			case k < 75:
				if at+uint64(n) > blocks || r.rand.IntN(60) == 0 {
					at = r.rand.Uint64N(blocks / 2)
				}
				n = min(n, int(maxFetch-at%maxFetch))
				check(at, n)
				at += uint64(n)
			case k < 85:
				from := r.rand.Uint64N(blocks - 32)
				check(from, min(n, int(maxFetch-from%maxFetch)))
			case k < 98: // many changes are near the reader
				b := (at + r.rand.Uint64N(64)) % blocks
				change(b, b+1, next, func(done func(error)) { r.write(b, next-1, done) })
			case k < 99:
				b := r.rand.Uint64N(blocks - 32)
				if b/block.BlocksPerChunk == (b+31)/block.BlocksPerChunk {
					change(b, b+32, next, func(done func(error)) {
						for i := range uint64(32) {
							zeroed[b+i] = true
						}
						r.change(b, b+32, 0, done)
					})
				}
			default:
				r.v.of.Resize(r.size - block.Size)
				r.v.of.Resize(r.size)
			}
			r.loop.After(time.Duration(r.rand.IntN(int(2*time.Millisecond))), step)
		}
		r.loop.Post(step)
		r.world.RunFor(10 * time.Second)
		used += r.ahead.Stats().UsedBytes

		// Another gateway takes the volume, and writes to every block once the lease is over.
		r.loop.Post(func() {
			r.until = r.loop.Now().Add(20 * time.Millisecond)
			for b := range uint64(20) {
				r.read(8*b, 8, func([]uint64, error) {})
			}
		})
		r.world.RunFor(21 * time.Millisecond)
		for b := range r.blocks {
			r.blocks[b] = 1 << 40
		}
		for b := range uint64(40) {
			for _, v := range r.now(8*b, 8) {
				if v != 1<<40 {
					t.Fatalf("seed %d: block %d is from before the other owner", seed, 8*b)
				}
			}
		}
		r.ended()
	}
	if used < 60<<20 {
		t.Errorf("readahead was used for %d bytes only", used)
	}
}

// TestChangesDropFetchesInFlight checks that a change drops blocks that are being fetched, before
// it is sent.
func TestChangesDropFetchesInFlight(t *testing.T) {
	for seed := range uint64(20) {
		r := newReader(t, seed, 8*maxFetch)
		r.now(0, 8)
		written := false
		r.loop.Post(func() {
			r.read(8, 8, func([]uint64, error) {}) // these two reads start a stream
			if len(r.v.flying) != 1 {
				t.Fatalf("%d requests are in flight", len(r.v.flying))
			}
			r.write(20, 5, func(error) { written = true })
		})
		r.world.RunFor(50 * time.Millisecond)
		if got := r.now(16, 8); !written || got[4] != 5 {
			t.Errorf("seed %d: block 20 is %d after version 5 was answered", seed, got[4])
		}
		r.ended()
	}
}

// TestWindows checks that a sequential reader causes few, large requests, even across chunk
// borders, and soon need not wait for them. Random reads must cause no readahead, and reads that
// only look sequential must cause little.
func TestWindows(t *testing.T) {
	for _, c := range []struct {
		name                  string
		count                 int                // blocks per read
		at                    func(i int) uint64 // the first block of read i
		reads, requests, most int                // most: the limit of blocks fetched per hundred blocks read
	}{
		{"4 KiB", 1, func(i int) uint64 { return uint64(i) }, 8 * maxFetch, 30, 200},
		{"100 KiB", 25, func(i int) uint64 { return uint64(i) * 25 }, 400, 200, 125},
		{"128 KiB", 32, func(i int) uint64 { return uint64(i) * 32 }, 400, 75, 120},
		{"1 MiB", 256, func(i int) uint64 { return uint64(i) * 256 }, 60, 70, 120},
		{"128 KiB in disorder", 32, func(i int) uint64 { return uint64(i^3) * 32 }, 400, 90, 120},
		{"at random", 1, func(i int) uint64 { return uint64(i) * 7919 % (60 * maxFetch) }, 500, 500, 100},
		{"pairs", 1, func(i int) uint64 { return uint64(i/2)*7919%(59*maxFetch) + uint64(i%2) }, 2000, 2100, 200},
		{"two in order, then one in eight", 1, func(i int) uint64 { return uint64(max(i, 8*(i-1))) }, 1000, 1100, 150},
	} {
		t.Run(c.name, func(t *testing.T) {
			r := newReader(t, 1, 64*maxFetch)
			r.fastest = 10 * time.Millisecond
			for i := range c.reads {
				if from := c.at(i); from/maxFetch == (from+uint64(c.count)-1)/maxFetch {
					r.now(from, c.count)
				}
			}
			blocks := 0
			for _, n := range r.requested {
				blocks += n
			}
			s := r.ahead.Stats()
			text := fmt.Sprintf("%d reads of %d blocks: %d requests for %d blocks, %+v", c.reads, c.count,
				len(r.requested),
				blocks, s)
			if len(r.requested) > c.requests || blocks > c.reads*c.count*c.most/100+4*maxFetch {
				t.Error(text)
			}
			t.Log(text)
			r.ended()
		})
	}
}

// TestReadsThatWaitForFetches checks that a read that waits for a fetch ends if its caller gives
// up, and that the cluster answers a read whose fetch failed.
func TestReadsThatWaitForFetches(t *testing.T) {
	r := newReader(t, 1, 8*maxFetch)
	r.now(0, 8)
	r.fastest = time.Hour // the object store is unavailable
	ctx, cancel := context.WithCancel(t.Context())
	var gaveUp error
	r.loop.Post(func() {
		r.read(8, 8, func([]uint64, error) {})
		r.v.read(ctx, 16, 8, &r.ahead.clients, func(_ []payload.Piece, err error) { gaveUp = err })
	})
	r.world.RunFor(time.Second)
	cancel()
	r.world.RunFor(2 * aheadTick)
	if block.KindOf(gaveUp) != block.Canceled {
		t.Errorf("the caller who gave up: %v", gaveUp)
	}
	r.world.RunFor(3 * time.Hour)

	r.fastest = 0
	r.broken = func(from, to uint64) error {
		if to-from > 8 {
			return block.Errorf(block.Corrupt, "one of many blocks is damaged")
		}
		return nil
	}
	for b := range uint64(30) {
		r.now(8*b, 8)
	}
	r.ended()
}

// TestReaderThatStartsAgain checks that data fetched for an earlier reader do not hinder a new one.
func TestReaderThatStartsAgain(t *testing.T) {
	r := newReader(t, 1, 64*maxFetch)
	const reads = 125
	for range 10 {
		before := r.ahead.Stats().Reads
		for i := range uint64(reads) {
			r.now(32*i, 32)
		}
		if n := r.ahead.Stats().Reads - before; n < reads-2 {
			t.Errorf("readahead answered %d of %d reads", n, reads)
		}
	}
	r.ended()
}

// TestReadaheadIsBounded checks that the memory of an Ahead is bounded, whatever clients read.
func TestReadaheadIsBounded(t *testing.T) {
	r := newReader(t, 1, 64*maxFetch)
	least := r.ahead.freeBlocks
	for i := range 2000 {
		r.now(uint64(i%8)*8*maxFetch+uint64(i/8)*8, 8)
		least = min(least, r.ahead.freeBlocks)
		if len(r.v.streams) > maxStreams {
			t.Fatalf("%d streams", len(r.v.streams))
		}
	}
	if least < 0 {
		t.Errorf("%d blocks too many were held", -least)
	}
	r.ended()
}
