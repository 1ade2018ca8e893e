package index_test

import (
	"errors"
	"maps"
	"math/rand/v2"
	"testing"

	"pgregory.net/rapid"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/index/memstore"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// journaling makes the smallest disk large enough for journals.
var journaling = index.Options{JournalSegments: 1}

// Stored bytes, as on the page of the format. The last two are for the first replica of a disk.
const (
	journalFormatKey = "\x00\x00\x00\x00\x01\x05\x00\x00\x00"
	livePrefix       = "\x00\x00\x00\x01\x06"
	journalPrefix    = "\x00\x00\x00\x01\x0f"
)

// recordsOf returns the records whose keys have a prefix.
func recordsOf(t testing.TB, s index.Store, prefix string) map[string]string {
	t.Helper()
	snap := s.Snapshot()
	it, err := snap.Iterate([]byte(prefix), []byte(prefix+"\xff"))
	if err != nil {
		t.Fatal(err)
	}
	all := map[string]string{}
	for ok := it.Seek([]byte(prefix)); ok; ok = it.Next() {
		all[string(it.Key())] = string(it.Value())
	}
	if err := errors.Join(it.Err(), it.Close(), snap.Close()); err != nil {
		t.Fatal(err)
	}
	return all
}

func reopen(t testing.TB, s index.Store, o index.Options) *index.DB {
	t.Helper()
	db, err := index.Open(s, o)
	if err != nil {
		t.Fatal(err)
	}
	return db
}

// writeAt writes block n of the volume to a place in the log.
func (g *group) writeAt(n int, at seglog.Location) {
	cmd := g.next(write(1, 0, 0, block.Index(n%block.BlocksPerChunk)))
	cmd.Chunk, g.at = block.Chunk(n/block.BlocksPerChunk), at
	g.want(wire.OutcomeApplied, cmd)
}

// TestLiveBitsFollowAModel lets two replicas take turns at the same few places, in several bands.
func TestLiveBitsFollowAModel(t *testing.T) {
	t.Parallel()
	var places []seglog.Location
	for _, s := range []seglog.SegmentID{1, 255, 256, 257, 70000, 1<<32 - 1} {
		for _, b := range []uint16{0, 1, 63, 64, 1000} {
			places = append(places, seglog.Location{Segment: s, Block: b})
		}
	}
	type owner struct{ replica, block int }
	rapid.Check(t, func(rt *rapid.T) {
		store := memstore.New()
		db := reopen(t, store, journaling)
		db.AllowJournal(true)
		model := map[seglog.Location]owner{}
		var groups [2]*group
		create := func(i int) {
			r, err := db.Create(seglog.ReplicaKey{Group: block.GroupID(i + 1)}, index.Creation{})
			if err != nil {
				rt.Fatal(err)
			}
			groups[i] = &group{t: t, r: r}
			groups[i].want(wire.OutcomeApplied, fence(1, 1))
			groups[i].checkpoint()
		}
		create(0)
		create(1)
		overwrite := func(rt *rapid.T) {
			i, taken := rapid.IntRange(0, 1).Draw(rt, "replica"), maps.Clone(model)
			for _, at := range rapid.SliceOfN(rapid.SampledFrom(places), 1, 8).Draw(rt, "places") {
				if _, ok := taken[at]; !ok {
					o := owner{i, rapid.IntRange(0, 7).Draw(rt, "block")}
					groups[i].writeAt(o.block, at)
					maps.DeleteFunc(model, func(_ seglog.Location, x owner) bool { return x == o })
					model[at], taken[at] = o, o
				}
			}
			if j := groups[i].r.StartCheckpoint(); j != nil {
				groups[i].do(j)
			}
		}
		rt.Repeat(map[string]func(*rapid.T){
			"write": overwrite, "write2": overwrite, "write3": overwrite, "write4": overwrite,
			"remove": func(rt *rapid.T) {
				i := rapid.IntRange(0, 1).Draw(rt, "replica")
				groups[i].do(db.StartRemove(groups[i].r))
				maps.DeleteFunc(model, func(_ seglog.Location, x owner) bool { return x.replica == i })
				create(i)
			},
			"restart": func(rt *rapid.T) {
				how := rapid.IntRange(0, 5).Draw(rt, "how")
				store = store.Crash(store.Unflushed())
				db = reopen(t, store, index.Options{JournalSegments: 1, NoJournal: how == 5})
				db.AllowJournal(how != 4)
				for _, g := range groups {
					g.r = db.Replica(g.r.Key())
				}
			},
			"": func(rt *rapid.T) {
				for _, db := range []*index.DB{db, reopen(t, store, journaling)} {
					for _, at := range places {
						if _, want := model[at]; db.Live(at.Segment, at.Block) != want {
							rt.Fatalf("the live bit of %v is %v", at, !want)
						}
					}
					used := (db.Replicas()[0].Usage(vol) + db.Replicas()[1].Usage(vol)) / block.Size
					if want := int64(len(model)); db.LiveTotal() != want || used != want {
						rt.Fatalf("%d blocks are live and %d used, want %d", db.LiveTotal(), used, want)
					}
				}
			},
		})
	})
}

// scatter writes blocks at random and makes a checkpoint. They lie in the given number of segments, 64 ids apart.
// Rounds are counted from 0.
func (g *group) scatter(round, writes, segments int) {
	rng := rand.New(rand.NewPCG(1, uint64(round)))
	for i := range writes {
		g.writeAt(rng.IntN(2000), seglog.Location{Segment: seglog.SegmentID(1 + 64*rng.IntN(segments)),
			Block: uint16(round*writes + i)})
	}
	g.checkpoint()
}

// TestJournalsStayShort also checks that they save work, and that no checkpoint has to fold them all.
func TestJournalsStayShort(t *testing.T) {
	t.Parallel()
	const segments, rounds = 64, 120
	g := newGroup(t, memstore.New())
	g.want(wire.OutcomeApplied, fence(1, 1))
	var before map[string]string
	for round := range rounds {
		g.scatter(round, 100, segments)
		now, rewritten := recordsOf(t, g.store, livePrefix), 0
		for k, v := range now {
			if before[k] != v {
				rewritten++
			}
		}
		before = now
		if entries := len(recordsOf(t, g.store, journalPrefix)); rewritten > segments/4 || entries > 4*segments {
			t.Fatalf("round %d has rewritten %d of %d records, and left %d entries", round, rewritten, segments,
				entries)
		}
	}
	if err := reopen(t, g.store, journaling).CheckLive(true); err != nil {
		t.Fatal(err)
	}
}

func TestSmallDisksKeepTheirFormat(t *testing.T) {
	t.Parallel()
	g := newGroup(t, memstore.New())
	g.want(wire.OutcomeApplied, fence(1, 1))
	g.checkpoint()
	g.db = reopen(t, g.store, index.Options{})
	g.db.AllowJournal(true)
	g.r = g.db.Replica(key)
	for n := 1; n <= index.DefaultJournalSegments; n++ {
		g.writeAt(n, seglog.Location{Segment: seglog.SegmentID(n)})
		g.checkpoint()
		if raised := len(recordsOf(t, g.store, journalFormatKey)) > 0; raised != (n == index.DefaultJournalSegments) {
			t.Fatalf("with %d segments, the format is raised: %v", n, raised)
		}
	}
}

// TestJournalsComeAndGo takes a store without journals to version 5 and back, with a crash at each flush of the way
// back. It must end with the bytes of a store that has never had any.
func TestJournalsComeAndGo(t *testing.T) {
	t.Parallel()
	stores := [2]*memstore.Store{memstore.New(), memstore.New()}
	for i, store := range stores {
		g := newGroup(t, store)
		g.want(wire.OutcomeApplied, fence(1, 1))
		for round := range 4 {
			g.db.AllowJournal(i == 1 && round > 0)
			g.scatter(round, 500, 700)
		}
		g.flush()
	}
	want := recordsOf(t, stores[0], "")
	for cut, done := 1, false; !done; cut++ {
		store, flushes := stores[1].Crash(0), 0
		store.BeforeFlush(func() error {
			if flushes++; flushes == cut {
				return block.Errorf(block.NoSpace, "the file system is full")
			}
			return nil
		})
		_, err := index.Open(store, index.Options{NoJournal: true})
		if done = err == nil; done && (flushes < 3 || !maps.Equal(recordsOf(t, store.Crash(0), ""), want)) {
			t.Fatalf("the way back took %d flushes, or is not durable", flushes)
		}
		for kept := range store.Unflushed() + 1 {
			left := store.Crash(kept)
			if len(recordsOf(t, left, journalPrefix)) > 0 && len(recordsOf(t, left, journalFormatKey)) == 0 {
				t.Fatalf("flush %d: there are journals, and the format does not say so", cut)
			}
			if err := reopen(t, left, index.Options{NoJournal: true}).CheckLive(true); err != nil {
				t.Fatalf("flush %d: %v", cut, err)
			}
			if !maps.Equal(recordsOf(t, left, ""), want) {
				t.Fatalf("flush %d: the store differs from one that never had journals", cut)
			}
		}
	}
}

// TestStoredJournal pins the bytes of version 5.
func TestStoredJournal(t *testing.T) {
	t.Parallel()
	const first = journalPrefix + "\x00\x00\x00\x01\x00\x00\x00\x00"
	const second = journalPrefix + "\x00\x00\x00\x01\x00\x00\x00\x01"
	g := newGroup(t, memstore.New())
	g.checkpoint()
	b := g.store.NewBatch()
	for k, v := range map[string]string{
		journalFormatKey: "\x05\x00\x00\x00",
		livePrefix + "\x00\x00\x01\x02\x00\x00\x00\x00\x00\x00\x00\x00": "\x02\x07\x00\x09\x00", // 7 and 9
		first:  "\x00\x02\x07\x00" + "\x03\x02\x00\x01\x0d\x00", // clears 7; sets 256, 258 and 259
		second: "\x02\x02\x02\x01\x03\x00" + "\x01\x02\x03\x01", // clears 258 and 259; sets 259
	} {
		b.Set([]byte(k), []byte(v))
	}
	if err := g.store.Commit(b); err != nil {
		t.Fatal(err)
	}
	db := reopen(t, g.store, index.Options{})
	if db.LiveTotal() != 3 || !db.Live(258, 9) || !db.Live(258, 256) || !db.Live(258, 259) {
		t.Errorf("%d blocks are live, want 9, 256 and 259 of segment 258", db.LiveTotal())
	}
	b = g.store.NewBatch()
	b.Delete([]byte(first))
	if err := g.store.Commit(b); err != nil {
		t.Fatal(err)
	}
	if _, err := index.Open(g.store, index.Options{}); !errors.Is(err, block.Corrupt) {
		t.Errorf("a journal with a gap opens with %v", err)
	}
}
