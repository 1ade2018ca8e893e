package cache

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
	"firn.io/firn/internal/vfs"
)

// modelled is a volume in a cluster without faults. Each block holds a number.
type modelled struct {
	loop        loop.Loop
	size        int64
	blocks      map[uint64]uint64
	requested   int // number of reads
	until       clock.Instant
	attachEpoch block.AttachEpoch // of the current attachment
	before      block.AttachEpoch // of the previous one
	over        bool
}

func (m *modelled) Geometry() block.Geometry {
	return block.Geometry{ID: block.VolumeID{1}, SizeBytes: m.size}
}
func (m *modelled) ValidUntil() clock.Instant      { return m.until }
func (m *modelled) AttachEpoch() block.AttachEpoch { return m.attachEpoch }
func (m *modelled) Replaced() block.AttachEpoch    { return m.before }

// attach starts an attachment. others is the number of attachments elsewhere since the last one
// here.
func (m *modelled) attach(others int) {
	m.before = m.attachEpoch
	m.before.Nonce += block.Nonce(others)
	m.before.Seen += 10
	m.attachEpoch.Nonce += 1 + block.Nonce(others)
	m.attachEpoch.Seen += 11
	m.over = false
}

func (m *modelled) respond(done func()) {
	m.loop.After(time.Duration(m.loop.Rand().IntN(1000))*time.Microsecond, done)
}

func (m *modelled) Read(_ context.Context, c block.Chunk, at block.Index, count int,
	done func([]payload.Piece, error)) {
	m.requested++
	from := blockAt(c, at)
	m.respond(func() {
		if m.over {
			done(nil, block.Canceled)
			return
		}
		p := payload.New(count * block.Size)
		clear(p.Bytes())
		for i := range count {
			binary.LittleEndian.PutUint64(p.Bytes()[i*block.Size:], m.blocks[from+uint64(i)])
		}
		done([]payload.Piece{{Bytes: p.Len(), Buf: p}}, nil)
	})
}

// device is the loop of an SSD that can be made to hang.
type device struct {
	loop.Loop
	hangs bool
	held  []func()
}

// Do implements loop.Loop.
func (d *device) Do(c loop.Class, work, done func()) {
	if d.hangs {
		d.held = append(d.held, func() { d.Loop.Do(c, work, done) })
		return
	}
	d.Loop.Do(c, work, done)
}

func (d *device) goOn() {
	d.hangs = false
	for _, f := range d.held {
		f()
	}
	d.held = nil
}

// gatewayLife is a process with a cache and one volume.
type gatewayLife struct {
	t       testing.TB
	world   *loop.World
	loop    *loop.Sim
	disk    *device
	fs      *vfs.Sim
	m       *Memory
	v       *Volume
	back    *modelled
	flights flights
}

const (
	testFile  = 1 << 20
	testFiles = 4
	testSlots = testFiles * testFile / block.Size
)

func newModelled(w *loop.World) *modelled {
	return &modelled{size: 1 << 40, blocks: map[uint64]uint64{}, until: 1 << 62,
		attachEpoch: block.AttachEpoch{Epoch: 1, Nonce: 1}}
}

// live starts a process. If the SSD cannot be used, the process runs without it.
func live(t testing.TB, w *loop.World, fs *vfs.Sim, back *modelled) *gatewayLife {
	return liveWith(t, w, fs, back, testFiles)
}

// liveWith starts a process with an SSD of the given number of files.
func liveWith(t testing.TB, w *loop.World, fs *vfs.Sim, back *modelled, files int64) *gatewayLife {
	l := w.NewLoop(nil)
	g := &gatewayLife{t: t, world: w, loop: l, disk: &device{Loop: l}, fs: fs, back: back}
	back.loop = l
	var err error
	if g.m, err = NewMemory(1 << 20); err != nil {
		t.Fatal(err)
	}
	s, err := OpenSSD(SSDConfig{FS: fs, Dir: "ssd", Bytes: files * testFile, FileBytes: testFile, Loop: g.disk,
		Clock: l, Log: slog.New(slog.DiscardHandler)})
	if err == nil {
		g.m.Extend(s)
	}
	return g
}

