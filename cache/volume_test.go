package cache

import (
	"bytes"
	"context"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// flights stands in for a gateway's volume: it knows the changes in flight.
type flights map[*[2]uint64]bool

func (f flights) changing(from, to uint64) bool {
	for c := range f {
		if c[0] < to && from < c[1] {
			return true
		}
	}
	return false
}

// begin begins a change of the blocks [from, to). It returns the function that ends it.
func (f flights) begin(v *Volume, from, to uint64) (end func()) {
	c := &[2]uint64{from, to}
	f[c] = true
	v.Drop(from, to)
	return func() { delete(f, c) }
}

// attach begins the cache of an attachment, with no changes in flight.
func attach(c *Cache, l *loop.Sim, s Source) (*Volume, flights) {
	v, f := c.For(l, l, s), flights{}
	v.Begin(f.changing)
	return v, f
}

// withoutAhead returns a Cache that has no room for readahead.
func withoutAhead(m *Memory) *Cache { return &Cache{Memory: m, Ahead: NewAhead(0)} }

// scripted is a View that answers when the test tells it to.
type scripted struct {
	View        // nil: no other method is called
	size        int64
	until       clock.Instant
	attachEpoch block.AttachEpoch
	ended       func(error)
	reads       []func(fill byte)
}

func (s *scripted) Geometry() block.Geometry          { return block.Geometry{SizeBytes: s.size} }
func (s *scripted) ValidUntil() clock.Instant         { return s.until }
func (s *scripted) Watch(_ func(), ended func(error)) { s.ended = ended }
func (s *scripted) Close(done func(error))            {}

// AttachEpoch returns the current tenure. The previous attachment had the next lower nonce, and had seen
// fewer writes.
func (s *scripted) AttachEpoch() block.AttachEpoch { return s.attachEpoch }
func (s *scripted) Replaced() block.AttachEpoch {
	t := s.attachEpoch
	t.Nonce, t.Seen = t.Nonce-1, t.Seen-1
	return t
}

// Read waits for the test to provide the content of all blocks.
func (s *scripted) Read(_ context.Context, _ block.Chunk, _ block.Index, count int, done func([]payload.Piece, error)) {
	s.reads = append(s.reads, func(fill byte) {
		if fill == 0 {
			done([]payload.Piece{{Bytes: count * block.Size}}, nil)
			return
		}
		done([]payload.Piece{{Bytes: count * block.Size,
			Buf: payload.Copy(bytes.Repeat([]byte{fill}, count*block.Size))}}, nil)
	})
}

// stage is a Volume on top of a scripted Source, in virtual time.
type stage struct {
	*scripted
	t       testing.TB
	world   *loop.World
	loop    *loop.Sim
	v       *Volume
	flights flights
	changes []func() // these end the changes in flight, oldest first
}

const volumeBytes = 64 << 30

func newStage(t testing.TB) *stage {
	m, err := NewMemory(4 << 20)
	if err != nil {
		t.Fatal(err)
	}
	s := &stage{scripted: &scripted{size: volumeBytes, until: 1 << 62,
		attachEpoch: block.AttachEpoch{Epoch: 1, Nonce: 7, Seen: 10}}, t: t, world: loop.NewWorld(1)}
	s.loop = s.world.NewLoop(nil)
	s.v, s.flights = attach(withoutAhead(m), s.loop, s.scripted)
	return s
}

// call reads blocks. Unless memory has them, the test answers with the first function in s.reads.
func (s *stage) call(b uint64, count int) {
	s.v.Read(s.t.Context(), block.Chunk(b/block.BlocksPerChunk), block.Index(b%block.BlocksPerChunk), count,
		func(got []payload.Piece, _ error) {
			for _, g := range got {
				if g.Buf != nil {
					g.Buf.Release()
				}
			}
		})
}

func (s *stage) respond(fill byte) {
	read := s.reads[0]
	s.reads = s.reads[1:]
	read(fill)
}

// keep makes memory hold blocks.
func (s *stage) keep(b uint64, count int, fill byte) {
	s.call(b, count)
	s.respond(fill)
	s.holds(b, count, fill)
}

func (s *stage) change(from, to uint64) {
	s.changes = append(s.changes, s.flights.begin(s.v, from, to))
}

func (s *stage) write(b uint64) { s.change(b, b+1) }

func (s *stage) resize(size int64) {
	s.size = size
	s.v.Resize(size)
}

func (s *stage) end() {
	done := s.changes[0]
	s.changes = s.changes[1:]
	done()
}

// holds checks that memory lends blocks with that content.
func (s *stage) holds(b uint64, count int, fill byte) {
	s.t.Helper()
	l, ok := s.v.ReadMemory(int64(b)*block.Size, count*block.Size)
	if !ok {
		s.t.Errorf("memory does not hold the blocks %d to %d", b, b+uint64(count)-1)
		return
	}
	if !bytes.Equal(l.Bytes(), bytes.Repeat([]byte{fill}, count*block.Size)) {
		s.t.Errorf("memory holds something else than %d for the blocks %d to %d", fill, b, b+uint64(count)-1)
	}
	l.Release()
}

func (s *stage) lacks(b uint64, why string) {
	s.t.Helper()
	if l, ok := s.v.ReadMemory(int64(b)*block.Size, block.Size); ok {
		s.t.Errorf("memory answers %d for block %d %s", l.Bytes()[0], b, why)
		l.Release()
	}
}

func TestBlocksAreKept(t *testing.T) {
	s := newStage(t)
	s.keep(5, 3, 7)
	s.keep(8, 2, 0) // zeros
	s.keep(10, 1, 9)
	for _, c := range []struct {
		off  int64
		n    int
		want []byte
	}{
		{5 * block.Size, 1, []byte{7}},
		{6*block.Size - 1, 2, []byte{7, 7}},
		{8*block.Size - 1, 2, []byte{7, 0}},
		{10*block.Size - 512, 1024, append(make([]byte, 512), bytes.Repeat([]byte{9}, 512)...)},
	} {
		l, ok := s.v.ReadMemory(c.off, c.n)
		if !ok || !bytes.Equal(l.Bytes(), c.want) {
			t.Errorf("%d bytes at %d: %v", c.n, c.off, ok)
			continue
		}
		l.Release()
	}
	s.lacks(4, "that nobody read")
	if _, ok := s.v.ReadMemory(10*block.Size, 2*block.Size); ok {
		t.Error("answered two blocks with one of them")
	}
	s.call(5, 6) // through the loop
	if len(s.reads) != 0 {
		t.Error("asked for what memory holds")
	}
	s.call(100, maxKept+1)
	s.respond(1)
	s.lacks(100, "of a stream")
	if got := s.v.mem.Stats(); got.Lent != 7 || got.Copied != 1 || got.Missed != 4 ||
		got.Blocks != 6 || got.Damaged != 0 {
		t.Errorf("%+v", got)
	}
}

// TestLateAnswersAreNotKept checks that an answer is kept only if no change of its cell was in
// flight at any moment since the request.
func TestLateAnswersAreNotKept(t *testing.T) {
	const b, neighbour, elsewhere = 5, 6, 5 + cellBlocks
	for _, c := range []struct {
		name string
		run  func(s *stage)
		kept bool
	}{
		{"a change while it was asked for", func(s *stage) { s.call(b, 1); s.write(b); s.end(); s.respond(1) }, false},
		{"a change that goes on", func(s *stage) { s.call(b, 1); s.write(b); s.respond(1) }, false},
		{"a change from before the question", func(s *stage) { s.write(b); s.call(b, 1); s.end(); s.respond(1) },
			false},
		{"a change that ended before the question", func(s *stage) { s.write(b); s.end(); s.call(b, 1); s.respond(1) },
			true},
		{"a change of a neighbour", func(s *stage) { s.call(b, 1); s.write(neighbour); s.end(); s.respond(1) }, false},
		{"a change elsewhere", func(s *stage) { s.call(b, 1); s.write(elsewhere); s.end(); s.respond(1) }, true},
		{"one of two changes", func(s *stage) { s.write(b); s.write(neighbour); s.end(); s.call(b, 1); s.respond(1) },
			false},
		{"a trim of everything", func(s *stage) {
			s.call(b, 1)
			s.change(0, volumeBytes/block.Size)
			s.end()
			s.respond(1)
		}, false},
		{"a shrink", func(s *stage) { s.call(b, 1); s.resize(0); s.respond(1) }, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newStage(t)
			c.run(s)
			if c.kept {
				s.holds(b, 1, 1)
			} else {
				s.lacks(b, "late")
			}
		})
	}
}

