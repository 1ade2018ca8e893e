package daemon

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

// slackChild makes the test below play the server. Its value "removed" means that the program's
// file is gone by then.
const slackChild = "ROLE_TEST_SLACK_CHILD"

// slackReport is what a server with more slack knows of itself.
type slackReport struct {
	PID, Slack  int
	Args        []string
	Name        string
	Environment []string
}

func TestAllowSlackKeepsTheProcess(t *testing.T) {
	if mode := os.Getenv(slackChild); mode != "" {
		reportSlack(mode == "removed")
	}
	program, err := os.ReadFile(os.Args[0])
	if err != nil {
		t.Fatal(err)
	}
	for _, mode := range []string{"there", "removed"} {
		path := filepath.Join(t.TempDir(), "server")
		if err := os.WriteFile(path, program, 0o755); err != nil {
			t.Fatal(err)
		}
		r, w, err := os.Pipe()
		if err != nil {
			t.Fatal(err)
		}
		cmd := exec.Command(path, "-test.run=^"+t.Name()+"$", "--", "an argument")
		cmd.Env = append(os.Environ(), slackChild+"="+mode, "KEPT=a value")
		cmd.ExtraFiles = []*os.File{w}
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}
		w.Close()
		var got slackReport
		if err := json.NewDecoder(r).Decode(&got); err != nil {
			t.Errorf("%s: the inherited file: %v", mode, err)
		}
		r.Close()
		if err := cmd.Wait(); err != nil {
			t.Errorf("%s: %v", mode, err)
		}
		if got.PID != cmd.Process.Pid || got.Slack != timerSlack || !slices.Equal(got.Args, cmd.Args) {
			t.Errorf("%s: process %d with slack %d and arguments %q, want %d, %d and %q", mode,
				got.PID, got.Slack, got.Args, cmd.Process.Pid, timerSlack, cmd.Args)
		}
		if mode == "there" && got.Name != "server" {
			t.Errorf("ps calls it %q", got.Name)
		}
		if !slices.Contains(got.Environment, "KEPT=a value") ||
			slices.ContainsFunc(got.Environment, func(s string) bool { return strings.HasPrefix(s, slackEnv) }) {
			t.Errorf("%s: environment %q", mode, got.Environment)
		}
	}
}

func reportSlack(remove bool) {
	if remove {
		_ = os.Remove(os.Args[0]) // the second time it is gone
	}
	AllowSlack()
	slack, err := unix.PrctlRetInt(unix.PR_GET_TIMERSLACK, 0, 0, 0, 0)
	if err != nil {
		panic(err)
	}
	name, err := os.ReadFile("/proc/self/comm")
	if err != nil {
		panic(err)
	}
	err = json.NewEncoder(os.NewFile(3, "report")).Encode(slackReport{PID: os.Getpid(), Slack: slack, Args: os.Args,
		Name: strings.TrimSpace(string(name)), Environment: os.Environ()})
	if err != nil {
		panic(err)
	}
	os.Exit(0)
}
