//go:build long

package life

import (
	"cmp"
	"flag"
	"maps"
	"slices"
	"sync"
	"testing"

	"firn.io/firn/test/process"
)

// faultyRelease destroyed data, and called lost backups good, in ways that no other test had shown.
const faultyRelease = "53edff99"

var releasePath = flag.String("release", "", "a build of "+faultyRelease+" (default: built from the history)")

// tellingSeeds have found seven kinds of its faults, within these numbers of steps. Entries for commands and flags
// that it lacks do not change their sequences.
var tellingSeeds = map[uint64]int{21: 45, 22: 12, 40: 5, 41: 60, 50: 55}

// TestFindsTheFaultsOfARelease tests the test: its sequences and invariants must find five kinds of faults there.
func TestFindsTheFaultsOfARelease(t *testing.T) {
	path := *releasePath
	if path == "" {
		path = process.Released(t, faultyRelease)
	}
	p := examine(t, path)
	var mu sync.Mutex
	found := map[kind]bool{}
	each(t, chosenOr(t, slices.Sorted(maps.Keys(tellingSeeds))), func(t *testing.T, seed uint64, _ func()) {
		w := newWorld(t, p, seed, true)
		w.climate.steps = cmp.Or(tellingSeeds[seed], w.climate.steps)
		w.try(w.live)
		mu.Lock()
		defer mu.Unlock()
		for _, v := range w.violations {
			t.Logf("step %d: %s: %s", v.step, v.kind, v.text)
			found[v.kind] = true
		}
	})
	if kinds := slices.Sorted(maps.Keys(found)); len(kinds) < 5 {
		t.Errorf("the seeds find only %q. If the table's entries have changed, record other seeds", kinds)
	}
	process.Measured(t, "test/life finds %d kinds of faults in %s", len(found), faultyRelease)
}
