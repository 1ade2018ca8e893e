package rawfs

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/internal/vfs/vfstest"
)

const rigBytes = 48 << 20

var errInjected = errors.New("injected fault")

// rig is an FS in the folder d of a simulated device.
type rig struct {
	*FS
	t   testing.TB
	sim *vfs.Sim
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func newRig(t testing.TB) *rig { return (&rig{t: t, sim: vfs.NewSim(0)}).reopen() }

func (g *rig) device(size int64) vfs.Device {
	dev, err := g.sim.Device("device", size)
	must(g.t, err)
	return dev
}

func (g *rig) open() (err error) {
	g.FS, err = Open(g.device(rigBytes), "d", [16]byte{1})
	return err
}

func (g *rig) reopen() *rig {
	g.t.Helper()
	must(g.t, g.open())
	return g
}

// cut returns the device after a power cut, not opened yet.
func (g *rig) cut(r *rand.Rand) *rig { return &rig{t: g.t, sim: g.sim.Crash(r)} }

func (g *rig) poke(off int64, p []byte) {
	must(g.t, vfs.WriteDurable(g.device(0).File(true), [][]byte{p}, off))
}

func (g *rig) put(name, text string) {
	g.t.Helper()
	must(g.t, vfs.WriteFileAtomic(g.FS, "d/"+name, []byte(text)))
}

func (g *rig) create(name string, size int64) vfs.File {
	g.t.Helper()
	f, err := g.Open("d/"+name, vfs.Create|vfs.Direct, vfs.ClassLog)
	must(g.t, err)
	must(g.t, errors.Join(f.Allocate(0, size), f.Sync()))
	return f
}

func (g *rig) files() map[string]string {
	all := map[string]string{}
	for name, n := range g.names {
		if !n.dir {
			p, err := vfs.ReadFile(g.FS, "d/"+name, rigBytes)
			must(g.t, err)
			all[name] = string(p)
		}
	}
	return all
}

// record returns the list to which the device adds all calls but reads.
func (g *rig) record() *[]vfs.Call {
	calls := new([]vfs.Call)
	g.sim.SetRule(func(c vfs.Call) error {
		if c.Op != vfs.OpRead {
			*calls = append(*calls, c)
		}
		return nil
	})
	return calls
}

// failAt makes the nth call fail, not counting reads. If the power fails, so do all later ones.
func (g *rig) failAt(n int, power bool) {
	g.sim.SetRule(func(c vfs.Call) error {
		if c.Op == vfs.OpRead {
			return nil
		}
		if n--; n != 0 {
			return nil
		}
		if power {
			g.sim.Kill(errInjected)
		}
		return errInjected
	})
}

// metadata returns the offsets of both copies of each block of superblock and journal.
func (g *rig) metadata() [][copies]int64 {
	all := [][copies]int64{superblockAt}
	for i := range g.sb.blocks {
		all = append(all, [copies]int64{g.sb.journalAt(0, i), g.sb.journalAt(1, i)})
	}
	return all
}

func TestConformance(t *testing.T) {
	g := newRig(t)
	vfstest.Run(t, vfs.WithMounts(vfs.NewSim(0), []vfs.Mount{{Dir: "d", FS: g.FS}}), "d")
}

// step makes one durable change, and applies it to want even if it fails. After a power cut, the change must be
// whole or missing.
func (g *rig) step(r *rand.Rand, want map[string]string) error {
	name, other := fmt.Sprint(r.IntN(4)), fmt.Sprint(r.IntN(4))
	old, exists := want[name]
	data := strings.Repeat(string(rune('a'+r.IntN(26))), 1+r.IntN(9000))
	if !exists || r.IntN(8) == 0 {
		want[name] = data
		return vfs.WriteFileAtomic(g.FS, "d/"+name, []byte(data))
	}
	f, err := g.Open("d/"+name, vfs.Direct*vfs.Flags(r.IntN(2)), vfs.ClassLog)
	must(g.t, err)
	defer f.Close()
	gap := []int{0, r.IntN(9000), max(0, unitBytes-len(old)-100)}[r.IntN(3)]
	switch r.IntN(7) {
	case 0:
		delete(want, name)
		return errors.Join(g.Remove("d/"+name), f.Close(), g.SyncDir("d"))
	case 1:
		delete(want, name)
		want[other] = old
		return errors.Join(g.Rename("d/"+name, "d/"+other), g.SyncDir("d"))
	case 2:
		want[name] = old[:r.IntN(min(len(old), 9000)+1)]
		return errors.Join(f.Truncate(int64(len(want[name]))), f.Sync())
	case 3:
		want[name] += string(make([]byte, gap))
		return errors.Join(f.Allocate(int64(len(old)), int64(gap)), f.Sync())
	case 4:
		at := r.IntN(len(old) + 1)
		want[name] = old[:at] + data[:1] + old[min(len(old), at+1):]
		return vfs.WriteDurable(f, [][]byte{{data[0]}}, int64(at))
	}
	want[name] += string(make([]byte, gap)) + data + "!"
	return vfs.WriteDurable(f, [][]byte{[]byte(data), nil, {'!'}}, int64(len(old)+gap))
}

// Power cuts, killed processes and rot follow each other, also during formatting and mending.
func TestPowerCuts(t *testing.T) {
	for seed := range uint64(12) {
		r := rand.New(rand.NewPCG(seed, 0))
		g, want := newRig(t), map[string]string{}
		for round := range 25 {
			g.failAt(1+r.IntN(6+4*round), true)
			var before map[string]string
			for err := error(nil); err == nil; {
				before = maps.Clone(want)
				if err = g.step(r, want); errors.Is(err, block.NoSpace) {
					t.Fatalf("seed %d: space has leaked: %v", seed, err)
				}
			}
			if g.active.Load() && r.IntN(2) == 0 {
				all := g.metadata()
				must(t, g.sim.Corrupt("device", all[r.IntN(len(all))][r.IntN(copies)]+r.Int64N(64), 1))
			}
			if r.IntN(3) == 0 { // only the process has died, and the power fails while the next one starts
				g.sim.Kill(nil)
				g.reopen().failAt(1+r.IntN(12), true)
				_ = g.SyncDir("d")
			}
			g = g.cut(r).reopen()
			got := g.files()
			maps.DeleteFunc(got, func(name, _ string) bool { return vfs.IsTemp(name) })
			if !maps.Equal(got, want) && !maps.Equal(got, before) {
				t.Fatalf("seed %d, round %d: the files are neither as before the step nor as after", seed, round)
			}
			want = got
		}
	}
}

func TestRotInEveryBlock(t *testing.T) {
	whole := newRig(t)
	for i := range 3 {
		whole.put(fmt.Sprint(i), fmt.Sprint("file ", i))
	}
	want := whole.files()
	for name, rot := range map[string]func(g *rig, at int64){
		"a byte": func(g *rig, at int64) { must(t, g.sim.Corrupt("device", at+40, 1)) },
		"zeros":  func(g *rig, at int64) { g.poke(at, zeros[:]) },
		"an older version": func(g *rig, at int64) {
			old := whole.sb
			old.epoch, old.blocks = old.epoch-1, uint32(at%unitBytes/blockBytes)
			g.poke(at, old.encodeBlocks(appendEntry(nil, "0", nil)))
		},
		"unreadable": func(g *rig, at int64) {
			g.sim.SetRule(func(c vfs.Call) error {
				if c.Op == vfs.OpRead && c.Off <= at && at < c.Off+int64(c.Len) {
					return errInjected
				}
				return nil
			})
		},
	} {
		for _, pair := range whole.metadata() {
			for c, at := range pair {
				g := whole.cut(nil)
				rot(g, at)
				if mended, err := g.reopen().Maintain(false); mended != 1 || err != nil {
					t.Fatalf("%s at %d: %d blocks were mended, %v", name, at, mended, err)
				}
				if g = g.cut(nil).reopen(); g.Status().Damaged != 0 || !maps.Equal(g.files(), want) {
					t.Fatalf("%s at %d: %+v, %v", name, at, g.Status(), g.files())
				}
				g = whole.cut(nil)
				must(t, g.sim.Corrupt("device", pair[1-c]+40, 1))
				rot(g, at)
				if err := g.open(); !errors.Is(err, block.Corrupt) && !errors.Is(err, errInjected) {
					t.Fatalf("%s at %d, and rot in the other copy: %v", name, at, err)
				}
			}
		}
	}
}

func TestScrubMendsBothCopies(t *testing.T) {
	g := newRig(t)
	g.put("a", "text")
	for _, pair := range g.metadata() {
		g.poke(pair[0], zeros[:])
		g.poke(pair[1], zeros[:])
	}
	for _, want := range []bool{true, false} {
		if mended, err := g.Maintain(true); mended > 0 != want || err != nil {
			t.Fatalf("%d blocks were mended, %v", mended, err)
		}
	}
	if g = g.cut(nil).reopen(); g.files()["a"] != "text" || g.Status().Damaged != 0 {
		t.Fatalf("%+v, %v", g.Status(), g.files())
	}
}

func TestJournalStaysShort(t *testing.T) {
	g := newRig(t)
	for i := range 500 { // a table of several blocks
		must(t, g.create(fmt.Sprint("empty", i), 0).Close())
	}
	for i := range int(g.sb.halfBlocks()) / 2 {
		g.put("a", fmt.Sprint(i))
	}
	if want := g.files(); g.sb.blocks > 2*slackBlocks || !maps.Equal(g.cut(nil).reopen().files(), want) {
		t.Fatalf("the files differ, or the journal is long, with %d blocks", g.sb.blocks)
	}
}

func TestFailedSyncIsFinal(t *testing.T) {
	const callsOfACommit = 7
	for n := range callsOfACommit {
		g := newRig(t)
		f := g.create("log", unitBytes)
		must(t, g.Rename("d/log", "d/new"))
		g.failAt(n+1, false)
		for i, err := range []error{g.SyncDir("d"), g.SyncDir("d"), f.Sync(), vfs.WriteDurable(f, [][]byte{{1}}, 0)} {
			if !errors.Is(err, vfs.ErrSync) {
				t.Errorf("after call %d of the device has failed, call %d returns %v", n+1, i, err)
			}
		}
	}
}

func TestLifeOfASegment(t *testing.T) {
	g := newRig(t)
	calls := g.record()
	const size = 8 << 20
	f := g.create("segment", size)
	at, err := g.Locate("d/segment", 0)
	must(t, err)
	whole := vfs.Call{Op: vfs.OpSize, Name: "device", Off: at, Len: size}
	if !slices.Contains(*calls, whole) ||
		slices.ContainsFunc(*calls, func(c vfs.Call) bool { return c.Op == vfs.OpWrite && c.Off >= at }) {
		t.Errorf("it was not made by Write Zeroes alone: %v", *calls)
	}
	calls = g.record()
	must(t, vfs.WriteDurable(f, [][]byte{[]byte("batch")}, 0))
	if len(*calls) != 2 {
		t.Errorf("a batch is more than one durable write: %v", *calls)
	}
	must(t, errors.Join(g.Remove("d/segment"), g.SyncDir("d")))
	p := make([]byte, 5)
	if _, err := f.ReadAt(p, 0); err != nil || string(p) != "batch" {
		t.Errorf("removed but open, it has %q, %v", p, err)
	}
	must(t, f.Close())
	if _, err := g.Maintain(false); err != nil || (*calls)[len(*calls)-1] != whole {
		t.Errorf("it was not discarded: %v, %v", *calls, err)
	}
}

func TestFullAndGrown(t *testing.T) {
	g := newRig(t)
	space, _ := g.Space("d")
	units := int(space.TotalBytes / unitBytes)
	for i := range units {
		g.put(fmt.Sprint(i), "old")
	}
	f := g.create("new", 0)
	if err := f.Allocate(0, 1); !vfs.IsNoSpace(err) {
		t.Fatalf("on a full device: %v", err)
	}
	for i := range 5 {
		must(t, g.Remove(fmt.Sprint("d/", 2*i)))
	}
	must(t, f.Allocate(0, 5*unitBytes)) // in five pieces, after a commit of its own
	want := make([]byte, 9*unitBytes)
	copy(want[unitBytes-3:], "across")
	must(t, f.Sync())
	must(t, vfs.WriteDurable(f, [][]byte{[]byte("across")}, unitBytes-3))
	g = g.cut(nil).reopen()

	const grown = rigBytes + 4*unitBytes
	g.device(grown)
	g.poke(grown-8<<10, []byte(raidMagic))
	_, err := g.Maintain(false)
	must(t, err)
	g.create("new", int64(len(want)))
	if got := g.cut(nil).reopen().files(); got["new"] != string(want) || got["1"] != "old" || len(got) != units-4 {
		t.Fatalf("%d files, or the wrong content", len(got))
	}
	small := newRig(t)
	small.poke(0, g.sb.encode(0))
	if err := small.open(); err == nil || !strings.Contains(err.Error(), "shrunk") {
		t.Fatalf("a device that has shrunk: %v", err)
	}
}

func TestFullTable(t *testing.T) {
	g := newRig(t)
	var err error
	for i := 0; err == nil; i++ {
		_, err = g.Open(fmt.Sprintf("d/%0255d", i), vfs.Create, vfs.ClassOther)
	}
	must(t, g.SyncDir("d"))
	if after := g.cut(nil).reopen(); !vfs.IsNoSpace(err) || len(after.names) != len(g.names) || after.damaged > 0 {
		t.Fatalf("%v; %d of %d names", err, len(after.names), len(g.names))
	}
}

func TestConcurrentUse(t *testing.T) {
	g := newRig(t)
	var all sync.WaitGroup
	for w := range 6 {
		all.Go(func() {
			for i := range 40 {
				name, want := fmt.Sprint("d/", w), fmt.Append(nil, w, i)
				written := vfs.WriteFileAtomic(g.FS, name, want)
				_, kept := g.Maintain(i == 20)
				got, err := vfs.ReadFile(g.FS, name, 100)
				if err := errors.Join(written, kept, err); err != nil || !bytes.Equal(got, want) {
					t.Errorf("%q, %v; want %q", got, err, want)
				}
			}
		})
	}
	all.Wait()
	if got := g.cut(nil).reopen().files(); !maps.Equal(got, g.files()) {
		t.Errorf("after a power cut: %v", got)
	}
}
