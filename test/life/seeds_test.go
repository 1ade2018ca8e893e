//go:build system || long

package life

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// fixedSeeds are those of `make test-system`. They have no races.
var fixedSeeds = []uint64{10, 11, 12, 13, 111, 503}

func TestSeeds(t *testing.T) {
	t.Parallel()
	seeds := chosenOr(t, fixedSeeds)
	first := rand.Uint64N(1e9) // seeds in a row have all climates
	for i := range uint64(*freshCount) {
		seeds = append(seeds, first+i)
	}
	for i := range uint64(*freshCount / 3) {
		base := first/10000*10000 + (first+i)%500
		seeds = append(seeds, base+firstWithClaims, base+firstWithSites)
	}
	p := examine(t, process.Firn)
	each(t, seeds, func(t *testing.T, seed uint64, idle func()) {
		w := newWorld(t, p, seed, *goOn)
		parts := []func(){w.live, w.end}
		if *emptyTier {
			parts = append(parts, idle, w.awaitEmptyTier)
		}
		w.try(parts...)
		if len(w.violations) == 0 {
			return
		}
		v := w.violations[0]
		replay := fmt.Sprintf("go test -tags system ./test/life -run TestSeeds -v -seed %d -steps %d", seed,
			w.climate.steps)
		if *firnPath != "" {
			replay += " -firn " + *firnPath
		}
		t.Errorf("seed %d, step %d: %s: %s\n\n%s\n\nreplay it with: %s", seed, v.step, v.kind, v.text,
			strings.Join(w.history, "\n"), replay)
	})
}
