//go:build e2e || system || long

package e2e

import (
	"bytes"
	"context"
	"crypto/md5"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"firn.io/firn/api"
	"firn.io/firn/test/process"
	"firn.io/firn/test/stamp"
)

// meddler answers a request to the S3 server. It may pass it on to real.
type meddler func(w http.ResponseWriter, r *http.Request, real http.Handler)

// backedUp is a cluster with a volume vm1, which holds file, and an S3 server behind a proxy.
type backedUp struct {
	*process.Role
	t         *testing.T
	url, file string
	meddle    atomic.Pointer[meddler]
}

func startBackedUp(t *testing.T) *backedUp {
	s3 := process.S3(t, t.TempDir())
	b := &backedUp{t: t, Role: process.Up(t, t.TempDir()), file: filepath.Join(t.TempDir(), "vm1")}
	real := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: s3.Addr})
	real.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelError) // clients are killed
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if m := b.meddle.Load(); m != nil {
			(*m)(w, r, real)
		} else {
			real.ServeHTTP(w, r)
		}
	}))
	t.Cleanup(proxy.Close)
	b.url = s3.URL("kept", proxy.Listener.Addr().String())
	image(t, b.file, 12<<20, 32)
	b.Command("volume", "import", b.file, "vm1")
	return b
}

// on gives m the requests with that method whose path contains text, until undo is called.
func (b *backedUp) on(method, text string, m meddler) (undo func()) {
	some := meddler(func(w http.ResponseWriter, r *http.Request, real http.Handler) {
		if r.Method == method && strings.Contains(r.URL.Path, text) {
			m(w, r, real)
		} else {
			real.ServeHTTP(w, r)
		}
	})
	b.meddle.Store(&some)
	return func() { b.meddle.Store(nil) }
}

// refuse answers with an error of S3.
func refuse(status int, code string) meddler {
	return func(w http.ResponseWriter, _ *http.Request, _ http.Handler) {
		w.WriteHeader(status)
		fmt.Fprintf(w, "<Error><Code>%s</Code><Message>on purpose</Message></Error>", code)
	}
}

// fails runs a command that must end with that status, and say all of that in one line.
func (b *backedUp) fails(exit int, says string, args ...string) {
	b.t.Helper()
	r := process.Try(b.t, process.Firn, append(args, "--api", b.API)...)
	if r.Exit != exit || !strings.Contains(r.Stderr, says) || strings.Count(r.Stderr, "\n") != 1 {
		b.t.Errorf("%v: exit %d, want %d and %q: %s", args, r.Exit, exit, says, r.Stderr)
	}
}

// signalled runs a command, and sends it a signal when it makes such a request. The request has an
// effect only if done is set.
func (b *backedUp) signalled(s syscall.Signal, method, text string, done bool, args ...string) {
	b.t.Helper()
	reached, over := make(chan struct{}, 1), make(chan struct{})
	defer close(over)
	defer b.on(method, text, func(_ http.ResponseWriter, r *http.Request, real http.Handler) {
		if done {
			real.ServeHTTP(httptest.NewRecorder(), r)
		}
		select {
		case reached <- struct{}{}:
		default:
		}
		<-over
	})()
	p := process.Launch(b.t, process.Firn, append(args, "--api", b.API)...)
	select {
	case <-reached:
		p.Signal(s)
	case <-p.Ended():
		b.t.Fatalf("%v ended before %s %s: %s", args, method, text, p.Stderr)
	}
	<-p.Ended()
}

// change writes to each chunk of the volume, and of the file.
func (b *backedUp) change(pattern int) {
	for _, to := range []string{b.URI("vm1"), b.file} {
		process.Run(b.t, "qemu-io", "-f", "raw", "-c", fmt.Sprintf("write -P %d 3M 6M", pattern), to)
	}
}

// restores checks that the newest backup holds a file.
func (b *backedUp) restores(file string) {
	b.t.Helper()
	to := filepath.Join(b.t.TempDir(), "restored")
	withoutCluster(b.t, "restore", b.url, "vm1", "--to", to)
	process.Run(b.t, "cmp", to, file)
}

