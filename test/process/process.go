package process

import (
	"bytes"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

// Patience is the timeout for waits whose progress cannot be observed. It is far longer than anything
// takes on a busy machine.
const Patience = 5 * time.Minute

// Output collects what a process prints.
type Output struct {
	mu    sync.Mutex
	text  bytes.Buffer
	grown chan struct{} // closed and removed at the next write; nil if nobody is waiting
}

// Write implements io.Writer.
func (o *Output) Write(p []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.grown != nil {
		close(o.grown)
		o.grown = nil
	}
	return o.text.Write(p)
}

func (o *Output) String() string {
	text, _ := o.now()
	return text
}

// now returns the output so far, and a channel that is closed when there is more.
func (o *Output) now() (string, <-chan struct{}) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.grown == nil {
		o.grown = make(chan struct{})
	}
	return o.text.String(), o.grown
}

// Tail returns the last lines of the output.
func (o *Output) Tail(lines int) string {
	all := strings.Split(strings.TrimSpace(o.String()), "\n")
	return strings.Join(all[max(0, len(all)-lines):], "\n")
}

// Process is a server, or another program that runs beside the test.
type Process struct {
	*Group
	Stdout, Stderr *Output
	t              testing.TB
	name           string
}

// Launch starts a program and kills it when the test ends. If the test failed, the program's output
// is shown.
func Launch(t testing.TB, program string, args ...string) *Process {
	t.Helper()
	p := &Process{Stdout: &Output{}, Stderr: &Output{}, t: t, name: filepath.Base(program)}
	cmd := exec.Command(program, args...)
	cmd.Stdout, cmd.Stderr = p.Stdout, p.Stderr
	var err error
	if p.Group, err = Start(cmd); err != nil {
		t.Fatalf("start %s: %v", program, err)
	}
	t.Cleanup(func() {
		p.Kill()
		if t.Failed() {
			t.Logf("%s %s\nstdout:\n%s\nstderr:\n%s",
				p.name, strings.Join(args, " "), p.Stdout, p.Stderr)
		}
	})
	return p
}

// Again launches the same command line again.
func (p *Process) Again() *Process {
	p.t.Helper()
	return Launch(p.t, p.cmd.Args[0], p.cmd.Args[1:]...)
}

// Program returns the path of the program.
func (p *Process) Program() string { return p.cmd.Args[0] }

// Args returns the command line without the program.
func (p *Process) Args() []string { return p.cmd.Args[1:] }

// Signal sends s to the program, but not to its children.
func (p *Process) Signal(s syscall.Signal) {
	p.t.Helper()
	if err := p.cmd.Process.Signal(s); err != nil {
		p.t.Fatalf("%v to %s: %v", s, p.name, err)
	}
}

// Stop asks the program to end, waits for that, and returns its error.
func (p *Process) Stop() error { return p.Group.Stop(Patience) }

// Await waits until text appears in out, and returns all output so far. It fails the test if the
// process ends without printing text.
func (p *Process) Await(out *Output, text string) string {
	p.t.Helper()
	deadline := time.NewTimer(Patience)
	defer deadline.Stop()
	for over := false; ; {
		s, grown := out.now()
		if strings.Contains(s, text) {
			return s
		}
		if over {
			p.t.Fatalf("%s ended without printing %q: %v\n%s\n%s", p.name, text, p.err, p.Stdout, p.Stderr)
		}
		select {
		case <-grown:
		case <-p.ended:
			over = true
		case <-deadline.C:
			p.t.Fatalf("%s did not print %q:\n%s\n%s", p.name, text, p.Stdout, p.Stderr)
		}
	}
}

// Until polls until ok returns true. It is for conditions without an event to wait for.
func Until(t testing.TB, what string, ok func() bool) {
	t.Helper()
	UntilSeen(t, what, func() (any, bool) { return nil, ok() })
}

// UntilSeen is like Until. look also returns what it has seen, and a failure shows the last of that.
func UntilSeen(t testing.TB, what string, look func() (seen any, ok bool)) {
	t.Helper()
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	deadline := time.NewTimer(Patience)
	defer deadline.Stop()
	for seen, ok := look(); !ok; seen, ok = look() {
		select {
		case <-tick.C:
		case <-deadline.C:
			if seen == nil {
				t.Fatalf("waited in vain for %s", what)
			}
			t.Fatalf("waited in vain for %s; last seen:\n%+v", what, seen)
		}
	}
}

// Measured logs a measurement that `make test` also shows in its output.
func Measured(t testing.TB, format string, args ...any) {
	t.Helper()
	t.Logf("measured: "+format, args...)
}

// Result is the output and exit status of a program that has ended.
type Result struct {
	Stdout, Stderr string
	Exit           int
}

// runTime is the timeout for programs that exit by themselves, such as clients that copy or verify whole
// volumes. It is long enough for the long variants too.
const runTime = 20 * time.Minute

// Try runs a program to the end.
func Try(t testing.TB, program string, args ...string) Result {
	t.Helper()
	cmd := exec.Command(program, args...)
	var stdout, stderr bytes.Buffer
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	g, err := Start(cmd)
	if err != nil {
		t.Fatalf("start %s: %v", program, err)
	}
	timer := time.NewTimer(runTime)
	defer timer.Stop()
	select {
	case <-g.ended:
	case <-timer.C:
		g.Kill()
		t.Errorf("%s %s did not end within %v", program, strings.Join(args, " "), runTime)
	}
	return Result{stdout.String(), stderr.String(), cmd.ProcessState.ExitCode()}
}

// Run runs a program that must succeed, and returns its standard output.
func Run(t testing.TB, program string, args ...string) string {
	t.Helper()
	r := Try(t, program, args...)
	if r.Exit != 0 {
		t.Fatalf("%s %s: exit %d\n%s\n%s", program, strings.Join(args, " "), r.Exit, r.Stdout, r.Stderr)
	}
	return r.Stdout
}
