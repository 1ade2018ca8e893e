package index_test

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/index/memstore"
	"firn.io/firn/cluster/index/pebblestore"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// withSnapshots returns a volume whose blocks were all written 101 times, 4 KiB at a time, so that the
// store has the same history for any number of snapshots. One was taken before each of the last passes.
// If sparse is set, only the first pass wrote the last block of each cell.
func withSnapshots(t testing.TB, store index.Store, blocks uint64, snapshots int, sparse bool) *bench {
	l := &bench{extents: blocks}
	l.start(t, store)
	l.want(wire.OutcomeApplied, wire.Command{Type: wire.CmdFeature, Feature: feature.CurrentGroupLevel()})
	l.index++
	const passes = 101
	for g := range passes {
		if g == 0 || g >= passes-snapshots {
			l.cmd.Generation++
		}
		for at := range blocks {
			if g == 0 || !sparse || at%16 != 15 {
				l.writeAt(at)
			}
		}
		if g%10 == 0 {
			l.merge()
		}
	}
	return l
}

// BenchmarkSnapshots measures what snapshots cost their volume: a look-up of the last block of a
// cell, and the merge of a write that is alone in its cell.
func BenchmarkSnapshots(b *testing.B) {
	const blocks = 4 * block.BlocksPerChunk
	for _, sparse := range []bool{false, true} {
		for _, snapshots := range []int{0, 10, 100} {
			b.Run(fmt.Sprintf("sparse=%v/%d", sparse, snapshots), func(b *testing.B) {
				store, err := pebblestore.Open(b.TempDir(), pebblestore.Options{})
				if err != nil {
					b.Fatal(err)
				}
				l := withSnapshots(b, store, blocks, snapshots, sparse)
				rng := rand.New(rand.NewPCG(9, 10))
				b.Run("lookup", func(b *testing.B) {
					begin := cpu()
					for range b.N {
						l.inspect(b, rng.Uint64N(blocks)|15)
					}
					reportCPU(b, "cpu-ns/op", cpu()-begin)
				})
				b.Run("merge", func(b *testing.B) {
					begin := cpu()
					for i := range b.N {
						at := uint64(i) * 16 % blocks
						if l.writeAt(at + rng.Uint64N(15)); at == blocks-16 || i == b.N-1 {
							l.merge()
						}
					}
					reportCPU(b, "cpu-ns/op", cpu()-begin)
				})
				if err := l.db.Close(); err != nil {
					b.Fatal(err)
				}
				if err := store.Close(); err != nil {
					b.Fatal(err)
				}
			})
		}
	}
}

// countingStore counts the steps and seeks of all its iterators.
type countingStore struct {
	index.Store
	steps int
}

type countingSnapshot struct {
	index.Snapshot
	of *countingStore
}

type countingIterator struct {
	index.Iterator
	of *countingStore
}

func (s *countingStore) Snapshot() index.Snapshot { return countingSnapshot{s.Store.Snapshot(), s} }

func (s countingSnapshot) Iterate(from, to []byte) (index.Iterator, error) {
	it, err := s.Snapshot.Iterate(from, to)
	return countingIterator{it, s.of}, err
}

func (it countingIterator) Seek(key []byte) bool { it.of.steps++; return it.Iterator.Seek(key) }
func (it countingIterator) Next() bool           { it.of.steps++; return it.Iterator.Next() }

// Reads and writes of a volume pass no more records of the index if it has snapshots.
func TestSnapshotsCostNoSteps(t *testing.T) {
	t.Parallel()
	const blocks = 64
	steps := func(snapshots int, sparse bool) (lookups, merges int) {
		store := &countingStore{Store: memstore.New()}
		l := withSnapshots(t, store, blocks, snapshots, sparse)
		store.steps = 0
		for at := range uint64(blocks) {
			l.inspect(t, at)
		}
		lookups, store.steps = store.steps, 0
		for at := uint64(0); at < blocks; at += 5 {
			l.writeAt(at)
		}
		l.merge()
		return lookups, store.steps
	}
	lookups, merges := steps(0, false)
	for _, sparse := range []bool{false, true} {
		if l, m := steps(100, sparse); l > lookups || m > merges {
			t.Errorf("sparse=%v: look-ups take %d steps and a merge %d; without snapshots %d and %d", sparse, l, m,
				lookups, merges)
		}
	}
}
