package main

import (
	"fmt"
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
	var names []string
	for _, t := range r.chosen {
		if t.part == "ucx" {
			names = append(names, "^"+t.name+"$")
		}
	}
	if len(names) > 0 {
		r.goTest(append([]string{"-race", "-count=1", "-run", strings.Join(names, "|")}, ucxPackages...)...)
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
		log := func(args ...string) ([]byte, error) {
			return exec.Command("git", append([]string{"log", removedSince + "..HEAD"}, args...)...).Output()
		}
		patches, err := log("--format=", "--patch", "--no-color", "--unified=0", "--", "*_test.go")
		if err != nil {
			return fmt.Errorf("git log: %w; a shallow clone needs `git fetch --unshallow`", err)
		}
		messages, err := log("--format=%B")
		if lost := lostTests(string(patches), string(messages), r.all); err == nil && len(lost) > 0 {
			return fmt.Errorf("%s: bring each back, or name it and its successor in a commit", strings.Join(lost, ", "))
		}
		return err
	})
}

var (
	changedTest = regexp.MustCompile(`(?m)^([-+])func ((?:Test|Fuzz)\w*)\(\w* ?\*testing\.[TF]\)`)
	word        = regexp.MustCompile(`\w+`)
)

func lostTests(patches, messages string, present []test) (lost []string) {
	balance := map[string]int{} // several packages may have a test of one name
	for _, m := range changedTest.FindAllStringSubmatch(patches, -1) {
		balance[m[2]] += map[string]int{"+": 1, "-": -1}[m[1]]
	}
	named := word.FindAllString(messages, -1)
	for name, n := range balance {
		gone := n < 0 || n == 0 && !slices.ContainsFunc(present, func(t test) bool { return t.name == name })
		if gone && !slices.Contains(named, name) {
			lost = append(lost, name)
		}
	}
	slices.Sort(lost)
	return lost
}
