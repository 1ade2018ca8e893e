//go:build e2e || system || long

package life

import (
	"flag"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"firn.io/firn/internal/testtag"
	"firn.io/firn/nbd/wire"
	"firn.io/firn/test/process"
)

var (
	seedList   = flag.String("seed", "", "run these seeds, separated by commas, instead of the fixed ones")
	freshCount = flag.Int("fresh", testtag.Pick(0, 0, 10), "how many fresh seeds to add")
	stepCount  = flag.Int("steps", 0, "steps of each run (default: those of its climate)")
	firnPath   = flag.String("firn", "", "the program under test (default: built from this tree)")
	goOn       = flag.Bool("go-on", false, "go on after violations that leave the model intact")
	trace      = flag.Bool("trace", false, "print each step at once")
	emptyTier  = flag.Bool("empty-tier", testtag.Long, "wait until the tier is empty, which takes up to 20 minutes")
	patience   = flag.Duration("patience", process.Patience, "how long to wait for what must come")
)

func TestMain(m *testing.M) {
	flag.Parse()
	os.Setenv("AWS_ACCESS_KEY_ID", tierKey)
	os.Setenv("AWS_SECRET_ACCESS_KEY", "secret")
	if process.Firn = *firnPath; process.Firn != "" {
		os.Exit(m.Run())
	}
	os.Exit(process.Main(m))
}

// operations is the table. A new feature joins with an entry in one of its parts.
var operations = slices.Concat(volumeOperations, snapshotOperations, backupOperations, clusterOperations,
	iscsiOperations, accessOperations, quotaOperations, keyOperations, storeOperations, liveOperations,
	standbyOperations, notifyOperations, csiOperations)

// theme is a set of features.
type theme uint

const (
	volumes theme = 1 << iota
	backups
	cold
	full
	etcd
	teams  // principals, grants and quotas
	sites  // a second cluster, and all that gateways do with a store
	claims // calls of Kubernetes to the CSI controller
	always = ^(teams | sites | claims)
)

// climate is what a run is mostly about. A run that drew from everything alike would rarely get deep into anything.
type climate struct {
	themes       theme
	steps, nodes int
	cache        string
	// races is set if commands also meet, and are killed, at moments that the seed does not determine.
	races bool
	// encrypted is set if both stores are.
	encrypted bool
}

const firstWithClaims, firstWithSites = 8000, 9000

// climateOf takes the themes from the last digit of a seed. Seeds that end with 5 to 9 have races.
// Those that end with 500 to 999 have teams. With 1, 3, 6 or 8 as the hundreds, the stores are encrypted.
// Those that end with 8000 to 8499 have claims, and 9000 to 9499 two sites.
func climateOf(seed uint64) climate {
	c := []climate{
		{themes: volumes, steps: 70, nodes: 4, cache: "16M"},
		{themes: backups, steps: 70, nodes: 1, cache: "0"},
		{themes: cold | full, steps: 36, nodes: 1, cache: "0"},
		{themes: etcd, steps: 36, nodes: 1, cache: "0"},
		{themes: always, steps: 100, nodes: 3, cache: "16M"},
	}[seed%5]
	c.races = seed%10 >= 5
	c.encrypted = seed/100%5%2 == 1
	if seed%1000 >= 500 {
		c.themes |= teams | volumes
	} else if seed%10000 >= firstWithSites {
		// On full disks, the work of gateways waits for ever.
		c.themes, c.steps, c.nodes = c.themes&^full|sites, 80, 1
	} else if seed%10000 >= firstWithClaims {
		c.themes |= claims
	}
	if *stepCount > 0 {
		c.steps = *stepCount
	}
	return c
}

func (c climate) weight(op operation) float64 {
	switch {
	case op.theme&c.themes != 0:
		return op.weight
	case op.costly:
		return 0
	}
	return op.weight / 8
}

func newWorld(t *testing.T, p *program, seed uint64, goesOn bool) *world {
	w := &world{t: t, program: p, seed: seed, climate: climateOf(seed), dir: t.TempDir(), store: newStore(),
		copies: map[string]*siteCopy{}, sources: map[string]*backup{}, pruned: map[string]bool{},
		past: map[string]content{}, lastListed: map[string]*listedVolume{},
		decoded: map[*object]decoded{}, begun: time.Now(), goesOn: goesOn}
	w.site = w.newSite()
	w.sites = []*site{w.site}
	t.Cleanup(w.store.Close)
	return w
}

// try runs parts of a life, until one of them ends with a violation.
func (w *world) try(parts ...func()) {
	defer func() {
		for _, w.site = range w.sites {
			w.disconnect(func(*nbdClient) bool { return true })
		}
		if r := recover(); r != nil && r != (over{}) {
			panic(r)
		}
	}()
	for _, part := range parts {
		part()
	}
}

// live starts a cluster with two volumes, and takes the steps.
func (w *world) live() {
	w.start()
	for i := range 2 {
		d := w.dice(fmt.Sprint("first volume ", i))
		name, _ := w.newName(d)
		size := d.size()
		w.alone(&step{args: []string{"volume", "create", name, fmt.Sprint(size)},
			does: []effect{adds(name, content{make(image, size/sector)})}})
		v := w.model.byName(name) // the first one, if its name was drawn again
		w.alone(w.write(v, wire.CmdWrite, 0, min(size, v.data.size())-mib, w.stamp()))
	}
	if w.climate.themes&teams != 0 {
		w.formTeams()
	}
	if w.climate.themes&sites != 0 {
		w.addSecondSite()
	}
	for w.number = 1; w.number <= w.climate.steps; w.number++ {
		w.advance()
	}
}

// each runs seeds as subtests, seedsAtOnce at a time. They mostly wait, so there may be more of them than cores.
// One that calls idle lets the next one begin.
func each(t *testing.T, seeds []uint64, run func(t *testing.T, seed uint64, idle func())) {
	var running sync.WaitGroup
	turns := make(chan struct{}, seedsAtOnce)
	for _, seed := range seeds {
		turns <- struct{}{}
		idle := sync.OnceFunc(func() { <-turns })
		running.Go(func() {
			defer idle()
			t.Run(fmt.Sprint(seed), func(t *testing.T) { run(t, seed, idle) })
		})
	}
	running.Wait()
}

const seedsAtOnce = 4

// chosenOr returns the seeds of -seed, or else the given ones.
func chosenOr(t *testing.T, given []uint64) (seeds []uint64) {
	if *seedList == "" {
		return slices.Clone(given)
	}
	for word := range strings.SplitSeq(*seedList, ",") {
		seed, err := strconv.ParseUint(word, 10, 64)
		if err != nil {
			t.Fatalf("-seed: %v", err)
		}
		seeds = append(seeds, seed)
	}
	return seeds
}