func (g *gatewayLife) attach(others int) {
	g.back.attach(others)
	g.v, g.flights = attach(withoutAhead(g.m), g.loop, g.back)
}

// await runs the world until an operation is answered, which must take almost no time.
func (g *gatewayLife) await(what string, start func(done func())) {
	g.t.Helper()
	ended, began := false, g.world.Now()
	g.loop.Post(func() { start(func() { ended = true }) })
	if !g.world.RunUntil(time.Minute, func() bool { return ended }) {
		g.t.Fatalf("%s: no answer", what)
	}
	if took := g.world.Now().Sub(began); took > 200*time.Millisecond {
		g.t.Errorf("%s took %v", what, took)
	}
}

// read returns the contents of n blocks, and whether the cluster was asked.
func (g *gatewayLife) read(b uint64, n int) (got []uint64, asked bool) {
	g.t.Helper()
	before := g.back.requested
	g.await("a read", func(done func()) {
		g.v.Read(g.t.Context(), block.Chunk(b/block.BlocksPerChunk), block.Index(b%block.BlocksPerChunk), n,
			func(p []payload.Piece, err error) {
				if err != nil {
					g.t.Errorf("a read failed: %v", err)
				}
				for _, piece := range p {
					for i := 0; i < piece.Bytes; i += block.Size {
						got = append(got, binary.LittleEndian.Uint64(piece.Data()[i:]))
					}
					piece.Buf.Release()
				}
				done()
			})
	})
	return got, g.back.requested > before
}

// check reads blocks and compares them with the model. It reports whether the cluster was asked.
func (g *gatewayLife) check(b uint64, n int) (asked bool) {
	g.t.Helper()
	got, asked := g.read(b, n)
	for i, x := range got {
		if want := g.back.blocks[b+uint64(i)]; x != want {
			g.t.Fatalf("block %d holds %d, want %d (the cluster was asked: %v)", b+uint64(i), x, want, asked)
		}
	}
	return asked
}

// change changes the blocks [from, to). apply changes them in the model.
func (g *gatewayLife) change(from, to uint64, apply func()) {
	g.t.Helper()
	g.await("a change", func(done func()) {
		end := g.flights.begin(g.v, from, to)
		g.back.respond(func() { apply(); end(); done() })
	})
}

func (g *gatewayLife) write(b uint64, n int, x uint64) {
	g.t.Helper()
	g.change(b, b+uint64(n), func() {
		for i := range uint64(n) {
			g.back.blocks[b+i] = x + i
		}
	})
}

// trim zeroes the blocks below to.
func (g *gatewayLife) trim(to uint64) {
	g.t.Helper()
	g.change(0, to, func() { maps.DeleteFunc(g.back.blocks, func(b, _ uint64) bool { return b < to }) })
}

func (g *gatewayLife) detach() {
	g.t.Helper()
	g.await("a detach", func(done func()) {
		g.v.End(true)
		g.back.over = true
		g.loop.Post(done)
	})
}

// stop ends the process in an orderly way.
func (g *gatewayLife) stop() (err error) {
	ended := false
	g.loop.Post(func() { g.m.Close(func(e error) { err, ended = e, true }) })
	if !g.world.RunUntil(time.Minute, func() bool { return ended }) {
		err = errors.New("the device hangs")
	}
	g.loop.Kill()
	return err
}

// warmed returns a process that has read the blocks [0, n) three times.
func warmed(t *testing.T, n uint64) *gatewayLife {
	w := loop.NewWorld(1)
	back := newModelled(w)
	for b := range n {
		back.blocks[b] = 1000 + b
	}
	g := live(t, w, vfs.NewSim(0), back)
	g.attach(0)
	for range 3 {
		for b := range n {
			g.check(b, 1)
		}
	}
	return g
}

// hits returns how many of the blocks [0, n) are answered without the cluster.
func (g *gatewayLife) hits(n uint64) (hits int) {
	for b := range n {
		if !g.check(b, 1) {
			hits++
		}
	}
	return hits
}

