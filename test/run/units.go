package main

import (
	"runtime"
	"slices"
	"strconv"
	"strings"
)

// testUnits runs `go test` on the packages that have chosen tests without a tag, and that want accepts.
func (r *runner) testUnits(want func(dir string) bool, flags ...string) {
	var packages []string
	for _, t := range r.chosen {
		if t.level == untagged && want(t.dir) && !slices.Contains(packages, "./"+t.dir) {
			packages = append(packages, "./"+t.dir)
		}
	}
	if r.level > untagged { // only `make check` takes results from Go's cache
		flags = append(flags, "-count=1")
	}
	// Many tests wait for timers or sockets, so there is room for one package more than there are processors.
	flags = append(flags, "-p", strconv.Itoa(runtime.GOMAXPROCS(0)+1))
	if r.plan(len(packages)); len(packages) > 0 {
		r.goTest(append(flags, packages...)...)
	}
}

func below(dir string, folders ...string) bool {
	return slices.ContainsFunc(folders, func(f string) bool { return strings.HasPrefix(dir+"/", f+"/") })
}

func (r *runner) unit() {
	if r.level < long {
		r.testUnits(func(string) bool { return true })
		return
	}
	// The tag makes the units longer, but also brings in tests of other parts. So their packages run one by one.
	var mixed []string
	for _, t := range r.all {
		if t.part != "" && !slices.Contains(mixed, t.dir) {
			mixed = append(mixed, t.dir)
		}
	}
	r.testUnits(func(dir string) bool { return !slices.Contains(mixed, dir) }, "-tags=long")
	for _, one := range mixed {
		others := exactly(r.all, func(t test) bool { return t.dir == one && t.part != "" })
		r.testUnits(func(dir string) bool { return dir == one }, "-tags=long", "-skip", others)
	}
}

// exactly returns a pattern for the tests that want accepts, or "" if there are none.
func exactly(tests []test, want func(test) bool) string {
	var names []string
	for _, t := range tests {
		if want(t) {
			names = append(names, "^"+t.name+"$")
		}
	}
	return strings.Join(names, "|")
}

// singleThreaded lists the folders in whose tests the race detector has nothing to find.
var singleThreaded = []string{"cluster/coordinator", "cluster/placement", "cluster/raftgroup", "cluster/wire",
	"internal/lint", "test/released", "test/sim"}

// neverRaced lists tests that take long under the race detector, and gain little from it.
var neverRaced = []string{
	// These simulate a disk or a cluster on one goroutine.
	"TestCrashAtEveryCall", "TestModelLong", "TestRandomOverlap", "TestPowerCuts$", "TestRotInEveryBlock",
	"TestBlocksWrittenInTheSteadyState", "TestWritesSlowDownBeforeSegmentsRunOut", "TestHitRatio",
	"TestReadaheadIsCurrent", "TestSSDIsNeverStale",
	// These measure memory, which the detector changes.
	"TestRequestsAllocateNothing", "TestHostileClientsMemory", "TestMemoryOfAFullCache",
	// These mostly run other programs.
	"TestEmbed", "TestLibiscsiSuite", "TestMultipath", "TestTgtBeside",
}

// racedLong lists tests that only a long run repeats under the race detector. They move a lot of data, along
// paths that other tests of their packages take as well.
var racedLong = []string{"TestCatchUp(Beside|FromReplicas|Survives|IsDurable)", "TestNodeDownDoesNotFillTheOthers",
	"TestOverwritingOnAFullDisk", "TestBadDiskIsLeftOut", "TestRottenBlocksFreeTheirSegment", "TestLongChain",
	"TestHistories", "TestAnyRottenHeader", "TestLateCheckpointsSlowWritesEvenly", "TestExpectedPinLeavesRoom",
	"TestTooManyClaims", "TestIdleLogDoesNotCount", "TestCollectionWaitsUntilItMust", "TestInOrderNeverWaits",
	"TestSharingWithKills", "TestRewrittenChains", "TestDiffOfAnyTwo", "TestMonthOfBackups"}

// race runs the units under the race detector. A long run adds the tagged tests of the product's packages.
func (r *runner) race() {
	skip, tag := slices.Concat(neverRaced, racedLong), ""
	if r.level == long {
		skip, tag = neverRaced, levels[long].tag
	}
	r.testUnits(func(dir string) bool { return !below(dir, singleThreaded...) }, "-race", "-tags", tag,
		"-skip", strings.Join(skip, "|"))
}
