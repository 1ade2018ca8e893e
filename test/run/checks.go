package main

import (
	"fmt"
	"maps"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
)

// command returns a check that runs a program.
func command(name string, args ...string) func() error {
	return func() error {
		if out, err := exec.Command(name, args...).CombinedOutput(); err != nil {
			return fmt.Errorf("%w\n%s", err, tail(out, 60))
		}
		return nil
	}
}

func (r *runner) format() {
	r.step("gofmt", func() error {
		files, err := goFiles(os.DirFS("."))
		if err != nil {
			return err
		}
		out, err := exec.Command("gofmt", append([]string{"-l"}, files...)...).CombinedOutput()
		if len(out) > 0 {
			return fmt.Errorf("run `make fmt`\n%s", out)
		}
		return err
	})
}

// allTags selects every file but those of UCX, which need cgo.
const allTags = "-tags=long,suites"

var (
	modules     = []string{".", "test/embed"}
	ucxPackages = []string{"-tags=ucx", "./cmd/firn-ucx", "./cluster/transport/ucx", "./cluster/transport/rdma"}
)

func (r *runner) vet() {
	for _, m := range modules {
		r.step("go vet in "+m, command("go", "-C", m, "vet", allTags, "./..."))
	}
}

// staticcheckModule is built at its first use.
const staticcheckModule = "honnef.co/go/tools/cmd/staticcheck@v0.8.2"

func (r *runner) staticcheck() {
	for _, m := range modules {
		r.step("staticcheck in "+m, command("go", "-C", m, "run", staticcheckModule, allTags, "./..."))
	}
	withCgo := func(args ...string) func() error {
		return command("env", slices.Concat([]string{"CGO_ENABLED=1", "go"}, args, ucxPackages)...)
	}
	r.step("go vet with UCX", withCgo("vet"))
	r.step("staticcheck with UCX", withCgo("run", staticcheckModule))
}

// ucx runs the tests behind the build tag ucx, over shared memory.
func (r *runner) ucx() {
	if names := exactly(r.chosen, func(t test) bool { return t.part == "ucx" }); names != "" {
		r.goTest(append([]string{"-race", "-count=1", "-run", names}, ucxPackages...)...)
	}
}

func (r *runner) mutants() {
	r.step("mutants", func() error {
		cmd := exec.Command("go", "run", "./test/mutants")
		cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
		return cmd.Run()
	})
}

// removedSince is release 0.4.0.
const removedSince = "279f3de3"

// removed fails if a test is gone and no commit message names it, as when a file was overwritten by mistake.
func (r *runner) removed() {
	r.step("removed tests are named by commits", func() error {
		log, err := exec.Command("git", "log", removedSince+"..HEAD", "--reverse", "--topo-order", "--full-history",
			"--sparse", "--format=%x00%B%x01", "--patch", "--no-color", "--unified=0", "--", "*_test.go").Output()
		if err != nil {
			return fmt.Errorf("git log: %w; a shallow clone needs `git fetch --unshallow`", err)
		}
		if lost := lostTests(string(log)); len(lost) > 0 {
			return fmt.Errorf("%s: bring each back, or name it and its successor in a commit", strings.Join(lost, ", "))
		}
		return nil
	})
}

var (
	changedTest = regexp.MustCompile(`(?m)^([-+])func ((?:Test|Fuzz)\w*)\(\w* ?\*testing\.[TF]\)`)
	word        = regexp.MustCompile(`\w+`)
)

// lostTests reads commits from old to new. Only the message of the commit that removes a test, or a later one, counts.
func lostTests(log string) []string {
	missing := map[string]int{} // several packages may have a test of one name
	for commit := range strings.SplitSeq(log, "\x00") {
		message, patch, _ := strings.Cut(commit, "\x01")
		for _, m := range changedTest.FindAllStringSubmatch(patch, -1) {
			missing[m[2]] += map[string]int{"-": 1, "+": -1}[m[1]]
		}
		named := word.FindAllString(message, -1)
		maps.DeleteFunc(missing, func(name string, n int) bool { return n <= 0 || slices.Contains(named, name) })
	}
	return slices.Sorted(maps.Keys(missing))
}
