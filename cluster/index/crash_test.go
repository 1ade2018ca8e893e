package index_test

import (
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/index/memstore"
	"firn.io/firn/cluster/index/pebblestore"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/testtag"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/internal/vfs/pebblefs"
)

// Minimum coverage of TestCrashAtEveryCall. The test fails if it reaches less.
const (
	indexScriptsLeast = 20
	indexSubsets      = 8 // of the sectors in flight, for each call
	// indexThinned thins out the short run: it cuts the power at one call in this many.
	indexThinned      = 7
	indexCrashesShort = 2000
	indexCrashesLong  = indexCrashesShort * indexThinned
)

// indexStep is a step of a script: a command, or work on the store.
type indexStep int

const (
	stepWrite indexStep = iota
	stepWriteMany
	stepOverwrite
	stepTrim
	stepCheckpoint
	stepFlush
	stepReap
	// stepMove is a collection that moves most blocks.
	stepMove
	// stepMoveInMerge is a collection that reports its moves during a checkpoint.
	stepMoveInMerge
	stepFence
	stepResize
	stepDelete
	// stepNeighbour creates another replica on the same disk, writes to it, and removes the
	// previous one.
	stepNeighbour
)

// indexScripts are workloads of one replica over Pebble on a simulated disk.
var indexScripts = map[string][]indexStep{
	"one checkpoint": {stepWriteMany, stepCheckpoint, stepFlush, stepWriteMany},
	"flush after flush": {stepWrite, stepCheckpoint, stepFlush, stepWrite, stepCheckpoint, stepFlush, stepWrite,
		stepCheckpoint, stepFlush, stepWrite, stepCheckpoint, stepFlush, stepWrite, stepCheckpoint, stepFlush,
		stepWrite, stepCheckpoint, stepFlush},
	"checkpoints without a flush": {stepWriteMany, stepCheckpoint, stepWriteMany, stepCheckpoint, stepOverwrite,
		stepCheckpoint, stepFlush, stepOverwrite, stepCheckpoint},
	"overwritten": {stepWriteMany, stepCheckpoint, stepFlush, stepOverwrite, stepCheckpoint,
		stepFlush, stepOverwrite, stepOverwrite, stepCheckpoint, stepFlush},
	"trimmed and reaped": {stepWriteMany, stepCheckpoint, stepFlush, stepTrim, stepCheckpoint, stepFlush,
		stepReap, stepFlush, stepWriteMany, stepReap, stepCheckpoint, stepFlush},
	"moved and flushed": {stepWriteMany, stepCheckpoint, stepFlush, stepMove, stepCheckpoint, stepFlush,
		stepMove, stepCheckpoint, stepFlush},
	"moved, not flushed": {stepWriteMany, stepCheckpoint, stepFlush, stepMove, stepMove, stepCheckpoint,
		stepOverwrite, stepCheckpoint, stepFlush, stepMove},
	"moved in a merge": {stepWriteMany, stepCheckpoint, stepFlush, stepOverwrite, stepMoveInMerge,
		stepFlush, stepOverwrite, stepMoveInMerge, stepCheckpoint, stepFlush},
	"moved and overwritten": {stepWriteMany, stepCheckpoint, stepMove, stepOverwrite, stepCheckpoint, stepFlush,
		stepMove, stepOverwrite, stepCheckpoint, stepFlush},
	"moved, trimmed and reaped": {stepWriteMany, stepCheckpoint, stepFlush, stepMove, stepTrim, stepCheckpoint,
		stepReap, stepFlush, stepMove, stepCheckpoint, stepFlush},
	"reaped before it was merged": {stepWriteMany, stepCheckpoint, stepFlush, stepOverwrite, stepTrim, stepReap,
		stepCheckpoint, stepFlush, stepReap, stepFlush},
	"attached again and again": {stepWrite, stepFence, stepWrite, stepCheckpoint, stepFlush, stepFence, stepWrite,
		stepFence, stepCheckpoint, stepWrite, stepFlush, stepFence},
	"resized": {stepWriteMany, stepResize, stepCheckpoint, stepFlush, stepResize, stepWrite,
		stepCheckpoint, stepResize, stepFlush, stepCheckpoint, stepFlush},
	"deleted": {stepWriteMany, stepCheckpoint, stepFlush, stepOverwrite, stepDelete,
		stepCheckpoint, stepFlush, stepReap, stepCheckpoint, stepFlush},
	"deleted before a checkpoint": {stepWriteMany, stepDelete, stepReap, stepCheckpoint, stepReap, stepFlush,
		stepReap, stepCheckpoint, stepFlush},
	"neighbours come and go": {stepWrite, stepNeighbour, stepCheckpoint, stepNeighbour, stepFlush, stepWrite,
		stepNeighbour, stepCheckpoint, stepFlush},
	"neighbours and moves": {stepWriteMany, stepNeighbour, stepCheckpoint, stepMove, stepNeighbour, stepFlush,
		stepMove, stepNeighbour, stepCheckpoint, stepFlush},
	"many flushes of one state": {stepWriteMany, stepCheckpoint, stepFlush, stepFlush, stepWrite, stepCheckpoint,
		stepFlush, stepFlush, stepWrite, stepFlush, stepCheckpoint, stepFlush},
	"everything": {stepWriteMany, stepCheckpoint, stepMove, stepFence, stepTrim, stepFlush, stepReap,
		stepResize, stepOverwrite, stepNeighbour, stepCheckpoint, stepMove, stepFlush, stepDelete, stepCheckpoint,
		stepReap, stepFlush},
	"trimmed, written, not flushed": {stepWriteMany, stepCheckpoint, stepFlush, stepTrim, stepWriteMany, stepCheckpoint,
		stepReap, stepOverwrite, stepCheckpoint},
}

