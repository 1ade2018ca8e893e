package index

import (
	"maps"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"firn.io/firn/internal/block"
)

// TestRetention compares a retention with a set of generations, through drops, new generations, and
// its encoding.
func TestRetention(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		r, now := viewRetention{}, block.Generation(rapid.IntRange(1, 12).Draw(t, "current"))
		kept := map[block.Generation]bool{}
		for g := range now {
			kept[g] = true
		}
		for range rapid.IntRange(0, 8).Draw(t, "drops") {
			g := block.Generation(rapid.IntRange(0, int(now)+2).Draw(t, "dropped"))
			for next := max(now, g+1); now < next; now++ {
				kept[now] = true
			}
			delete(kept, g)
			var ok bool
			if r, ok = r.drop(g, now); !ok {
				t.Fatal("the list is too long")
			}
			list, rest, ok := decodeRetained(append(r.appendList(nil), 7))
			if !ok || !slices.Equal(rest, []byte{7}) || !slices.Equal(list, r.list) {
				t.Fatalf("%+v is decoded as %+v", r.list, list)
			}
		}
		for a := range now {
			for b := a; b <= now; b++ {
				want := false
				for g := a; g < b; g++ {
					want = want || kept[g]
				}
				if r.needs(a, b) != want {
					t.Fatalf("%+v: some generation of [%d, %d) is retained: %v, want %v", r, a, b, !want, want)
				}
			}
		}
		want := slices.Sorted(maps.Keys(kept))
		if got := r.newest(now, 5); !slices.Equal(got, want[max(0, len(want)-5):]) {
			t.Fatalf("%+v: the newest are %v of %v", r, got, want)
		}
	})
}

// TestDropInAGroupThatIsNew: a volume that had thousands of snapshots grows into a new group, where
// removing one of the last works as anywhere else.
func TestDropInAGroupThatIsNew(t *testing.T) {
	t.Parallel()
	r, ok := new(viewRetention).drop(700_000, 1_000_000)
	if !ok || len(r.list) != 2 || r.needs(700_000, 700_001) || !r.needs(699_999, 700_000) {
		t.Errorf("after one drop: %+v, %v", r.list, ok)
	}
}

// TestRetainedOneByOne decodes a list of a build that had no runs.
func TestRetainedOneByOne(t *testing.T) {
	t.Parallel()
	p := []byte{4, 0}
	for _, g := range []uint32{3, 4, 5, 9} {
		p = appendUint32(p, g)
	}
	list, rest, ok := decodeRetained(p)
	if !ok || len(rest) > 0 || !slices.Equal(list, []genRun{{3, 5}, {9, 9}}) {
		t.Errorf("%+v, %v", list, ok)
	}
}
