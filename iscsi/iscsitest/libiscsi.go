package iscsitest

import (
	"context"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
)

// skips maps each permitted reason for a test to skip itself to an explanation.
var skips = map[string]string{
	"Logical unit is not removable. Skipping test.":            "a volume is no removable medium",
	"Media is not removable.":                                  "a volume is no removable medium",
	"READDEFECTDATA10 is not implemented.":                     "a volume has no list of defects",
	"READDEFECTDATA12 is not implemented.":                     "a volume has no list of defects",
	"Logical unit is not write-protected. Skipping test.":      "TestReadOnly runs it on a unit that is",
	"--allow-sanitize flag is not set. Skipping test.":         "SANITIZE is not offered",
	"WRITEATOMIC16 is not implemented.":                        "WRITE ATOMIC is not offered",
	"WRITESAME10 does not support 0-blocks.":                   "WSNZ=1: a length of 0 is refused, as the test has checked",
	"WRITESAME16 does not support 0-blocks.":                   "WSNZ=1: a length of 0 is refused, as the test has checked",
	"Multipath unavailable. Skipping test":                     "one path; TestMultipath has two",
	"Target is SPC-4+. Skipping NUL bit test":                  "obsolete since SPC-4",
	"Logical unit is fully provisioned. Skipping test":         "no such unit here",
	"Only 1 logical block per physical block. Skipping test.":  "4096-byte blocks have no physical blocks around them",
	"LBPPB < 2. Skipping test":                                 "4096-byte blocks have no physical blocks around them",
	"Tests with more than 1 logical block per physical block.": "4096-byte blocks have no physical blocks around them",
}

var (
	failedTest  = regexp.MustCompile(`Suite (\S+), Test (\S+) had failures`)
	skippedTest = regexp.MustCompile(`(?m)\[SKIPPED\] ?(.*)$`)
	summary     = regexp.MustCompile(`(?m)^\s*tests\s+(\d+)\s+(\d+)\s+(\d+)\s+(\d+)`)
)

// Verdict is the result of a run of libiscsi's tests. libiscsi counts a test that skips itself as
// passed. Skipped holds the reasons.
type Verdict struct {
	Ran             int
	Failed, Skipped []string
	Out             []byte
}

// Libiscsi runs tests of libiscsi.
func Libiscsi(t testing.TB, tests string, urls ...string) (v Verdict) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
	defer cancel()
	// The program exits with 1 if a test failed, and its report has the details. Once in some hundred
	// runs, version 1.19 damages its heap and ends with "free(): invalid".
	out, err := exec.CommandContext(ctx, "iscsi-test-cu",
		append([]string{"-d", "-n", "-t", tests}, urls...)...).CombinedOutput()
	m := summary.FindSubmatch(out)
	if m == nil {
		t.Fatalf("iscsi-test-cu gave no summary: %v\n%s", err, out)
	}
	v.Out = out
	v.Ran, _ = strconv.Atoi(string(m[2]))
	count, _ := strconv.Atoi(string(m[4]))
	for _, f := range failedTest.FindAllSubmatch(out, -1) {
		v.Failed = append(v.Failed, string(f[1])+"."+string(f[2]))
	}
	if len(v.Failed) != count {
		t.Errorf("the summary counts %d failed tests, %d are named", count, len(v.Failed))
	}
	for _, s := range skippedTest.FindAllSubmatch(out, -1) {
		v.Skipped = append(v.Skipped, strings.TrimSpace(string(s[1])))
	}
	return v
}

// Suite is like Libiscsi, for a Firn target. A test may skip itself only for one of the reasons in skips.
func Suite(t testing.TB, tests string, urls ...string) Verdict {
	t.Helper()
	v := Libiscsi(t, tests, urls...)
	for _, reason := range v.Skipped {
		if skips[reason] == "" {
			t.Errorf("a test skipped itself: %q", reason)
		}
	}
	if len(v.Failed) > 0 {
		t.Logf("%s", v.Out)
	}
	return v
}

// AllTests is how many tests libiscsi 1.19 has.
const AllTests = 230

// WantConformance runs all of libiscsi's tests on a unit with logical blocks of the given size. It
// overwrites the unit.
func WantConformance(t testing.TB, url string, blockBytes int) {
	t.Helper()
	v := Suite(t, "ALL", url)
	if v.Ran != AllTests {
		t.Errorf("%d tests ran, want %d", v.Ran, AllTests)
	}
	// In libiscsi 1.19 these tests write one block but offer only 512 bytes for it, whatever the block size.
	// With blocks of 4096 bytes the target refuses that write, because it covers only a part of a block.
	known := []string{"ProutReserve.AccessEA", "ProutReserve.AccessWE", "ProutReserve.AccessEARO",
		"ProutReserve.AccessWERO", "ProutReserve.AccessEAAR", "ProutReserve.AccessWEAR"}
	if blockBytes == 512 {
		// This test asks for the state of the block after a hole, and expects the answer to begin at the next
		// physical block. That is right only if logical and physical blocks have the same size. So the test
		// passes with logical blocks of 4096 bytes.
		known = []string{"GetLBAStatus.UnmapSingle"}
	}
	if !slices.Equal(v.Failed, known) {
		t.Errorf("failed: %v, expected %v", v.Failed, known)
	}
}
