package daemon

import (
	"os"
	"os/exec"
	"syscall"
)

// Self returns a command that runs this program in a session of its own, in the root folder. args must
// contain all settings: it reads no configuration file, whose path may be relative.
func Self(args ...string) *exec.Cmd {
	cmd := exec.Command("/proc/self/exe", args...)
	cmd.Args[0], cmd.Dir = "firn", "/"
	cmd.Env = append(os.Environ(), "FIRN_CONFIG=")
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	return cmd
}
