package process

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// TestChanged checks that a test is left out only if git knows that its files are unchanged.
func TestChanged(t *testing.T) {
	top := t.TempDir()
	write := func(name, text string) {
		t.Helper()
		path := filepath.Join(top, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	git := func(args ...string) string {
		t.Helper()
		return Run(t, "git", append([]string{"-C", top, "-c", "user.name=t", "-c", "user.email=t@invalid"}, args...)...)
	}
	check := func(what string, want bool, paths ...string) {
		t.Helper()
		if got := Changed(top, "TestSlow", paths); got != want {
			t.Errorf("%s: changed is %v", what, got)
		}
	}
	write("a/file", "1")
	write("b/file", "1")
	write("test/file", "1")
	git("init")
	git("add", ".")
	git("commit", "-m", "first")
	check("no record", true, "a")
	record := func(commit, test string, passed bool) {
		t.Helper()
		if err := RecordLong(top, strings.TrimSpace(commit), map[string]bool{test: passed}); err != nil {
			t.Fatal(err)
		}
	}
	head := git("rev-parse", "HEAD")
	record(head, "TestOther", true)
	check("only another test has passed", true, "a")
	record(head, "TestSlow", true)
	record(head, "TestSlow", false)
	check("it failed last time", true, "a")
	record(head, "TestSlow", true)
	record(head, "TestOther", false)
	check("nothing happened", false, "a", filepath.Join(top, "b/file"))
	check("no such path", true, "a", "c")
	write("b/file", "2")
	check("edited", true, "a", "b")
	git("commit", "-am", "second")
	check("committed", true, "b")
	check("another folder changed", false, "a")
	write("a/new", "1")
	check("a file that git does not know", true, "a")
	record("0123456789abcdef0123456789abcdef01234567", "TestSlow", true)
	check("unknown commit", true, "a/file")
}

// TestSources: a slow test runs when something changes that its subject imports.
func TestSources(t *testing.T) {
	files, err := Sources("../..", []string{"docs/internals/protocol", "Makefile", "cluster/raftgroup"})
	if err != nil {
		t.Fatal(err)
	}
	all := strings.Join(files, "\n")
	for part, want := range map[string]bool{"/cluster/raftgroup/": true, "/cluster/wire/": true, "go.mod": true,
		"/iscsi/": false, "_test.go": false, "/pkg/mod/": false} {
		if strings.Contains(all, part) != want {
			t.Errorf("%s is among the sources: %v", part, !want)
		}
	}
	if files, err := Sources("../..", []string{"docs/internals/protocol", "Makefile"}); len(files) > 0 || err != nil {
		t.Errorf("paths without packages: %v, %v", files, err)
	}
}