// TestSSDTakesWhatMemoryEvicts checks that the SSD answers reads of blocks that memory has no room
// for, and that each of them is written to it once.
func TestSSDTakesWhatMemoryEvicts(t *testing.T) {
	const n = testSlots * 3 / 4
	g := warmed(t, n)
	if h := g.hits(n); h < n*99/100 {
		t.Errorf("%d of %d blocks hit", h, n)
	}
	s := g.m.Stats()
	if s.SSD < n || s.SSDDamaged != 0 || s.SSDBypassed != 0 {
		t.Errorf("%+v", s)
	}
	written := g.fs.Counts(vfs.ClassCache).WrittenBytes
	t.Logf("%d blocks admitted, %.2f bytes written for each of their bytes", s.SSDBlocks,
		float64(written)/block.Size/float64(s.SSDBlocks))
	if float64(written) > 1.1*float64(s.SSDBlocks+batchSlots)*block.Size {
		t.Errorf("%d bytes written for %d blocks", written, s.SSDBlocks)
	}
	for b := uint64(0); b+maxKept < n; b += maxKept {
		if g.check(b, maxKept) {
			t.Errorf("the cluster was asked for the blocks from %d on, which are all held", b)
		}
	}
}

// TestHitRatioWithSSD measures the hit ratio for reads of ten times as many blocks as memory can
// hold, with an SSD of four times the size of memory. It also logs how much is written to the SSD,
// which wears it out.
func TestHitRatioWithSSD(t *testing.T) {
	const blocks, reads = 2400, 40_000
	for _, c := range []struct {
		name  string
		scans int // out of ten reads
		least float64
	}{{"zipf 1.01", 0, 0.85}, {"zipf 1.01 with 30 % of scans", 3, 0.55}} {
		w := loop.NewWorld(1)
		g := live(t, w, vfs.NewSim(0), newModelled(w))
		g.attach(0)
		r := rand.New(rand.NewPCG(1, 2))
		zipf := rand.NewZipf(r, 1.01, 1, blocks-1)
		hits, warm := 0, uint64(0)
		for i := range uint64(reads) {
			b := zipf.Uint64()
			if r.IntN(10) < c.scans {
				b = 1<<20 + i
			}
			if i == reads/4 {
				warm = g.m.Stats().SSDWritten
			}
			if !g.check(b, 1) && i >= reads/4 {
				hits++
			}
		}
		ratio := float64(hits) / (reads * 3 / 4)
		t.Logf("%s: %.3f of the reads hit; %.3f blocks written for each read, once warm", c.name, ratio,
			float64(g.m.Stats().SSDWritten-warm)/(reads*3/4))
		if ratio < c.least {
			t.Errorf("%s: %.3f of the reads hit, want %.2f", c.name, ratio, c.least)
		}
	}
}

// TestHitsFromSSD checks that data from the SSD are served only if their blocks have not changed
// since the request, and the lease is valid.
func TestHitsFromSSD(t *testing.T) {
	const b = 300 // only on the SSD
	for _, c := range []struct {
		name      string
		meanwhile func(g *gatewayLife)
		hit       bool
	}{
		{"nothing", func(*gatewayLife) {}, true},
		{"the lease ends", func(g *gatewayLife) { g.back.until = 1 }, false},
		{"a change of the block", func(g *gatewayLife) { g.flights.begin(g.v, b, b+1)() }, false},
		{"a change that goes on", func(g *gatewayLife) { g.flights.begin(g.v, b, b+1) }, false},
		{"a change of a neighbour", func(g *gatewayLife) { g.flights.begin(g.v, b+1, b+2)() }, false},
		{"a change elsewhere", func(g *gatewayLife) { g.flights.begin(g.v, b+cellBlocks, b+cellBlocks+1)() },
			true},
		{"the device fails", func(g *gatewayLife) {
			g.fs.SetReadRule(func(vfs.Call) vfs.ReadFault {
				return vfs.ReadFault{Err: errors.New("input/output error")}
			})
		}, false},
		{"the device reads elsewhere", func(g *gatewayLife) {
			g.fs.SetReadRule(func(vfs.Call) vfs.ReadFault { return vfs.ReadFault{Shift: block.Size} })
		}, false},
		{"the device hangs", func(g *gatewayLife) { g.disk.hangs = true }, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			g := warmed(t, 600)
			g.world.RunFor(time.Second)
			if g.m.get(g.v.space(b), b) != nil {
				t.Fatal("memory holds the block")
			}
			// Change something while the device is busy.
			g.disk.hangs = true
			before := g.back.requested
			var got uint64
			ended := false
			g.loop.Post(func() {
				g.v.Read(t.Context(), 0, b, 1, func(p []payload.Piece, err error) {
					got, ended = binary.LittleEndian.Uint64(p[0].Data()), true
					p[0].Buf.Release()
				})
				if g.disk.hangs = false; len(g.disk.held) != 1 {
					t.Error("the SSD was not asked")
				}
				if c.meanwhile(g); !g.disk.hangs {
					g.disk.goOn()
				}
			})
			if !g.world.RunUntil(200*time.Millisecond, func() bool { return ended }) || got != 1000+b {
				t.Fatalf("answered: %v, with %d", ended, got)
			}
			if hit := g.back.requested == before; hit != c.hit {
				t.Errorf("answered by the SSD: %v", hit)
			}
		})
	}
}

