package metatest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/server/v3/etcdmain"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/accept/accepttest"
)

// Etcd is a real etcd server in its own process, alone or as a member of a cluster.
type Etcd struct {
	// Endpoint is where clients connect.
	Endpoint string

	program         func(args ...string) *exec.Cmd
	name, dir, peer string
	cluster         string // all members of its cluster, as passed to --initial-cluster
	cmd             *exec.Cmd
	ended           chan struct{}
	output          lockedBuffer
}

type lockedBuffer struct {
	mu sync.Mutex
	b  bytes.Buffer
}

func (l *lockedBuffer) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.Write(p)
}

func (l *lockedBuffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.String()
}

// StartEtcd starts the stock etcd binary on free ports, in a folder of the test, and stops it when
// the test ends. The test fails if there is no such binary.
func StartEtcd(t testing.TB) *Etcd {
	t.Helper()
	if _, err := exec.LookPath("etcd"); err != nil {
		t.Fatalf("this test runs a real etcd and found none: install the package etcd-server (%v)", err)
	}
	return start(t, 1, func(args ...string) *exec.Cmd { return exec.Command("etcd", args...) })[0]
}

// AsEtcd is an environment variable that makes a test binary run as etcd, in the version that Firn is built
// with. The stock binary may be older and lack etcd's fix for the handling of leases after a pause.
const AsEtcd = "FIRN_TEST_IS_ETCD=1"

// Main must be called first in TestMain by tests that run their program with AsEtcd or call
// StartMembers.
func Main() {
	if slices.Contains(os.Environ(), AsEtcd) {
		etcdmain.Main(os.Args) // ends the process
	}
}

// StartMembers starts an etcd cluster of n members, using AsEtcd.
func StartMembers(t testing.TB, n int) []*Etcd {
	t.Helper()
	return start(t, n, func(args ...string) *exec.Cmd {
		cmd := exec.Command(os.Args[0], args...)
		cmd.Env = append(os.Environ(), AsEtcd)
		return cmd
	})
}

func start(t testing.TB, n int, program func(args ...string) *exec.Cmd) []*Etcd {
	t.Helper()
	var members []*Etcd
	for i := range n {
		e := &Etcd{program: program, name: fmt.Sprintf("test%d", i+1), dir: filepath.Join(t.TempDir(), "etcd")}
		t.Cleanup(e.Kill)
		members = append(members, e)
	}
	var cluster []string
	for _, e := range members {
		e.Endpoint, e.peer = "http://"+freePort(t), "http://"+freePort(t)
		cluster = append(cluster, e.name+"="+e.peer)
	}
	var failed atomic.Bool
	var started sync.WaitGroup // each member waits for the others
	for _, e := range members {
		e.cluster = strings.Join(cluster, ",")
		started.Go(func() {
			if !e.start(t) {
				failed.Store(true)
			}
		})
	}
	started.Wait()
	if failed.Load() {
		t.Fatalf("etcd did not start; it said:\n%s", members[0].output.String())
	}
	return members
}

// Pause stops the server without ending it, like a paused machine, until Resume.
func (e *Etcd) Pause(t testing.TB) { e.signal(t, syscall.SIGSTOP) }

// Resume continues a paused server.
func (e *Etcd) Resume(t testing.TB) { e.signal(t, syscall.SIGCONT) }

func (e *Etcd) signal(t testing.TB, s syscall.Signal) {
	t.Helper()
	if err := e.cmd.Process.Signal(s); err != nil {
		t.Fatal(err)
	}
}

// Restart starts the server again after Kill, with the same folder and ports.
func (e *Etcd) Restart(t testing.TB) {
	t.Helper()
	if !e.start(t) {
		t.Fatalf("etcd did not start again; it said:\n%s", e.output.String())
	}
}

// Kill ends the server at once, like kill -9.
func (e *Etcd) Kill() {
	if e.cmd != nil {
		// It may have ended by itself, which is fine.
		_ = e.cmd.Process.Kill()
		<-e.ended
		e.cmd = nil
	}
}

// Backup copies the server's data, and returns a function that restores the copy. Call Backup and
// restore only while the server is stopped by Kill.
func (e *Etcd) Backup(t testing.TB) (restore func()) {
	t.Helper()
	kept := filepath.Join(t.TempDir(), "backup")
	if err := os.CopyFS(kept, os.DirFS(e.dir)); err != nil {
		t.Fatal(err)
	}
	return func() {
		t.Helper()
		if err := errors.Join(os.RemoveAll(e.dir), os.CopyFS(e.dir, os.DirFS(kept)),
			os.Chmod(e.dir, 0o700)); err != nil {
			t.Fatal(err)
		}
	}
}

func (e *Etcd) start(t testing.TB) bool {
	t.Helper()
	cmd := e.program("--name", e.name, "--data-dir", e.dir,
		"--listen-client-urls", e.Endpoint, "--advertise-client-urls", e.Endpoint,
		"--listen-peer-urls", e.peer, "--initial-advertise-peer-urls", e.peer, "--initial-cluster", e.cluster,
		"--auto-compaction-mode", "revision", "--auto-compaction-retention", "1000")
	cmd.Stdout, cmd.Stderr = &e.output, &e.output
	if err := cmd.Start(); err != nil {
		fmt.Fprintf(&e.output, "%v\n", err)
		return false
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	ended := make(chan struct{})
	e.cmd, e.ended = cmd, ended
	go func() {
		// The output already explains the exit status.
		_ = cmd.Wait()
		close(ended)
		cancel()
	}()
	s, err := meta.OpenEtcd(ctx, meta.EtcdConfig{Endpoints: []string{e.Endpoint}})
	if err != nil {
		e.Kill()
		fmt.Fprintf(&e.output, "%v\n", err)
		return false
	}
	if err := s.Close(); err != nil {
		t.Error(err)
	}
	return true
}

// freePort returns an address that no other process takes, even while its server restarts.
func freePort(t testing.TB) string {
	t.Helper()
	port, err := accepttest.FreePort()
	if err != nil {
		t.Fatal(err)
	}
	return fmt.Sprintf("127.0.0.1:%d", port)
}