// scriptedEntry is an entry of the log, for a replay to apply.
type scriptedEntry struct {
	cmd wire.Command
	at  seglog.Location
}

// indexRun is a script in progress.
type indexRun struct {
	t        *testing.T
	g        *group
	rnd      *rand.Rand
	log      []scriptedEntry // entry i has index firstIndex+1+i
	sums     []uint64        // sums[i] is the digest after entry i
	epoch    block.Epoch
	settings block.SettingsCounter
	moved    seglog.SegmentID // where the last blocks were moved to; 0 if none were
	// neighbour is another replica on the disk.
	neighbour *index.Replica
	beside    block.GroupID
	// durable is the applied index of the last checkpoint that a flush has made durable.
	durable, saved atomic.Uint64
}

func (x *indexRun) command(cmd wire.Command) {
	x.t.Helper()
	x.log = append(x.log, scriptedEntry{cmd, x.g.at})
	x.g.want(wire.OutcomeApplied, cmd)
	sum, err := x.g.r.Digest()
	if err != nil {
		x.t.Fatal(err)
	}
	x.sums = append(x.sums, sum)
}

// next makes cmd the next operation of the current epoch.
func (x *indexRun) next(cmd wire.Command) wire.Command {
	cmd = x.g.next(cmd)
	cmd.Epoch, cmd.Nonce = x.epoch, block.Nonce(x.epoch)
	return cmd
}

// found returns moves of most blocks, as a collection would report them.
func (x *indexRun) found() (ms []seglog.Move) {
	x.moved = max(x.moved, 100) + 1
	at := uint16(0)
	for c := range block.Chunk(3) {
		for i, r := range x.g.scan(index.Query{Volume: vol, Generation: block.GenerationLatest, Chunk: c, Count: 200}) {
			if r.State != block.Data || i%3 == 0 {
				continue
			}
			ms = append(ms, seglog.Move{From: r.Location.At, To: seglog.Location{Segment: x.moved, Block: at},
				Record: seglog.Record{Key: key, Volume: vol, Chunk: c, Block: r.Block, Written: r.Written,
					CRCs: slices.Clone(r.CRCs)}})
			at += r.Count
		}
	}
	return ms
}

// beget removes the other replica on the disk, if there is one, and creates the next.
func (x *indexRun) beget() {
	if x.neighbour != nil {
		x.g.do(x.g.db.StartRemove(x.neighbour))
	}
	x.beside++
	var err error
	if x.neighbour, err = x.g.db.Create(seglog.ReplicaKey{Group: 10 + x.beside, Replica: 1},
		index.Creation{Index: firstIndex, Term: firstTerm}); err != nil {
		x.t.Fatal(err)
	}
	for i, cmd := range []wire.Command{fence(1, 1), write(1, 1, 1, 5)} {
		cmd.Volume = vol
		if _, err := x.neighbour.Apply(firstIndex+1+uint64(i), firstTerm, &cmd,
			seglog.Location{Segment: 50, Block: uint16(x.beside)}); err != nil {
			x.t.Fatal(err)
		}
	}
	x.g.do(x.neighbour.StartCheckpoint())
}