// TestBackupKilled kills a backup, and then a restore, at each kind of request that it makes.
func TestBackupKilled(t *testing.T) {
	t.Parallel()
	b := startBackedUp(t)
	b.signalled(syscall.SIGINT, "PUT", "/table-", false, "backup", "vm1", b.url)
	var resumed struct {
		Stored int64 `json:"stored_bytes"`
		Reused int64 `json:"reused_bytes"`
	}
	if err := json.Unmarshal([]byte(b.Command("backup", "vm1", b.url, "--json")), &resumed); err != nil ||
		resumed.Stored > 0 || resumed.Reused == 0 {
		t.Errorf("after an interrupt: %+v, %v", resumed, err)
	}
	first := b.file + ".first"
	process.Run(t, "cp", b.file, first)
	b.change(1)
	for _, step := range []string{"/running/", "/0/0-", "/0/2-", "/table-", "/manifests/"} {
		b.signalled(syscall.SIGKILL, "PUT", step, false, "backup", "vm1", b.url)
		b.restores(first)
	}
	b.signalled(syscall.SIGKILL, "PUT", "/manifests/", true, "backup", "vm1", b.url)
	b.restores(b.file)
	b.change(2)
	b.Command("backup", "vm1", b.url)
	if out := b.Command("backup", "verify", b.url); strings.Count(out, "good") != 3 {
		t.Errorf("verify:\n%s", out)
	}

	fresh := []string{"restore", b.url, "vm1", "--name", "back"}
	args := fresh
	b.signalled(syscall.SIGKILL, "GET", "/manifests/", false, args...)
	for _, step := range []string{"/table-", "/0/0-", "/0/1-", "/0/2-"} {
		b.signalled(syscall.SIGKILL, "GET", step, false, args...)
		b.fails(3, "there is no volume", "volume", "show", "back")
		process.Until(t, "the gateway to notice", func() bool {
			return strings.Contains(b.Command("volume", "show", "back.part", "--json"), `"clients": 0`)
		})
		args = append(fresh, "--resume")
	}
	b.fails(4, "add --resume", fresh...)
	b.Command(args...)
	process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", b.file, b.URI("back"))
}