// TestDeviceThatHangs checks that only a few reads wait for a device that hangs. Then it is not
// used until it has answered and some time has passed.
func TestDeviceThatHangs(t *testing.T) {
	g := warmed(t, 600)
	g.disk.hangs = true
	for b := range uint64(600) {
		g.check(b, 1) // takes almost no time, except for the first ones
	}
	if n := len(g.m.ssd.reads); n == 0 || n > MaxSSDReads {
		t.Errorf("%d reads wait for the device", n)
	}
	if s := g.m.Stats(); s.SSDBypassed != 1 {
		t.Errorf("%+v", s)
	}
	g.world.RunFor(2 * bypassTime)
	before := g.m.Stats().SSD
	if g.hits(600); g.m.Stats().SSD != before {
		t.Error("a device that hangs has answered")
	}
	g.disk.goOn()
	g.world.RunFor(maxBypassTime)
	if g.hits(600); g.m.Stats().SSD == before {
		t.Error("a device that answers again is not used")
	}
}

// TestPrefetchWaitsForSSD checks that prefetched data are all held even if the SSD is slow, and
// that an SSD that hangs delays the prefetch only for a short time.
func TestPrefetchWaitsForSSD(t *testing.T) {
	const n = 3000
	for _, hangs := range []bool{false, true} {
		w := loop.NewWorld(1)
		g := liveWith(t, w, vfs.NewSim(0), newModelled(w), 16)
		g.attach(0)
		ended := false
		g.disk.hangs = true
		g.loop.Post(func() { g.v.Prefetch(t.Context(), 0, n*block.Size, func(error) { ended = true }) })
		w.RunFor(maxPauses / 2 * prefetchPause)
		if ended {
			t.Error("it did not wait")
		}
		if !hangs {
			g.disk.goOn()
		}
		if !w.RunUntil(2*maxPauses*prefetchPause, func() bool { return ended }) {
			t.Fatal("it waits for too long")
		}
		if hangs {
			continue
		}
		if h := g.hits(n); h < n*99/100 {
			t.Errorf("%d of %d blocks hit", h, n)
		}
	}
}

// TestDropEverything checks that nothing is held after a drop, and that the cache has as much room
// as before.
func TestDropEverything(t *testing.T) {
	const n = testSlots * 3 / 4
	g := warmed(t, n)
	g.await("a drop", func(done func()) {
		g.v.Forget()
		g.m.Drop(block.VolumeID{})
		done()
	})
	if s := g.m.Stats(); s.Blocks != 0 || s.SSDBlocks != 0 {
		t.Errorf("%+v", s)
	}
	if h := g.hits(n); h > 0 {
		t.Errorf("%d blocks hit", h)
	}
	if h := g.hits(n); h < n*99/100 {
		t.Errorf("%d of %d blocks hit once they were read again", h, n)
	}
	if s := g.m.Stats(); s.SSDDamaged != 0 {
		t.Errorf("%+v", s)
	}
}