// TestChangesDropBlocks checks that a change drops its blocks before it is sent, and no others.
func TestChangesDropBlocks(t *testing.T) {
	const region = 5
	const b, before, behind = region*regionBlocks + 5, 6, (region + 1) * regionBlocks
	const chunk = b - b%block.BlocksPerChunk
	for _, c := range []struct {
		name   string
		change func(s *stage)
	}{
		{"write", func(s *stage) { s.write(b) }},
		{"trim of a chunk", func(s *stage) { s.change(chunk, chunk+block.BlocksPerChunk) }},
		{"trim of many chunks", func(s *stage) { s.change(chunk, chunk+14*block.BlocksPerChunk) }},
		{"shrink", func(s *stage) { s.resize(b * block.Size) }},
		{"shrink and grow", func(s *stage) { s.resize(b * block.Size); s.resize(volumeBytes) }},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newStage(t)
			s.keep(b, 1, 1)
			s.keep(before, 1, 2)
			s.keep(behind, 1, 3)
			c.change(s)
			s.lacks(b, "after a "+c.name)
			s.holds(before, 1, 2)
			if s.size == volumeBytes && c.name != "shrink and grow" {
				s.holds(behind, 1, 3)
			} else {
				s.lacks(behind, "after a "+c.name)
			}
		})
	}
}

