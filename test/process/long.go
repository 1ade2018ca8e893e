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

// Deferred is the reason with which LeftToLong skips a test. `make test` counts such a test as deferred, and
// any other skipped test as failed.
const Deferred = "deferred to make test-long"

// LeftToLong ends the calling test as deferred, unless this is a long run or the test's subject has changed since
// the commit that LongPassed records for it. The subject is the test's own file, the files and folders in checked,
// relative to the repository root, and all that the packages in these folders import. A test without checked is
// always deferred.
func LeftToLong(t testing.TB, checked ...string) {
	t.Helper()
	if Long {
		if len(checked) > 0 {
			t.Log(WantsRecord)
		}
		return
	}
	if len(checked) > 0 {
		_, own, _, _ := runtime.Caller(1)
		top, err := filepath.Abs("../..")
		if err != nil {
			t.Fatal(err)
		}
		if path, trimmed := strings.CutPrefix(own, "firn.io/firn/"); trimmed { // built with -trimpath
			own = filepath.Join(top, path)
		}
		sources, err := Sources(top, checked)
		if err != nil {
			t.Fatal(err)
		}
		if Changed(top, t.Name(), slices.Concat(checked, sources, []string{own})) {
			return
		}
	}
	t.Skip(Deferred)
}

// Sources returns the module's files from which the packages in and below the given folders are built, with all
// that they import, and go.mod if there are any. It ignores paths without packages.
func Sources(top string, paths []string) ([]string, error) {
	args := []string{"-C", top, "list", "-deps", "-f",
		`{{if and .Module .Module.Main}}{{range .GoFiles}}{{$.Dir}}/{{.}}{{"\n"}}{{end}}` +
			`{{range .EmbedFiles}}{{$.Dir}}/{{.}}{{"\n"}}{{end}}{{end}}`}
	flags := len(args)
	for _, path := range paths {
		if st, err := os.Stat(filepath.Join(top, path)); err == nil && st.IsDir() {
			args = append(args, "./"+path+"/...")
		}
	}
	if len(args) == flags {
		return nil, nil
	}
	out, err := exec.Command("go", args...).Output()
	if err != nil {
		return nil, fmt.Errorf("list the imports of %s: %w", paths, err)
	}
	files := strings.FieldsFunc(string(out), func(r rune) bool { return r == '\n' })
	if len(files) > 0 {
		files = append(files, "go.mod")
	}
	return files, nil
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
	known := exec.Command("git", append([]string{"-C", top, "ls-files", "--error-unmatch", "--"}, paths...)...)
	return known.Run() != nil || lists("ls-files", "--others", "--exclude-standard") ||
		lists("diff", "--name-only", commit)
}