// TestFullFileSystem checks that the SSD cache uses only the space that there is.
func TestFullFileSystem(t *testing.T) {
	w := loop.NewWorld(1)
	fs := vfs.NewSim(2*testFile + testFile/2)
	g := live(t, w, fs, newModelled(w))
	g.attach(0)
	for b := range uint64(2 * testSlots) {
		g.check(b, 1)
	}
	if s := g.m.Stats(); s.SSDBlocks == 0 || s.SSDBlocks > 2*testFile/block.Size || s.SSDBypassed != 0 {
		t.Errorf("%+v", s)
	}
	if _, room := g.m.FreeSpace(); room != 2*testFile {
		t.Errorf("it says that it has room for %d bytes", room)
	}
	const n = 400
	for range 4 {
		g.hits(n)
	}
	if h := g.hits(n); h < n*9/10 {
		t.Errorf("%d of %d blocks hit", h, n)
	}
}

// TestRestart checks that after an orderly stop the next process finds everything that was held,
// also in memory, unless the volume was attached elsewhere in between. After a crash it must find
// nothing.
func TestRestart(t *testing.T) {
	const n = 600
	for _, c := range []struct {
		name   string
		end    func(g *gatewayLife) *vfs.Sim
		others int
		warm   bool
	}{
		{"orderly", func(g *gatewayLife) *vfs.Sim { g.detach(); g.stop(); return g.fs }, 0, true},
		{"orderly, and the power fails", func(g *gatewayLife) *vfs.Sim { g.detach(); g.stop(); return g.fs.Crash(nil) },
			0, false},
		{"another gateway in between", func(g *gatewayLife) *vfs.Sim { g.detach(); g.stop(); return g.fs }, 1, false},
		{"killed", func(g *gatewayLife) *vfs.Sim { g.loop.Kill(); return g.fs.Crash(rand.New(rand.NewPCG(1, 1))) }, 0,
			false},
		{"not detached", func(g *gatewayLife) *vfs.Sim { g.stop(); return g.fs }, 0, false},
		{"killed after an orderly restart", func(g *gatewayLife) *vfs.Sim {
			g.detach()
			g.stop()
			next := live(g.t, g.world, g.fs, g.back)
			next.loop.Kill()
			return g.fs.Crash(rand.New(rand.NewPCG(1, 1)))
		}, 0, false},
		{"damaged index", func(g *gatewayLife) *vfs.Sim {
			g.detach()
			g.stop()
			if err := g.fs.Corrupt("ssd/"+indexName, 3000, 1); err != nil {
				g.t.Error(err)
			}
			return g.fs
		}, 0, false},
		{"damaged slots", func(g *gatewayLife) *vfs.Sim {
			g.detach()
			g.stop()
			for c := range int64(testSlots) {
				// may not exist
				_ = g.fs.Corrupt(g.m.ssd.fileName(int(c*block.Size/testFile)), c*block.Size%testFile, 1)
			}
			return g.fs
		}, 0, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			g := warmed(t, n)
			fs := c.end(g)
			next := live(t, g.world, fs, g.back)
			if _, err := next.fs.Stat("ssd/" + indexName); err == nil {
				t.Error("the index is there while the SSD is used")
			}
			next.attach(c.others)
			if h := next.hits(n); c.warm && h < n*98/100 || !c.warm && h > 0 {
				t.Errorf("%d of %d blocks hit", h, n)
			}
		})
	}
}