// TestBackupToABadStore uses a store that refuses, fails, loses objects and lies. That costs at most
// the one backup, and health, metrics and the status page tell.
func TestBackupToABadStore(t *testing.T) {
	t.Parallel()
	b := startBackedUp(t)
	backup := []string{"backup", "vm1", b.url, "--every", "1d"}
	state := func(want string) {
		t.Helper()
		health, show := awaitOutput(t, b.Role, "health", 0), b.Command("volume", "show", "vm1", "--json")
		if metric(t, b.Role, `firn_backup_volumes{state="`+want+`"}`) != 1 ||
			!strings.Contains(show, `"state": "`+want) ||
			strings.Contains(health, "backup") == (want == "ok") {
			t.Errorf("the state should be %s:\n%s%s", want, health, show)
		}
		// Readers of the page share an answer for a second.
		process.Until(t, "the page to show the state "+want, func() bool {
			text := page(t, b.Role, "/")
			return strings.Contains(text, ">backup failed<") == (want == "failed") &&
				strings.Contains(text, ">backup overdue<") == (want == "overdue")
		})
	}
	undo := b.on("PUT", "/0/1-", refuse(http.StatusForbidden, "AccessDenied"))
	b.fails(12, "the keys may not do this: allow them", backup...)
	state("failed")
	awaitOutput(t, b.Role, "health", 0, "the keys may not do this")
	if out := b.Command("health", "--json"); !strings.Contains(out, `"code": "backup_failed"`) {
		t.Errorf("the problem lacks its code:\n%s", out)
	}
	var requests atomic.Int64
	b.on("PUT", "", func(w http.ResponseWriter, r *http.Request, real http.Handler) {
		if requests.Add(1)%3 > 0 {
			real.ServeHTTP(w, r)
			return
		}
		real.ServeHTTP(httptest.NewRecorder(), r)
		refuse(http.StatusServiceUnavailable, "SlowDown")(w, r, real)
	})
	b.Command(backup...)
	state("ok")
	if metric(t, b.Role, `firn_backup_last_timestamp_seconds{volume="vm1"}`) == 0 {
		t.Error("the time of the backup is 0")
	}

	first := b.file + ".first"
	process.Run(t, "cp", b.file, first)
	b.change(1)
	b.on("PUT", "/0/1-", func(w http.ResponseWriter, r *http.Request, _ http.Handler) {
		sum := md5.New()
		_, _ = io.Copy(sum, r.Body) // a wrong sum is a lie, too
		w.Header().Set("ETag", fmt.Sprintf(`"%x"`, sum.Sum(nil)))
	})
	b.fails(6, "has lost objects of 1 chunk", backup...)
	state("failed")
	b.restores(first)
	b.on("DELETE", "", refuse(http.StatusForbidden, "AccessDenied"))
	b.Command(backup...)
	b.restores(b.file)

	b.on("GET", "/0/2-", func(w http.ResponseWriter, r *http.Request, real http.Handler) {
		answer := httptest.NewRecorder()
		real.ServeHTTP(answer, r)
		for name, values := range answer.Header() {
			w.Header()[name] = values
		}
		w.WriteHeader(answer.Code)
		p := answer.Body.Bytes()
		p[len(p)/2] ^= 1
		_, _ = w.Write(p) // the client may have left
	})
	b.fails(11, "2 backups are damaged", "backup", "verify", b.url)
	b.fails(11, "this backup is damaged", "restore", b.url, "vm1", "--name", "lied")
	b.fails(3, "there is no volume", "volume", "show", "lied")
	for _, text := range []string{"", "/manifests/"} { // the keys may not list, or only list
		b.on("GET", text, refuse(http.StatusForbidden, "AccessDenied"))
		b.fails(12, "the keys may not do this: allow them", "restore", b.url, "vm1", "--name", "denied")
	}
	undo()
	if r := process.Try(t, "env", "AWS_SECRET_ACCESS_KEY=wrong", process.Firn, "backup", "ls", b.url,
		"--api", b.API); r.Exit != 12 ||
		!strings.Contains(r.Stderr, "correct AWS_SECRET_ACCESS_KEY") {
		t.Errorf("with a wrong key: exit %d, %s", r.Exit, r.Stderr)
	}

	// The command line takes no period that a test could wait for.
	var v struct {
		ID      string
		Backups []struct{ Store string }
	}
	if err := json.Unmarshal([]byte(b.Command("volume", "show", "vm1", "--json")), &v); err != nil {
		t.Fatal(err)
	}
	conn, err := grpc.NewClient(b.API, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if _, err := api.NewBackupsClient(conn).ReportBackup(t.Context(), &api.ReportBackupRequest{
		VolumeId: v.ID, Store: v.Backups[0].Store, EverySeconds: 1, Taken: 1}); err != nil {
		t.Fatal(err)
	}
	awaitOutput(t, b.Role, "health", 0, "vm1 has no backup since")
	state("overdue")
	b.Command("backup", "dismiss", "vm1")
	if out := awaitOutput(t, b.Role, "health", 0); strings.Contains(out, "backup") ||
		metric(t, b.Role, `firn_backup_volumes{state="overdue"}`) != 0 {
		t.Errorf("after dismiss:\n%s", out)
	}
}

// TestBackupInUse makes two backups and a prune at once, while a client writes and the
// data becomes cold. Each backup must hold one instant.
func TestBackupInUse(t *testing.T) {
	t.Parallel()
	const size = 16 << 20
	url := "file://" + t.TempDir()
	up := process.Up(t, t.TempDir(), "--tier", "file://"+t.TempDir(), "--volume", "vm1=16M")
	dev := dialVolume(t, up.NBD, "vm1", 1)
	defer dev.abort()
	// The last chunk is written once, so that it stays cold.
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 7 12M 4M", up.URI("vm1"))
	const used = size - 4<<20
	load := stamp.NewLoad(stamp.Options{Seed: 32, Sectors: used / stamp.SectorBytes, Workers: 2, TrimPercent: 5,
		ErrorsEnd: true})
	rounds := 1
	if long {
		rounds = 4
	}
	for round := range rounds {
		ctx, stop := context.WithCancel(t.Context())
		ended, before := make(chan error, 1), load.Operations()
		go func() { ended <- load.Run(ctx, dev, func() time.Duration { return 0 }) }()
		process.Until(t, "writes", func() bool { return load.Operations() > before+100 })
		cut := load.History().BeginCut()
		all := map[*process.Process]string{}
		for says, args := range map[string][]string{"backed up": {"backup", "vm1", url}, "backed up vm1": {"backup", "--all", url},
			"deleted": {"backup", "prune", url, "--keep", "1d"}, "": {"tier", "now", "vm1"}} {
			all[process.Launch(t, process.Firn, append(args, "--api", up.API)...)] = says
		}
		for p, says := range all {
			if says != "" {
				p.Await(p.Stdout, says)
				<-p.Ended()
			}
		}
		cut.Fix()
		stop()
		if err := <-ended; err != nil {
			t.Fatal(err)
		}
		up.Command("tier", "now", "vm1")
		file := filepath.Join(t.TempDir(), "restored")
		up.Command("restore", url, "vm1", "--to", file)
		p, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		if err := cut.Check(p[:used]); err != nil || !bytes.Equal(p[used:], bytes.Repeat([]byte{7}, size-used)) {
			t.Errorf("round %d: the backup is not the volume at one instant: %v", round, err)
		}
		cut.Cancel()
	}
	if out := up.Command("volume", "show", "vm1", "--json"); strings.Contains(out, `"cold_bytes": 0`) {
		t.Errorf("nothing is cold:\n%s", out)
	}
	up.Command("backup", "vm1", url, "--full")
	up.Command("restore", url, "vm1", "--name", "cold")
	process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", up.URI("vm1"), up.URI("cold"))
	up.Command("backup", "verify", url)
}

// withVirtnbdbackup brings a file up to date through the NBD client and the extent handler of
// virtnbdbackup, and prints how many bytes it has copied.
const withVirtnbdbackup = `
import sys
from libvirtnbdbackup import nbdcli, extenthandler
host, port, export, context, path = sys.argv[1:]
where = nbdcli.TCP(export, context, host, False, int(port))
client = nbdcli.client(where).connect()
copied = 0
with open(path, "r+b") as file:
    file.truncate(client.nbd.get_size())
    for extent in extenthandler.ExtentHandler(client, where).queryBlockStatus():
        if extent.data:
            file.seek(extent.offset)
            copied += file.write(client.nbd.pread(extent.length, extent.offset))
client.disconnect()
print(copied)
`
