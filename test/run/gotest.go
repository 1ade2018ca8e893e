package main

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
)

const module = "firn.io/firn/"

// noVet keeps `go test` from repeating what the part vet does, once for each way to build a package.
const noVet = "-vet=off"

// timeout ends a test program that hangs, with the stacks of its goroutines.
func (r *runner) timeout() string {
	if r.level == long {
		return "3h"
	}
	return "30m"
}

// goTest runs `go test`, with a line of progress for each package.
func (r *runner) goTest(args ...string) {
	cmd := exec.Command("go", append([]string{"test", "-json", noVet, "-timeout", r.timeout(), "-run", *pattern},
		args...)...)
	if slices.Contains(args, "-race") {
		// By default, each process sleeps for a second before it ends.
		cmd.Env = append(os.Environ(), "CGO_ENABLED=1", "GORACE=atexit_sleep_ms=0")
	}
	r.follow(cmd, "")
}

// event is a line of `go test -json`.
type event struct{ Action, Package, Test, Output, ImportPath string }

// results judges the events of one command.
type results struct {
	*report
	// single is set if the command runs one test, whose progress the caller reports.
	single bool
	// outputs are kept by package and test, until the test passes.
	outputs        map[string]*bytes.Buffer
	failedPackages map[string]bool
	passedTests    map[string]bool
	// open has the packages that have begun, and have no verdict yet.
	open map[string]bool
}

// follow runs a command that prints events, and counts its tests and subtests. If it is meant to run a single test,
// that one must have passed.
func (r *report) follow(cmd *exec.Cmd, single string) (ok bool) {
	var complaints bytes.Buffer
	cmd.Stderr = &complaints
	pipe, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	s := results{r, single != "", map[string]*bytes.Buffer{}, map[string]bool{}, map[string]bool{},
		map[string]bool{}}
	if err == nil {
		err = errors.Join(s.read(pipe), pipe.Close(), cmd.Wait())
	}
	switch {
	case len(s.failedPackages) > 0:
	case err != nil:
		r.fail("%s: %v\n%s", cmp.Or(single, "go test"), err, tail(complaints.Bytes(), 60))
	case len(s.open) > 0:
		r.fail("%s ended in the middle of a test", slices.Sorted(maps.Keys(s.open)))
	case s.single && !s.passedTests[single]:
		r.fail("%s did not run to its end", single)
	default:
		return true
	}
	return false
}

func (s results) read(from io.Reader) error {
	for events := json.NewDecoder(from); ; {
		var e event
		if err := events.Decode(&e); err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		s.add(e)
	}
}

// shown matches what a test logs for people to read although it passes.
var shown = regexp.MustCompile(`^ +\w+\.go:\d+: ((?:measured|warning): .*)`)

func (s results) add(e event) {
	pkg := strings.TrimPrefix(e.Package+e.ImportPath, module)
	key := pkg + " " + e.Test
	switch e.Action {
	case "output", "build-output":
		if m := shown.FindStringSubmatch(e.Output); m != nil {
			s.printf("     %s", m[1])
		}
		if s.single && strings.HasPrefix(e.Output, "testing: warning: no tests to run") {
			clear(s.passedTests) // no subtest matches
		}
		if s.outputs[key] == nil {
			s.outputs[key] = &bytes.Buffer{}
		}
		s.outputs[key].WriteString(e.Output)
	case "pass":
		if e.Test != "" {
			s.pass(e.Test)
			s.passedTests[e.Test] = true
		}
		delete(s.outputs, key)
	case "skip":
		if e.Test != "" {
			s.failedPackages[pkg] = true
			s.fail("%s skipped itself; a test that cannot run is a failure\n%s", key, s.outputs[key])
		}
	case "fail", "build-fail":
		// A package fails when one of its tests does. It counts only if none of them has failed.
		if e.Test != "" || !s.failedPackages[pkg] {
			s.failedPackages[pkg] = true
			s.fail("%s (%s)\n%s", key, s.keep(key, s.whole(key)), reasons(s.outputs, key, e.Test == ""))
		}
	}
	if e.Test == "" && !s.single {
		switch e.Action {
		case "start":
			s.begin(pkg)
			s.open[pkg] = true
		case "pass", "skip", "fail":
			delete(s.open, pkg)
			s.finish(pkg, !s.failedPackages[pkg])
		}
	}
}

func (s results) whole(key string) (all []byte) {
	for _, name := range slices.Sorted(maps.Keys(s.outputs)) {
		if strings.HasPrefix(name, key) {
			all = append(all, s.outputs[name].Bytes()...)
		}
	}
	return all
}

// complaint matches a line that the test itself printed.
var complaint = regexp.MustCompile(`^ +[a-z0-9_]+\.go:\d+: `)

// crash matches the first lines that Go's runtime prints when it ends a process.
var crash = regexp.MustCompile(`(?m)^(panic|fatal error|SIG[A-Z]+|ThreadSanitizer): .*(\n.*){0,30}`)

// said returns the first complaint of a failed test and the end of its output. Long logs of the
// programs that the test started may come between the two.
func said(out []byte) string {
	const first, last = 12, 80
	lines := strings.Split(strings.TrimSpace(string(out)), "\n")
	at := slices.IndexFunc(lines, func(line string) bool {
		return complaint.MatchString(line) && !strings.Contains(line, "measured: ")
	})
	switch {
	case at < 0:
		return tail(out, last)
	case at >= len(lines)-last-first:
		return strings.Join(lines[at:], "\n")
	}
	return strings.Join(lines[at:at+first], "\n") + "\n...\n" + tail(out, last)
}

// reasons returns what the failed test or package with this key has said. If a package fails by itself, the reason
// may be in the output of a test that never ended. A crash comes first, since the summary repeats only the first lines.
func reasons(outputs map[string]*bytes.Buffer, key string, isPackage bool) (text string) {
	for _, name := range slices.Sorted(maps.Keys(outputs)) {
		if name != key && !(isPackage && strings.HasPrefix(name, key)) {
			continue
		}
		out := outputs[name].Bytes()
		if cause := crash.Find(out); cause != nil {
			text = fmt.Sprintf("crash in %s: %s\n...\n%s", name, cause, text)
		}
		text += said(out) + "\n"
	}
	return text
}

func tail(out []byte, lines int) string {
	all := strings.Split(strings.TrimSpace(string(out)), "\n")
	return strings.Join(all[max(0, len(all)-lines):], "\n")
}