// TestFolderOfOthers checks that a folder that holds anything but an SSD cache is refused and left
// untouched. Removing an SSD cache must not remove any other files.
func TestFolderOfOthers(t *testing.T) {
	open := func(fs vfs.FS) (*SSD, error) {
		l := loop.NewWorld(1).NewLoop(nil)
		return OpenSSD(SSDConfig{FS: fs, Dir: "ssd", Bytes: testFile, FileBytes: testFile, Loop: l, Clock: l,
			Log: slog.New(slog.DiscardHandler)})
	}
	put := func(fs vfs.FS, name string) {
		t.Helper()
		if err := errors.Join(fs.MkdirAll("ssd"),
			vfs.WriteFileAtomic(fs, "ssd/"+name, []byte("precious"))); err != nil {
			t.Fatal(err)
		}
	}
	has := func(fs vfs.FS, names ...string) {
		t.Helper()
		if got, _ := fs.List("ssd"); !slices.Equal(got, names) {
			t.Errorf("the folder holds %q, want %q", got, names)
		}
	}
	for _, name := range []string{indexName, "00000.slots", vfs.LockName, ".git", "notes.tmp", markName} {
		fs := vfs.NewSim(0)
		put(fs, name)
		if _, err := open(fs); err == nil || block.KindOf(err) != block.Denied || !strings.Contains(err.Error(), name) {
			t.Errorf("a folder with %s: %v", name, err)
		}
		_ = RemoveSSD(fs, "ssd") // returns an error because it is not an SSD cache, or does nothing
		has(fs, name)
		if p, err := vfs.ReadFile(fs, "ssd/"+name, 100); string(p) != "precious" {
			t.Errorf("%s holds %q: %v", name, p, err)
		}
	}
	fs := vfs.NewSim(0)
	if err := fs.MkdirAll("ssd/lost+found"); err != nil {
		t.Fatal(err)
	}
	s, err := open(fs)
	if err != nil {
		t.Fatal(err)
	}
	if err := RemoveSSD(fs, "ssd"); err == nil || block.KindOf(err) != block.Busy {
		t.Errorf("an SSD in use is removed: %v", err)
	}
	s.lock.Close()
	put(fs, "00000.slots")
	put(fs, "my.slots")
	put(fs, "notes.tmp")
	if s, err = open(fs); err != nil {
		t.Fatal(err)
	}
	has(fs, "00000.slots", vfs.LockName, markName, "lost+found", "my.slots", "notes.tmp")
	s.lock.Close()
	if err := RemoveSSD(fs, "ssd"); err != nil {
		t.Error(err)
	}
	has(fs, "lost+found", "my.slots", "notes.tmp")
}

// TestSSDIsNeverStale: a gateway reads, writes, detaches, attaches, stops and starts, while its
// device has every possible fault. Sometimes an old copy of the folder replaces the current one. No
// read may fail, wait for long, or return old data.
func TestSSDIsNeverStale(t *testing.T) {
	seeds := uint64(6)
	if testing.Short() {
		seeds = 3
	}
	var total Stats
	warm := 0
	for seed := range seeds {
		w := loop.NewWorld(seed)
		r := rand.New(rand.NewPCG(seed, 5))
		g := live(t, w, vfs.NewSim(0), newModelled(w))
		g.attach(0)
		var folders []*vfs.Sim // earlier copies of the folder
		value := uint64(1)
		next := func(fs *vfs.Sim) {
			s := g.m.Stats()
			total.SSD, total.SSDDamaged, total.SSDBypassed = total.SSD+s.SSD, total.SSDDamaged+s.SSDDamaged,
				total.SSDBypassed+s.SSDBypassed
			g = live(t, w, fs, g.back)
			if g.m.ssd != nil && g.m.ssd.slots.held > 0 {
				warm++
			}
			g.attach(r.IntN(4) / 3)
		}
		for range 6000 {
			b := uint64(r.IntN(700))
			if r.IntN(3) == 0 {
				b = uint64(r.IntN(2000))
			}
			switch x := r.IntN(1000); {
			case x < 850:
				g.check(b, 1+r.IntN(3)*r.IntN(8))
			case x < 970:
				value += 100
				g.write(b, 1+r.IntN(8), value)
			case x < 975:
				g.trim(uint64(1+r.IntN(3)) * block.BlocksPerChunk)
			case x < 978:
				g.detach()
				g.attach(r.IntN(2))
			case x < 980:
				g.v.Forget()
				g.m.Drop(block.VolumeID{})
			case x < 984:
				g.detach()
				if g.stop() == nil && r.IntN(2) == 0 {
					folders = append(folders, g.fs.Crash(nil))
				}
				next(g.fs)
			case x < 986: // the power fails at one of the next writes, or now
				left := r.IntN(12)
				fs := g.fs
				fs.SetRule(func(c vfs.Call) error {
					if c.Op != vfs.OpRead && c.Op != vfs.OpOpen {
						if left--; left < 0 {
							fs.Kill(errors.New("the power is off"))
						}
					}
					return nil
				})
				for range r.IntN(300) {
					g.check(uint64(r.IntN(2000)), 1)
				}
				g.detach()
				if r.IntN(2) == 0 {
					g.stop()
				}
				g.loop.Kill()
				next(fs.Crash(r))
			case x < 988 && len(folders) > 0:
				g.detach()
				g.loop.Kill()
				next(folders[r.IntN(len(folders))].Crash(nil))
			case x < 990:
				names, _ := g.fs.List("ssd")
				if len(names) > 0 {
					_ = g.fs.Corrupt("ssd/"+names[r.IntN(len(names))], int64(r.IntN(testFile)), 8)
				}
			case x < 992:
				g.fs.SetReadRule(func(vfs.Call) vfs.ReadFault {
					return []vfs.ReadFault{{}, {}, {}, {Stale: true}, {Shift: block.Size}}[r.IntN(5)]
				})
			case x < 994:
				g.fs.SetCapacity(int64(r.IntN(6)) * testFile)
			case x < 996:
				g.disk.hangs = true
			default:
				g.disk.goOn()
				g.fs.SetReadRule(nil)
				g.world.RunFor(bypassTime)
			}
		}
	}
	t.Logf("%d hits of the SSD, %d damaged blocks, %d times without the device, %d warm starts", total.SSD,
		total.SSDDamaged, total.SSDBypassed, warm)
	if total.SSD < 100*seeds || total.SSDDamaged == 0 || total.SSDBypassed == 0 || warm == 0 {
		t.Error("this shows too little")
	}
}

