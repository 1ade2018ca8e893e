package process

import (
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
)

// Long reports whether the long variants run.
var Long = os.Getenv("FIRN_TEST_LONG") != ""

// LongPassed is the path, relative to the repository root, of a file with one line per slow test. The
// line holds the commit at which the test's long variant last passed, and the test's name. The fuzz targets of
// a package count as one test, named "fuzz:" and the package's folder.
const LongPassed = "test/long-passed"

// WantsRecord is the message that a test logs to have a long run record its success in LongPassed.
const WantsRecord = "a pass is recorded in " + LongPassed

// LeftToLong reports whether the calling test should return at once because it runs only in `make test-long`. If
// so, it notes that in the output of `make test`. The argument checked lists the files and folders that the test
// covers, relative to the repository root. If checked is not empty, the test also runs in `make test` whenever
// those paths, or the test's own file, have changed since the commit that LongPassed records for the test.
func LeftToLong(t testing.TB, checked ...string) bool {
	t.Helper()
	if Long {
		if len(checked) > 0 {
			t.Log(WantsRecord)
		}
		return false
	}
	if len(checked) > 0 {
		_, own, _, _ := runtime.Caller(1)
		if Changed(filepath.Join(filepath.Dir(own), "..", ".."), t.Name(), append(checked, own)) {
			return false
		}
	}
	Measured(t, "%s is left to make test-long", t.Name())
	return true
}

// passedAt returns the commits in LongPassed, by test. If the file is missing, the map is empty.
func passedAt(top string) map[string]string {
	text, _ := os.ReadFile(filepath.Join(top, LongPassed))
	commits := map[string]string{}
	for line := range strings.Lines(string(text)) {
		if f := strings.Fields(line); len(f) == 2 {
			commits[f[1]] = f[0]
		}
	}
	return commits
}

// RecordLong updates LongPassed with the results of a long run at commit. results is true for each test
// that passed. A test that failed loses its record, so `make test` runs it again.
func RecordLong(top, commit string, results map[string]bool) error {
	commits := passedAt(top)
	for test, passed := range results {
		delete(commits, test)
		if passed {
			commits[test] = commit
		}
	}
	var text []byte
	for _, test := range slices.Sorted(maps.Keys(commits)) {
		text = fmt.Appendln(text, commits[test], test)
	}
	return os.WriteFile(filepath.Join(top, LongPassed), text, 0o644)
}

// Changed reports whether any of the paths in the repository at top has changed since the commit that
// LongPassed records for the test. It also returns true if it cannot tell, for example if the commit is
// unknown or a path was renamed.
func Changed(top, test string, paths []string) bool {
	commit := passedAt(top)[test]
	if commit == "" {
		return true
	}
	lists := func(args ...string) bool {
		out, err := exec.Command("git", slices.Concat([]string{"-C", top}, args, []string{"--"}, paths)...).Output()
		return err != nil || len(out) > 0
	}
	return slices.ContainsFunc(paths, func(path string) bool {
		return exec.Command("git", "-C", top, "ls-files", "--error-unmatch", "--", path).Run() != nil
	}) || lists("ls-files", "--others", "--exclude-standard") ||
		lists("diff", "--name-only", commit)
}
