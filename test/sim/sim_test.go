package sim

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/testtag"
)

var seed = flag.Uint64("seed", 0, "the seed that TestSeed replays, with its log")
var devices = flag.Bool("devices", false, "TestSeed runs on raw devices")

func options(seed uint64) Options {
	o := Options{Seed: seed, Nodes: 3, VolumeBytes: 24 << 20, Writers: 8, Duration: 9 * time.Second,
		AbsentAfter: time.Second, UnusedAfter: 200 * time.Millisecond, GiveUp: true, TwoLoops: seed%4 > 1}
	if seed%3 == 1 {
		o.Gateways = 3
	}
	switch seed % 8 {
	case 3:
		o.Disks = 2
	case 5:
		o.Nodes, o.Replicas, o.ReplaceAfter = 4, 3, 2*time.Second
	case 7:
		o.Nodes = 5
	}
	return o
}

// fixedSeeds is how many seeds of TestSeeds are the same in every run: those of `make test-system`. Any
// further ones are drawn at random.
const fixedSeeds = 50

// seeds returns the number of seeds for TestSeeds: FIRN_SIM_SEEDS, or that of the build tag.
func seeds(t *testing.T) int {
	if s := os.Getenv("FIRN_SIM_SEEDS"); s != "" {
		n, err := strconv.Atoi(s)
		if err != nil || n < 1 {
			t.Fatalf("FIRN_SIM_SEEDS=%q: want a number of seeds", s)
		}
		return n
	}
	return testtag.Pick(3, fixedSeeds, 200)
}

func TestSeeds(t *testing.T) {
	struck, acked, judged := map[string]int{}, uint64(0), uint64(0)
	var failed []string // printed last, so that they are visible at the end of a long output
	for n := range seeds(t) {
		o := options(uint64(n + 1))
		if n >= fixedSeeds {
			o = options(fixedSeeds + 1 + rand.Uint64N(1e9))
		}
		r, err := Run(o)
		t.Log(r)
		for what, times := range r.Faults {
			struck[what] += times
		}
		acked, judged = acked+r.Acked, judged+r.Checked
		if err != nil {
			failed = append(failed, fmt.Sprintf("seed %d: %v\nreplay: go test ./test/sim -run TestSeed$ -seed %d -v",
				o.Seed, err, o.Seed))
		}
	}
	for _, f := range failed {
		t.Error(f)
	}
	for _, f := range failed { // again, since the state of one cluster fills the end of the output
		first, _, _ := strings.Cut(f, "\n")
		t.Log(first)
	}
	t.Logf("measured: %d seeds: %s; %d writes acknowledged, %d sectors judged", seeds(t), counted(struck), acked,
		judged)
}

// TestSeed replays one seed and shows its log. Without -seed, it runs seed 1 for a short time.
func TestSeed(t *testing.T) {
	o := options(*seed)
	o.Devices = *devices
	if *seed != 0 {
		o.Log = os.Stderr
	} else {
		o.Seed, o.Duration = 1, 2*time.Second
	}
	r, err := Run(o)
	t.Log(r)
	if err != nil {
		t.Fatal(err)
	}
}

// The same seed repeats the same run, event by event.
func TestReplay(t *testing.T) {
	for _, n := range []uint64{2, 5, 9} {
		o := options(n)
		o.Duration = 2 * time.Second
		var first Report
		for i := range 2 {
			r, err := Run(o)
			if err != nil {
				t.Fatal(err)
			}
			if i == 0 {
				first = r
			} else if r.Trace != first.Trace || r.Events != first.Events {
				t.Errorf("the same seed ran differently:\n%v\n%v", first, r)
			}
		}
	}
}