// TestLease checks that hits count only while the backend's lease is valid, by the current time.
func TestLease(t *testing.T) {
	s := newStage(t)
	s.keep(0, 1, 1)
	s.until = s.world.Now().Add(leaseTrust / 2)
	s.call(0, 1)
	s.holds(0, 1, 1)
	s.world.RunFor(leaseTrust / 2)
	s.lacks(0, "after the lease")
	s.call(0, 1)
	if len(s.reads) != 1 {
		t.Fatal("the loop answered from memory after the lease")
	}
	s.until = 1 << 62 // the owner key existed all the time
	s.call(0, 1)
	s.holds(0, 1, 1)
	s.world.RunFor(leaseTrust)
	s.lacks(0, "though the loop has not looked at the lease for long")
	s.call(0, 1)
	s.holds(0, 1, 1)
	s.v.End(true)
	s.lacks(0, "after the end")
}

// again starts a new attachment of the volume, with a tenure that change has edited.
func (s *stage) again(change func(t *block.AttachEpoch)) {
	s.attachEpoch.Nonce++
	s.attachEpoch.Seen += 5
	change(&s.attachEpoch)
	s.v, s.flights = attach(s.v.cache, s.loop, s.scripted)
	s.call(500, 1) // renews the cached lease
}

// TestLaterAttachments checks that an attachment finds the volume's cached data only if nobody can
// have changed the volume since (K3).
func TestLaterAttachments(t *testing.T) {
	for _, c := range []struct {
		name   string
		end    func(s *stage)
		change func(t *block.AttachEpoch)
		warm   bool
	}{
		{"detached", nil, func(*block.AttachEpoch) {}, true},
		{"taken away", func(s *stage) { s.v.End(false) }, func(*block.AttachEpoch) {}, false},
		{"not detached", func(*stage) {}, func(*block.AttachEpoch) {}, false},
		{"another one in between", nil, func(t *block.AttachEpoch) { t.Nonce++ }, false},
		{"resized", nil, func(t *block.AttachEpoch) { t.SizeBytes++ }, false},
		{"other settings", nil, func(t *block.AttachEpoch) { t.Settings++ }, false},
		{"other groups", nil, func(t *block.AttachEpoch) { t.Groups++ }, false},
		{"groups that were set back", nil, func(t *block.AttachEpoch) { t.Seen -= 5 }, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newStage(t)
			s.keep(0, 1, 1)
			s.keep(1, 1, 2)
			s.call(2, 1) // answered after the attachment has ended
			s.write(1)
			if c.end == nil {
				c.end = func(s *stage) { s.v.End(true) }
			}
			c.end(s)
			s.again(c.change)
			s.respond(3)
			if s.lacks(2, "that an earlier attachment has read after its end"); c.warm {
				s.holds(0, 1, 1)
			} else {
				s.lacks(0, "of an earlier attachment")
			}
			s.lacks(1, "whose change had no answer")
			s.v.End(true)
			s.again(func(t *block.AttachEpoch) { t.Nonce++ })
			s.lacks(0, "of the first attachment")
			if n := len(s.v.mem.live); n != 1 && c.name != "not detached" {
				t.Errorf("%d spaces are in use", n)
			}
		})
	}
}

// TestCloseBeforeWatch: another gateway may take a clone while it is being attached here. The view of its
// parent is then closed before anything has watched it, and the next view must find the cache whole.
func TestCloseBeforeWatch(t *testing.T) {
	s := newStage(t)
	s.attachEpoch.Nonce++
	s.v.cache.ForParent(s.loop, s.loop, s.scripted).Close(func(error) {})
	s.again(func(*block.AttachEpoch) {})
	s.respond(3)
	s.keep(0, 1, 1)
	s.holds(0, 1, 1)
}

// TestMemoryIsBounded checks that the ring never grows, whatever is put in, and that its index
// stays small in comparison.
func TestMemoryIsBounded(t *testing.T) {
	const size = 16 << 20
	m, err := NewMemory(size)
	if err != nil {
		t.Fatal(err)
	}
	if c := m.ring.Capacity(); c != size {
		t.Errorf("%d bytes reserved at first", c)
	}
	data := make([]byte, block.Size)
	for b := range uint64(3 * size / block.Size) {
		m.put(1, b, data)
		m.put(1, b, data) // once memory is full, a block is admitted at its second miss
	}
	if c, n := m.ring.Capacity(), m.Stats().Blocks; c != size || n < size/block.Size*97/100 || n > size/block.Size {
		t.Errorf("full of data: %d blocks in %d bytes", n, c)
	}
	for b := range uint64(3 * size / holeBytes) {
		m.put(2, b, nil)
		m.put(2, b, nil)
	}
	if c, n := m.ring.Capacity(), m.ring.Len(); c != size || n > size/holeBytes {
		t.Errorf("full of zeros: %d blocks in %d bytes", n, c)
	}
	if room, _ := m.FreeSpace(); int64(m.Stats().Blocks)*block.Size != room {
		t.Errorf("full of zeros: it says that it holds %d blocks, and has room for %d bytes", m.Stats().Blocks, room)
	}
	if p := m.get(2, 3*size/holeBytes-1); !bytes.Equal(p, data) {
		t.Error("the newest block of zeros is not here")
	}
	if _, err := NewMemory(1 << 10); err == nil {
		t.Error("made a cache of 1 KiB")
	}
}