func (x *indexRun) step(s indexStep) {
	x.t.Helper()
	put := func(n int, within int) {
		for range n {
			cmd := x.next(write(1, 0, 0, block.Index(x.rnd.IntN(within))))
			cmd.Chunk = block.Chunk(x.rnd.IntN(3))
			x.command(cmd)
		}
	}
	switch s {
	case stepWrite:
		put(2, 200)
	case stepWriteMany:
		put(30, 200)
	case stepOverwrite:
		put(20, 20)
	case stepTrim:
		x.command(x.next(wire.Command{Type: wire.CmdMark, Chunk: 1, ToChunk: 2}))
	case stepCheckpoint:
		at, _ := x.g.r.Applied()
		x.g.checkpoint()
		x.saved.Store(at)
	case stepFlush:
		saved := x.saved.Load()
		x.g.flush()
		x.durable.Store(saved)
	case stepReap:
		if j := x.g.r.StartReap(100); j != nil {
			x.g.do(j)
		}
	case stepMove:
		x.g.db.ApplyMoves(x.found())
	case stepMoveInMerge:
		ms := x.found()
		at, _ := x.g.r.Applied()
		j := x.g.r.StartCheckpoint()
		j.Run()
		x.g.db.ApplyMoves(ms)
		if err := j.Finish(); err != nil {
			x.t.Fatal(err)
		}
		x.saved.Store(at)
	case stepFence:
		x.epoch++
		x.command(fence(x.epoch, block.Nonce(x.epoch)))
	case stepResize:
		x.settings++
		x.command(wire.Command{Type: wire.CmdResize, Size: 1<<30 + int64(x.settings)<<20, Settings: x.settings,
			VolumeValue: []byte{byte(x.settings)}})
	case stepDelete:
		x.command(wire.Command{Type: wire.CmdDelete})
	case stepNeighbour:
		x.beget()
	}
}

// run carries out the whole script on a store.
func (x *indexRun) run(steps []indexStep, store index.Store) {
	x.t.Helper()
	x.g = newGroup(x.t, store)
	x.checkpointNew()
	x.step(stepFence)
	for _, s := range steps {
		x.step(s)
	}
}

// checkpointNew makes a new replica durable, as a node does before it reports the replica.
func (x *indexRun) checkpointNew() {
	x.step(stepCheckpoint)
	x.step(stepFlush)
}

// verifyCrash opens what a crash left, compares it with the script's state at that index, and
// applies the rest of the log.
//
// A crash during the first creation of the store may leave one that does not open (born is false).
// It never held anything, and a node would create it again.
func verifyCrash(t *testing.T, fs *vfs.Sim, born bool, durable uint64, log []scriptedEntry, sums []uint64) {
	open := func() (*pebblestore.Store, error) {
		return pebblestore.Open("/index", pebblestore.Options{FS: pebblefs.New(fs, vfs.ClassIndex),
			MemTableBytes: 64 << 10, CacheBytes: 1 << 20})
	}
	store, err := open()
	if err != nil && !born {
		if err := fs.RemoveAll("/index"); err != nil {
			t.Fatal(err)
		}
		if err := fs.MkdirAll("/index"); err != nil {
			t.Fatal(err)
		}
		store, err = open()
	}
	if err != nil {
		t.Fatalf("open after a crash: %v", err)
	}
	db, err := index.Open(store, index.Options{})
	if err != nil {
		t.Fatalf("open after a crash: %v", err)
	}
	if db.Replica(key) == nil && durable > 0 {
		t.Fatalf("the replica is gone, it was durable at %d", durable)
	}
	if r := db.Replica(key); r != nil {
		at, _ := r.Applied()
		if at < durable {
			t.Fatalf("came back at %d, %d was durable", at, durable)
		}
		check := func() {
			sum, err := r.Digest()
			at, _ := r.Applied()
			if err != nil || at > firstIndex && sum != sums[at-firstIndex-1] {
				t.Fatalf("at %d: digest %x, %v; it was %x", at, sum, err, sums[at-firstIndex-1])
			}
			if err := errors.Join(db.CheckLive(false), db.CheckSaved()); err != nil {
				t.Fatalf("at %d: %v", at, err)
			}
		}
		check()
		for i := at - firstIndex; i < uint64(len(log)); i++ {
			cmd := log[i].cmd
			cmd.Volume = vol
			if _, err := r.Apply(firstIndex+1+i, firstTerm, &cmd, log[i].at); err != nil {
				t.Fatal(err)
			}
		}
		check()
	}
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
	if err := store.Close(); err != nil {
		t.Fatal(err)
	}
}

