//go:build e2e || system || long

package e2e

import (
	"encoding/json"
	"strings"
	"syscall"
	"testing"

	"firn.io/firn/test/process"
)

type jobView struct{ ID, Kind, State, Gateway string }

func runningJobs(t *testing.T, at *process.Role) (jobs []jobView) {
	t.Helper()
	if err := json.Unmarshal([]byte(at.Command("job", "ls", "--json")), &jobs); err != nil {
		t.Fatal(err)
	}
	return jobs
}

// TestRevertOutlivesCommandAndGateway: Ctrl-C stops a revert, but the death of its command and its gateway does not.
// The object store is paused to hold the revert, which needs cold data.
func TestRevertOutlivesCommandAndGateway(t *testing.T) {
	t.Parallel()
	_, etcd := process.Etcd(t, t.TempDir())
	s3 := process.S3(t, t.TempDir())
	node := process.Node(t, etcd, 1, "--disk", t.TempDir()+"=1G", "--tier", s3.URL("firn", s3.Addr))
	first, second := process.Gateway(t, etcd, t.TempDir(), "gw1"), process.Gateway(t, etcd, t.TempDir(), "gw2")
	first.Command("volume", "create", "vm", "32M", "--replicas", "1")
	qemuIO(t, first.URI("vm"), "write -P 1 0 12M")
	first.Command("snapshot", "create", "vm@monday")
	second.Command("tier", "now", "vm")
	qemuIO(t, first.URI("vm"), "write -P 2 0 16M")
	onceIdle(t, first, "detach", "vm")

	s3.Signal(syscall.SIGSTOP)
	revert := func() (command *process.Process, job jobView) {
		command = process.Launch(t, process.Firn, "volume", "revert", "vm@monday", "--api", first.API)
		process.Until(t, "a job that has locked the volume", func() bool {
			for _, job = range runningJobs(t, second) {
				return strings.Contains(second.Command("job", "ls"), " of 32M")
			}
			return false
		})
		return command, job
	}
	command, job := revert()
	command.Signal(syscall.SIGINT)
	<-command.Ended()
	wantRefusal(t, second, 130, "was canceled", "job", "wait", job.ID[:8])

	node.Await(node.Stderr, "the object store does not work") // a repeated command does not wait for it
	replaced, _ := revert()
	second.Command("volume", "revert", "vm@monday", "--no-wait")
	replaced.Await(replaced.Stderr, "has taken over")
	second.Command("job", "cancel", runningJobs(t, second)[0].ID)

	command, job = revert()
	if job.Kind != "revert" || job.Gateway != "gw1" {
		t.Fatalf("the job is %+v", job)
	}
	wantRefusal(t, second, 5, "firn job cancel "+job.ID[:8], "volume", "revert", "vm@before-revert-2")
	command.Signal(syscall.SIGTERM)
	command.Await(command.Stderr, "goes on")
	first.Kill()
	s3.Signal(syscall.SIGCONT)
	if out := second.Command("job", "wait", job.ID); !strings.Contains(out, "(revert of vm@monday) is done") {
		t.Errorf("job wait says %q", out)
	}
	qemuIO(t, second.URI("vm"), "read -P 1 0 12M", "read -P 0 12M 20M")

	second.Command("volume", "clone", "vm@monday", "copy")
	started := second.Command("volume", "flatten", "copy", "--no-wait", "--json")
	if err := json.Unmarshal([]byte(started), &job); err != nil {
		t.Fatal(err)
	}
	second.Command("job", "wait", job.ID)
	wantRefusal(t, second, 2, "is no clone", "volume", "flatten", "copy")
	second.Settled()
	if out := second.Command("job", "ls", "--all"); strings.Count(out, "\n") != 9 || len(runningJobs(t, second)) > 0 {
		t.Errorf("after an offload, four reverts and a flatten:\n%s", out)
	}
}

// A scheduled snapshot is taken by a job, which leaves no record.
func TestScheduleRunsAsJob(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--volume", "v=16M")
	s.Command("volume", "set", "v", "snapshots=daily:1")
	ready := func() (id string) {
		var all []struct{ ID, State string }
		if err := json.Unmarshal([]byte(s.Command("snapshot", "ls", "v", "--json")), &all); err != nil {
			t.Fatal(err)
		}
		for _, one := range all {
			if one.State == "ready" {
				id = one.ID
			}
		}
		return id
	}
	first := ready()
	s.Command("snapshot", "rm", first, "--yes")
	process.Until(t, "the snapshot to be taken again", func() bool { id := ready(); return id != "" && id != first })
	process.Until(t, "the job to be gone", func() bool {
		return !strings.Contains(s.Command("job", "ls", "--all"), "schedule")
	})
}
