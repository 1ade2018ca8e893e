package main

import (
	"fmt"
	"io/fs"
	"maps"
	"path"
	"regexp"
	"slices"
	"strings"
)

// level says what a test needs. The build tag of a level includes the tests of those below.
type level int

const (
	untagged level = iota
	smoke
	e2e
	system
	long
	// suites need sources or a lab that no other target sets up.
	suites
)

var levels = [...]struct{ tag, command string }{
	untagged: {"", "go test ./..."},
	smoke:    {"smoke", "make test"},
	e2e:      {"e2e", ".ci/run"},
	system:   {"system", "make test-system"},
	long:     {"long", "make test-long"},
	suites:   {"suites", "make test-kubernetes, test-proxmox, fs-suites and fs-bench"},
}

// constraints are those that a file with tests may have. With any other, its tests might be in no target.
var constraints = map[string]level{
	"":                               untagged,
	"linux":                          untagged,
	"smoke || e2e || system || long": smoke,
	"e2e || system || long":          e2e,
	"system || long":                 system,
	"ucx":                            system,
	"long":                           long,
	"suites":                         suites,
}

// test is a top-level test or a fuzz target.
type test struct {
	dir, name string
	level     level
	// part is the one that runs it in a process of its own, or in another special way. It is empty for most units.
	part string
}

var (
	constraintLine = regexp.MustCompile(`(?m)^//go:build (.*?)\s*$`)
	testFunction   = regexp.MustCompile(`(?m)^func ((?:Test|Fuzz)\w*)\(\w* ?\*testing\.[TF]\)`)
)

// goFiles lists the source files. It does not ask git, which an unpacked archive lacks.
func goFiles(root fs.FS) (files []string, err error) {
	err = fs.WalkDir(root, ".", func(name string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir() && name != "." && (d.Name()[0] == '.' || name == "firn-data" || name == "dist"):
			return fs.SkipDir
		case strings.HasSuffix(name, ".go"):
			files = append(files, name)
		}
		return nil
	})
	return files, err
}

func findTests(root fs.FS) (all []test, err error) {
	files, err := goFiles(root)
	if err != nil {
		return nil, err
	}
	for _, file := range files {
		if !strings.HasSuffix(file, "_test.go") {
			continue
		}
		source, err := fs.ReadFile(root, file)
		if err != nil {
			return nil, err
		}
		constraint := ""
		if m := constraintLine.FindSubmatch(source); m != nil {
			constraint = string(m[1])
		}
		for _, m := range testFunction.FindAllSubmatch(source, -1) {
			l, ok := constraints[constraint]
			if !ok {
				return nil, fmt.Errorf("%s: no target runs tests with the constraint %q; take one of %q",
					file, constraint, slices.Sorted(maps.Keys(constraints)))
			}
			t := test{dir: path.Dir(file), name: string(m[1]), level: l}
			switch {
			case constraint == "ucx":
				t.part = "ucx"
			case t.dir == "test/embed": // a module of its own, which TestEmbed of nbd runs
				t.level = e2e
			case t.dir == "test/kubernetes":
				t.level, t.part = long, "chart"
			case t.dir == "test/sim", l >= system && (t.dir == "test/life" || t.dir == "test/guest"):
				t.part = path.Base(t.dir)
			case l == smoke:
				t.part = "smoke"
			case l > smoke:
				t.part = "e2e"
			}
			all = append(all, t)
		}
	}
	return all, nil
}

// added says how many tests the commands above a level add.
func added(all []test, above level) string {
	var counts [len(levels)]int
	for _, t := range all {
		counts[t.level]++
	}
	text := "The larger commands add these tests, not counting subtests:\n"
	for l := above + 1; l <= suites; l++ {
		text += fmt.Sprintf("%6d  %s\n", counts[l], levels[l].command)
	}
	return text
}
