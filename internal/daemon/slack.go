package daemon

import (
	"os"
	"os/exec"
	"runtime"
	"syscall"

	"golang.org/x/sys/unix"
)

// timerSlack is how much later than asked the kernel may wake a thread of a server, in nanoseconds.
const timerSlack = 1_000_000

// slackEnv marks a process that AllowSlack has re-executed. It prevents a second re-execution, even where the
// kernel does not keep the slack across exec.
const slackEnv = "FIRN_TIMER_SLACK"

// AllowSlack gives all threads of this process a timer slack of 1 ms. While a Go process has work, the
// runtime's monitor thread sleeps for only 20 us at a time. Without the slack, its wakeups take a quarter of
// the processor time of a busy node.
//
// A thread inherits the slack of the thread that creates it, and the monitor thread exists before main runs.
// So AllowSlack re-executes the program: the process id, the arguments, the environment and inherited files
// stay the same. Call AllowSlack first in main, before anything is open and before signals are caught. If the
// system does not permit these calls, the process continues as it is.
func AllowSlack() {
	if _, again := os.LookupEnv(slackEnv); again {
		_ = os.Unsetenv(slackEnv) // children decide for themselves
		return
	}
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if now, err := unix.PrctlRetInt(unix.PR_GET_TIMERSLACK, 0, 0, 0, 0); err != nil || now >= timerSlack {
		return
	}
	if unix.Prctl(unix.PR_SET_TIMERSLACK, timerSlack, 0, 0, 0) == nil {
		_ = syscall.Exec(ownPath(), os.Args, append(os.Environ(), slackEnv+"=1"))
	}
}

// ownPath returns a path of the program that this process runs. The kernel names threads after that path,
// so ownPath prefers the one that the program was started with, unless another file is there now.
func ownPath() string {
	const self = "/proc/self/exe"
	called, err := exec.LookPath(os.Args[0])
	if err != nil {
		return self
	}
	running, err := os.Stat(self)
	there, missing := os.Stat(called)
	if err != nil || missing != nil || !os.SameFile(running, there) {
		return self
	}
	return called
}
