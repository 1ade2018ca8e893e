package main

import (
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	// summaryLines is how many lines of each failure are repeated at the end.
	summaryLines = 10
	// quietLimit is how long a part may print nothing before the report says what it waits for.
	quietLimit = 30 * time.Second
)

// report counts results and prints progress. Its methods may be called concurrently.
type report struct {
	out   io.Writer
	begun time.Time
	part  string

	mu             sync.Mutex
	passed, failed int
	// depth is that of the deepest subtest that has passed.
	depth int
	// failures and times have a text for each failure and each part, for the summary.
	failures, times []string
	// running has the start of each step under way. done of planned steps of this part have ended.
	running       map[string]time.Time
	done, planned int
	plannedAt     time.Time
	printed       time.Time
	// logs is the folder for the whole output of failed tests, once there is one.
	logs string
}

func newReport(out io.Writer) *report {
	return &report{out: out, begun: time.Now(), running: map[string]time.Time{}}
}

func since(t time.Time) time.Duration { return time.Since(t).Round(time.Second) }

func (r *report) printf(format string, args ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.printLocked(format, args...)
}

func (r *report) printLocked(format string, args ...any) {
	r.printed = time.Now()
	fmt.Fprintf(r.out, format+"\n", args...)
}

func (r *report) runPart(name, place string, run func()) {
	begun, passed, failed := time.Now(), r.passed, r.failed
	r.part = name
	r.plan(0)
	r.printf("== %s (%s, at %v)", name, place, since(r.begun))
	ended := make(chan struct{})
	go func() { defer close(ended); run() }()
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			r.breakSilence()
		case <-ended:
			result := "ok"
			if r.passed+r.failed > passed+failed {
				result = fmt.Sprintf("passed: %d, failed: %d", r.passed-passed, r.failed-failed)
			}
			r.times = append(r.times, fmt.Sprintf("%-12s %8v  %s", name, since(begun), result))
			return
		}
	}
}

func (r *report) breakSilence() {
	r.mu.Lock()
	defer r.mu.Unlock()
	if time.Since(r.printed) < quietLimit {
		return
	}
	var steps []string
	for _, name := range slices.Sorted(maps.Keys(r.running)) {
		steps = append(steps, fmt.Sprintf("%s (%v)", name, since(r.running[name])))
	}
	if len(steps) == 0 {
		steps = []string{"the compiler"}
	}
	r.printLocked("     waiting for %s", strings.Join(steps, ", "))
}

// plan announces how many steps will follow.
func (r *report) plan(steps int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.done, r.planned, r.plannedAt = 0, steps, time.Now()
}

func (r *report) begin(step string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.running[step] = time.Now()
}

func (r *report) finish(step string, ok bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	verdict, progress := "ok", ""
	if !ok {
		verdict = "FAIL"
	}
	if r.done++; r.done <= r.planned {
		progress = fmt.Sprintf("  %d/%d", r.done, r.planned)
		left := time.Since(r.plannedAt).Minutes() * float64(r.planned-r.done) / float64(r.done)
		if left >= 1 && r.done*5 >= r.planned {
			progress += fmt.Sprintf(", about %.0f min left", left)
		}
	}
	r.printLocked("%-4s %-58s %6.1f s%s", verdict, step, time.Since(r.running[step]).Seconds(), progress)
	delete(r.running, step)
}

// step runs a check that passes or fails as a whole.
func (r *report) step(name string, check func() error) bool {
	r.begin(name)
	err := check()
	if err != nil {
		r.fail("%s: %v", name, err)
	}
	r.finish(name, err == nil)
	return err == nil
}

// pass counts a test that has passed.
func (r *report) pass(name string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.passed++
	r.depth = max(r.depth, strings.Count(name, "/"))
}

func (r *report) fail(format string, args ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.failed++
	text := fmt.Sprintf("FAIL "+format, args...)
	r.printLocked("%s", text)
	lines := slices.DeleteFunc(strings.Split(text, "\n"), func(line string) bool { return strings.TrimSpace(line) == "" })
	r.failures = append(r.failures, strings.Join(lines[:min(summaryLines, len(lines))], "\n"))
}

var notInFileNames = regexp.MustCompile(`\W+`)

// keep saves the whole output of a failed test, and says where.
func (r *report) keep(name string, output []byte) string {
	r.mu.Lock()
	defer r.mu.Unlock()
	var err error
	if r.logs == "" {
		r.logs, err = os.MkdirTemp("", "firn-failures-")
	}
	file := filepath.Join(r.logs, fmt.Sprintf("%d-%.100s.log", r.failed+1, notInFileNames.ReplaceAllString(name, "-")))
	if err == nil {
		err = os.WriteFile(file, output, 0o600)
	}
	if err != nil {
		return "its output could not be saved: " + err.Error()
	}
	return "whole output: " + file
}

// end prints the summary. It repeats the failures, since a log may keep only its end.
func (r *report) end(more string) {
	r.printf("\n%s\n%-12s %8v\n\n%s%d passed, %d failed", strings.Join(slices.Concat(r.failures, r.times), "\n"),
		"total", since(r.begun), more, r.passed, r.failed)
}
