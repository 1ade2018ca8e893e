package process

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
)

// InstallUCX puts a copy of the program firn into dir, and builds firn-ucx beside it. It returns the copy.
func InstallUCX(firn, dir string) (string, error) {
	to := filepath.Join(dir, "firn")
	for _, args := range [][]string{{"cp", firn, to},
		{"env", "CGO_ENABLED=1", "go", "build", "-tags", "ucx", "-o", to + "-ucx", "firn.io/firn/cmd/firn-ucx"}} {
		if out, err := exec.Command(args[0], args[1:]...).CombinedOutput(); err != nil {
			return "", fmt.Errorf("install firn-ucx, which needs the packages gcc and libucx-dev: %w\n%s", err, out)
		}
	}
	return to, nil
}

// Children returns the ids of the processes that the group's first one has started.
func (g *Group) Children() (pids []int) {
	all, _ := filepath.Glob("/proc/[0-9]*/status") // the pattern is valid
	for _, path := range all {
		status, _ := os.ReadFile(path) // the process may have ended
		if strings.Contains(string(status), fmt.Sprintf("\nPPid:\t%d\n", g.PID())) {
			pid, _ := strconv.Atoi(filepath.Base(filepath.Dir(path)))
			pids = append(pids, pid)
		}
	}
	return pids
}