// TestCrashAtEveryCall cuts the power at each call by which Pebble changes the disk. It then opens
// what remains for several subsets of the sectors in flight. Nothing durable may be missing, the
// state must be the one at its index, and the rest of the log must lead to the script's final
// state.
func TestCrashAtEveryCall(t *testing.T) {
	step, promised := indexThinned, int64(indexCrashesShort)
	if testtag.Long {
		step, promised = 1, indexCrashesLong
	}
	var calls, crashes atomic.Int64
	t.Run("scripts", func(t *testing.T) {
		for name, steps := range indexScripts {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				whole := &indexRun{t: t, settings: 1, rnd: rand.New(rand.NewPCG(1, 2))}
				whole.run(steps, memstore.New())

				disk := vfs.NewSim(0)
				if err := disk.MkdirAll("/index"); err != nil {
					t.Fatal(err)
				}
				x := &indexRun{t: t, settings: 1, rnd: rand.New(rand.NewPCG(1, 2))}
				var born atomic.Bool
				tap := &tappedFS{FS: disk, before: func(n int) {
					calls.Add(1)
					if n%step != 0 {
						return
					}
					durable := x.durable.Load() // read before the cut, since it can only rise
					for seed := range uint64(indexSubsets) {
						verifyCrash(t, disk.Crash(rand.New(rand.NewPCG(seed, uint64(n)))), born.Load(), durable,
							whole.log, whole.sums)
						crashes.Add(1)
					}
				}}
				store, err := pebblestore.Open("/index",
					pebblestore.Options{FS: pebblefs.New(tap, vfs.ClassIndex), MemTableBytes: 64 << 10,
						CacheBytes: 1 << 20})
				if err != nil {
					t.Fatal(err)
				}
				born.Store(true)
				x.run(steps, store)
				if err := x.g.db.Close(); err != nil {
					t.Fatal(err)
				}
				if err := store.Close(); err != nil {
					t.Fatal(err)
				}
			})
		}
	})
	t.Logf("measured: %d scripts of the index, %d calls that change its disk, power cut at every %d. call with %d subsets of sectors each: %d crashes",
		len(indexScripts), calls.Load(), step, indexSubsets, crashes.Load())
	if len(indexScripts) < indexScriptsLeast || crashes.Load() < promised {
		t.Errorf("promised are %d scripts and %d crashes", indexScriptsLeast, promised)
	}
}

// tappedFS calls before ahead of each call that changes anything, with a rising number and one at a
// time.
type tappedFS struct {
	vfs.FS
	mu     sync.Mutex
	n      int
	before func(n int)
}

func (f *tappedFS) tap() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.before(f.n)
	f.n++
}

func (f *tappedFS) Open(name string, flags vfs.Flags, c vfs.Class) (vfs.File, error) {
	if flags&(vfs.Create|vfs.Truncate) != 0 {
		f.tap()
	}
	file, err := f.FS.Open(name, flags, c)
	if err != nil {
		return nil, err
	}
	return tappedFile{file, f}, nil
}

func (f *tappedFS) Remove(name string) error    { f.tap(); return f.FS.Remove(name) }
func (f *tappedFS) RemoveAll(name string) error { f.tap(); return f.FS.RemoveAll(name) }
func (f *tappedFS) Rename(from, to string) error {
	f.tap()
	return f.FS.Rename(from, to)
}
func (f *tappedFS) MkdirAll(dir string) error { f.tap(); return f.FS.MkdirAll(dir) }
func (f *tappedFS) SyncDir(dir string) error  { f.tap(); return f.FS.SyncDir(dir) }

type tappedFile struct {
	vfs.File
	fs *tappedFS
}

func (f tappedFile) WriteAt(p []byte, off int64) (int, error) {
	f.fs.tap()
	return f.File.WriteAt(p, off)
}
func (f tappedFile) WriteAtv(p [][]byte, off int64) (int, error) {
	f.fs.tap()
	return f.File.WriteAtv(p, off)
}
func (f tappedFile) Sync() error                 { f.fs.tap(); return f.File.Sync() }
func (f tappedFile) Allocate(off, n int64) error { f.fs.tap(); return f.File.Allocate(off, n) }
func (f tappedFile) Truncate(size int64) error   { f.fs.tap(); return f.File.Truncate(size) }
