package main

import (
	"fmt"
	"os/exec"
	"runtime"
	"slices"

	"firn.io/firn/test/process"
)

// syncDelays are in milliseconds. The rounds take them in turn, since each shows other races.
var syncDelays = []int{20, 5, 50}

// delaySyncs returns the start of a command line under which each sync is late, also in child processes.
func delaySyncs(ms int) []string {
	const calls = "fsync,fdatasync,pwritev2,io_submit" // Firn uses the last two for durable writes
	return []string{"strace", "--follow-forks", "--seccomp-bpf", "--quiet=all", "--signal=none", "--output=/dev/null",
		"--trace=" + calls, fmt.Sprintf("--inject=%s:delay_enter=%dms", calls, ms), "setpriv", "--pdeathsig=KILL"}
}

// stress repeats the chosen tests beside a busy loop for each core, until one fails.
func (r *runner) stress() {
	if *pattern == "" || *count < 1 {
		r.fail("name a test, and at least one round: make stress RUN=TestName COUNT=20")
		return
	}
	tests := slices.DeleteFunc(r.chosen, func(t test) bool { return t.part == "ucx" || t.dir == "test/embed" })
	r.level = untagged // a test keeps the size that it has in its own target
	for _, t := range tests {
		r.level = max(r.level, t.level)
	}
	if !r.tools(r.level, tool{"strace", "strace"}) || !r.build(tests) {
		return
	}
	for range runtime.GOMAXPROCS(0) {
		loop, err := process.Start(exec.Command("sh", "-c", "while :; do :; done"))
		if err != nil {
			r.fail("start a busy loop: %v", err)
			return
		}
		defer loop.Kill()
	}
	r.plan(*count * len(tests))
	for round := range *count {
		var wrapper []string
		if *slowSyncs {
			wrapper = delaySyncs(syncDelays[round%len(syncDelays)])
		}
		for _, t := range tests {
			if !r.alone(t, wrapper...) {
				return
			}
		}
	}
}
