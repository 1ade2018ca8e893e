// Command run is behind `make check`, `make test`, `.ci/run` and the larger targets. It installs the Debian packages
// that a target needs, or names them, runs the target's parts one after the other, and ends with the line
// "N passed, N failed". Nothing is retried, and a test that skips itself counts as failed.
// See docs/internals/testing.md.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"regexp"
	"slices"
	"strings"
	"sync"
)

// target is a test command.
type target struct {
	level level
	parts string
}

var targets = map[string]target{
	"check":  {untagged, "format vet unit"},
	"test":   {smoke, "tools format vet unit smoke"},
	"ci":     {e2e, "tools removed staticcheck race sim e2e"}, // after `make test`
	"system": {system, "tools smoke e2e life guest sim ucx"},
	"long": {long,
		"tools format vet removed staticcheck unit race smoke e2e life guest sim ucx fuzz chart mutants"},
	"stress": {system, "stress"},
}

var parts = map[string]func(*runner){
	"tools":       func(r *runner) { r.tools(r.level) },
	"format":      (*runner).format,
	"vet":         (*runner).vet,
	"removed":     (*runner).removed,
	"staticcheck": (*runner).staticcheck,
	"unit":        (*runner).unit,
	"race":        (*runner).race,
	"smoke":       (*runner).eachAlone,
	"e2e":         (*runner).eachAlone,
	"life":        (*runner).eachAlone,
	"guest":       (*runner).eachAlone,
	"sim":         (*runner).eachAlone,
	"ucx":         (*runner).ucx,
	"fuzz":        (*runner).fuzz,
	"stress":      (*runner).stress,
	"chart":       func(r *runner) { r.goTest("-tags", "suites", "-count=1", "./test/kubernetes") },
	"mutants":     (*runner).mutants,
}

// inEveryShard lists the parts that -shard divides, and what they need. The others run with the first share.
var inEveryShard = []string{"tools", "smoke", "e2e", "life", "guest", "sim"}

var (
	only      = flag.String("only", "", "run only these parts, separated by commas")
	pattern   = flag.String("run", "", "run only the tests that match this pattern, as with go test")
	shard     = flag.String("shard", "", "run one share of the tests that get a process each, such as 2/3")
	fuzzRuns  = flag.Int("fuzzruns", 30_000, "how many inputs each fuzz target tries")
	count     = flag.Int("count", 20, "how often stress repeats a test")
	slowSyncs = flag.Bool("slow-syncs", true, "whether stress delays syncs")
	kubelab   = flag.Bool("kubelab", false, "also install what make test-kubernetes needs")
)

// runner runs one target.
type runner struct {
	*report
	level level
	// all has the tests of the repository, and chosen those of this level and below that -run matches.
	all, chosen   []test
	share, shares int
	// dir holds the programs that this run has built.
	dir string
	// machineNetwork is held by a test of onMachineNetwork.
	machineNetwork sync.Mutex
}

func main() {
	flag.Parse()
	passed, err := run(flag.Args())
	if err != nil {
		fmt.Fprintln(os.Stderr, "run:", err)
		os.Exit(2)
	}
	if !passed {
		os.Exit(1)
	}
}

func run(args []string) (passed bool, err error) {
	t, ok := targets[strings.Join(args, " ")]
	if !ok {
		return false, errors.New("name one target after the flags: check, test, ci, system, long or stress")
	}
	names, err := t.choose(*only)
	if err != nil {
		return false, err
	}
	r := &runner{report: newReport(os.Stdout), level: t.level}
	if err := errors.Join(r.chooseTests(), buildLikeARelease()); err != nil {
		return false, err
	}
	if r.dir, err = os.MkdirTemp("", "firn-test-"); err != nil {
		return false, err
	}
	defer os.RemoveAll(r.dir)
	interrupted, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	defer context.AfterFunc(interrupted, func() { os.RemoveAll(r.dir); os.Exit(130) })()
	names = slices.DeleteFunc(names, func(name string) bool {
		return r.share > 1 && !slices.Contains(inEveryShard, name) || *pattern != "" && name == "mutants"
	})
	for i, name := range names {
		r.runPart(name, fmt.Sprintf("part %d of %d", i+1, len(names)), func() { parts[name](r) })
		if name == "tools" && r.failed > 0 {
			break
		}
	}
	if r.failed == 0 && (*pattern+*shard != "" && r.passed == 0 || r.depth < strings.Count(*pattern, "/")) {
		r.fail("no test of these parts matches; check RUN, ONLY and SHARD")
	}
	r.end(added(r.all, r.level))
	return r.failed == 0, nil
}

// choose returns the parts that a list names, or all. It keeps the installation of tools.
func (t target) choose(list string) ([]string, error) {
	all := strings.Fields(t.parts)
	if list == "" {
		return all, nil
	}
	wanted := strings.Split(list, ",")
	for _, name := range wanted {
		if !slices.Contains(all, name) {
			return nil, fmt.Errorf("this target has no part %q; it has: %s", name, t.parts)
		}
	}
	if slices.ContainsFunc(wanted, func(name string) bool { return slices.Contains(needTools, name) }) {
		wanted = append(wanted, "tools")
	}
	return slices.DeleteFunc(all, func(name string) bool { return !slices.Contains(wanted, name) }), nil
}

func (r *runner) chooseTests() error {
	r.share, r.shares = 1, 1
	if *shard != "" {
		if _, err := fmt.Sscanf(*shard, "%d/%d", &r.share, &r.shares); err != nil || r.share < 1 || r.share > r.shares {
			return fmt.Errorf("%q is not a shard; the second of three is 2/3", *shard)
		}
	}
	top, _, nested := strings.Cut(*pattern, "/")
	if nested && strings.Contains(regexp.MustCompile(`\([^/]*\)`).ReplaceAllString(*pattern, ""), "|") {
		return errors.New("a pattern for subtests needs its alternatives in parentheses: (TestA|TestB)/(x|y)")
	}
	names, err := regexp.Compile(top)
	if err != nil {
		return err
	}
	if r.all, err = findTests(os.DirFS(".")); err != nil {
		return err
	}
	err = fmt.Errorf("no test matches %q", top)
	for _, t := range r.all {
		switch {
		case !names.MatchString(t.name):
		case t.level <= r.level:
			r.chosen = append(r.chosen, t)
		default:
			err = fmt.Errorf("%s belongs to %s", t.name, levels[t.level].command)
		}
	}
	if len(r.chosen) == 0 {
		return err
	}
	return nil
}

// buildLikeARelease turns cgo off and trims paths. Tests, guests, mutants and other clones then share what is
// compiled.
func buildLikeARelease() error {
	flags, err := exec.Command("go", "env", "GOFLAGS").Output()
	return errors.Join(err, os.Setenv("GOFLAGS", strings.TrimSpace(strings.TrimSpace(string(flags))+" -trimpath")),
		os.Setenv("CGO_ENABLED", "0"), os.Setenv("PATH", os.Getenv("PATH")+":/usr/sbin:/sbin"))
}
