package main

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"

	"firn.io/firn/test/process"
)

// eachAlone runs the tests of the current part, each in a process of its own.
func (r *runner) eachAlone() {
	var tests []test
	// The simulator's tests without a tag have run as units. They are worth repeating only with more seeds.
	elsewhere := func(t test) bool { return t.part != r.part || t.level == untagged && r.level < system }
	for i, t := range slices.DeleteFunc(slices.Clone(r.chosen), elsewhere) {
		if i%r.shares == r.share-1 {
			tests = append(tests, t)
		}
	}
	// Seeds and the tests of larger targets take longer, and should not be the last to end.
	length := func(t test) level {
		if t.name == "TestSeeds" {
			return long
		}
		return t.level
	}
	slices.SortStableFunc(tests, func(a, b test) int { return int(length(b) - length(a)) })
	if r.part == "e2e" && r.level >= system && *pattern == "" {
		r.buildOthers()
	}
	if !r.build(tests) {
		return
	}
	cores := runtime.GOMAXPROCS(0)
	least, most := cores, 2*cores
	switch r.part {
	case "smoke": // they share the machine's network
		least, most = 1, 1
	case "guest", "life": // one of them can keep two cores busy
		least, most = max(1, cores/2), cores
	}
	r.plan(len(tests))
	schedule(len(tests), least, most, new(processors).haveRoom, func(i int) { r.alone(tests[i]) })
}

// loadInterval is the time over which the load is judged.
const loadInterval = time.Second

// schedule calls run for 0 to n-1, with least calls at a time. It goes up to most while there is room.
func schedule(n, least, most int, room func() bool, run func(int)) {
	ended, running := make(chan struct{}), 0
	for i := range n {
		room() // begins an interval that includes the newest test
		for admitted := false; running >= least && !admitted; {
			select {
			case <-ended:
				running--
			case <-time.After(loadInterval):
				admitted = room() && running < most
			}
		}
		running++
		go func() { run(i); ended <- struct{}{} }()
	}
	for range running {
		<-ended
	}
}

// processors holds the ticks of /proc/stat at the last look.
type processors struct{ free, all int64 }

// haveRoom reports whether a third of the processors' time was free since the last call. Work of lower priority
// counts as free time, and waiting for a disk does not.
func (p *processors) haveRoom() bool {
	text, _ := os.ReadFile("/proc/stat") // without it, there is no room
	var user, nice, system, idle, iowait, irq, softirq, steal int64
	fmt.Sscanf(string(text), "cpu %d %d %d %d %d %d %d %d",
		&user, &nice, &system, &idle, &iowait, &irq, &softirq, &steal)
	last := *p
	*p = processors{idle, user + nice + system + idle + iowait + irq + softirq + steal}
	if own, _ := syscall.Getpriority(syscall.PRIO_PROCESS, 0); own >= 20 { // the kernel returns 20 less the nice value
		p.free += nice
	}
	mayUseAll := strings.Count(string(text), "\ncpu") <= runtime.GOMAXPROCS(0)
	return mayUseAll && 3*(p.free-last.free) > p.all-last.all
}

func (r *runner) program(t test) string {
	return filepath.Join(r.dir, strings.ReplaceAll(t.dir, "/", "-")+".test")
}

// build makes firn and the programs of the tests, unless an earlier part has.
func (r *runner) build(tests []test) bool {
	once := func(program, name string, build func() error) bool {
		_, err := os.Stat(program)
		return err == nil || r.step("build "+name, build)
	}
	firn := filepath.Join(r.dir, "firn")
	for _, t := range tests {
		if t.level > untagged && t.part != "sim" && !once(firn, "firn", func() error { return process.Build(firn) }) ||
			!once(r.program(t), t.dir, command("go", "test", "-c", noVet, "-ldflags=-w", "-tags", levels[r.level].tag,
				"-o", r.program(t), "./"+t.dir)) {
			return false
		}
	}
	return true
}

// ownNetwork runs a command in a new network namespace. Like a machine, that has one address beside loopback.
var ownNetwork = []string{"unshare", "--net", "sh", "-ec",
	`ip link set lo up; ip address add 10.76.0.1/32 dev lo; exec "$@"`, "sh"}

// onMachineNetwork lists the tests that need ports of the machine's container engine, or download all along.
// They take turns, since one may start and stop the engine.
var onMachineNetwork = []string{"TestComposition", "TestComposeV2", "TestRelease"}

// alone runs one test. The wrapper is put before its command line.
func (r *runner) alone(t test, wrapper ...string) bool {
	selector := "^" + t.name + "$"
	if _, subtests, ok := strings.Cut(*pattern, "/"); ok {
		selector += "/" + subtests
	}
	env := append(os.Environ(), process.ProgramVariable+"="+filepath.Join(r.dir, "firn"))
	if slices.Contains(onMachineNetwork, t.name) {
		r.machineNetwork.Lock()
		defer r.machineNetwork.Unlock()
	} else if t.level >= e2e && t.part != "sim" {
		wrapper = slices.Concat(ownNetwork, wrapper)
		env = append(env, fmt.Sprintf("%s=/proc/%d/ns/net", process.NetworkVariable, os.Getpid()))
	}
	line := slices.Concat(wrapper, []string{r.program(t), "-test.v=test2json", "-test.paniconexit0",
		"-test.timeout", r.timeout(), "-test.run", selector})
	cmd := exec.Command(line[0], line[1:]...)
	cmd.Dir, cmd.Env = t.dir, env
	name := t.dir + " " + t.name
	r.begin(name)
	// test2json does not start the test itself: it would make it ignore Ctrl-C.
	convert := exec.Command("go", "tool", "test2json", "-p", t.dir)
	convert.Stdin = transcript(cmd)
	ok := r.follow(convert, t.name)
	r.finish(name, ok)
	return ok
}

// leftBehindLimit is how long the output of a test may stay open after its end.
const leftBehindLimit = 20 * time.Second

// transcript runs a test program, which ends with this process at the latest, and returns its output.
func transcript(cmd *exec.Cmd) io.Reader {
	var out bytes.Buffer
	cmd.Stdout, cmd.Stderr, cmd.WaitDelay = &out, &out, leftBehindLimit
	group, err := process.Start(cmd)
	if err == nil {
		<-group.Ended()
		err = group.Stop(leftBehindLimit)
		group.Kill()
	}
	if errors.Is(err, exec.ErrWaitDelay) {
		err = errors.New("the test has left a process behind")
	}
	if err != nil {
		fmt.Fprintf(&out, "\n%v\n\x16FAIL\n", err) // a verdict for test2json, which a crash does not print
	}
	return &out
}