// FuzzIndex checks that an index is either refused or decoded to valid content. It must not
// allocate much more than the size of its input.
func FuzzIndex(f *testing.F) {
	const fileSlots = testFile / block.Size
	x := newSlots(testSlots)
	for c := range uint32(700) {
		x.put(c, hashOf(1, uint64(c)), c)
	}
	p := detachedVolume{volume: block.VolumeID{1}, attachEpoch: block.AttachEpoch{Epoch: 1, Nonce: 2},
		spaces: &keySpaces{}}
	for i := range p.spaces {
		p.spaces[i].Store(uint64(1 + i/400))
	}
	var whole bytes.Buffer
	if err := writeIndex(&whole, fileSlots, &x, savedIndex{next: 512, full: true, space: 9,
		past: []detachedVolume{p}}); err != nil {
		f.Fatal(err)
	}
	f.Add(whole.Bytes(), uint16(0), byte(0))
	f.Add(whole.Bytes(), uint16(30), byte(1))
	f.Add([]byte{}, uint16(0), byte(0))
	f.Fuzz(func(t *testing.T, text []byte, at uint16, flip byte) {
		text = bytes.Clone(text)
		if len(text) > int(at) {
			text[at] ^= flip
		}
		// Correct the checksums, so that the code behind them is tested too.
		for i := 0; i+8 < len(text); {
			n := min(int(binary.LittleEndian.Uint32(text[i:])), len(text)-i-8)
			if n <= 0 {
				break
			}
			binary.LittleEndian.PutUint32(text[i+4:], block.CRC(text[i+8:][:n]))
			i += 8 + n
		}
		y := newSlots(testSlots)
		s, err := readIndex(bytes.NewReader(text), fileSlots, &y)
		if err != nil {
			return
		}
		held := 0
		for c, hash := range y.hash {
			if hash != 0 {
				held++
				if at, ok := y.find(hash); !ok || at != uint32(c) {
					t.Fatalf("slot %d is not found", c)
				}
			}
		}
		if held != y.held {
			t.Errorf("%d slots are held, %d are counted", held, y.held)
		}
		for _, v := range s.past {
			for i := range v.spaces {
				if space := v.spaces[i].Load(); space == 0 || space > s.space {
					t.Fatalf("space %d, the last one was %d", space, s.space)
				}
			}
		}
	})
}
