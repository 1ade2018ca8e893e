package attach

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"net"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// rig is a keeper whose devices are make-believe. Those of volumes named slow... never become ready, and
// the volume "missing" does not exist.
type rig struct {
	dir  string
	idle chan time.Time
	stop context.CancelFunc
	over chan struct{}
	// begun gets the name of each slow volume, and ended the cause with which each device has ended.
	begun chan string
	ended chan error
}

func newRig(t *testing.T, room int, changes ...func(*deviceDaemon)) *rig {
	t.Helper()
	dir, err := os.MkdirTemp("", "keeper") // a socket's path has at most 107 bytes
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	socket, err := listenAt(deviceDaemonFiles(dir).path("sock"))
	if err != nil {
		t.Fatal(err)
	}
	l, err := net.FileListener(socket)
	if err := errors.Join(err, socket.Close()); err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(t.Context())
	r := &rig{dir: dir, idle: make(chan time.Time), stop: stop, over: make(chan struct{}),
		begun: make(chan string, room), ended: make(chan error, 2*room)}
	k := &deviceDaemon{log: slog.New(slog.DiscardHandler), dir: dir, capacity: room, keep: r.keep}
	for _, change := range changes {
		change(k)
	}
	go func() {
		defer close(r.over)
		if err := k.serve(ctx, l, r.idle); err != nil {
			t.Error(err)
		}
	}()
	t.Cleanup(func() { stop(); <-r.over })
	return r
}

func (r *rig) keep(a *deviceAttachment, ctx context.Context, ready func(View) error) error {
	switch volume := a.cfg.Export; {
	case volume == "missing":
		return block.Errorf(block.NotFound, "there is no such volume")
	case strings.HasPrefix(volume, "slow"):
		r.begun <- volume
	default:
		if err := ready(View{Device: volume + " at " + a.cfg.Gateways[0] + " " + string(a.key)}); err != nil {
			return err
		}
	}
	<-ctx.Done()
	r.ended <- context.Cause(ctx)
	return nil
}

func (r *rig) attach(ctx context.Context, volume string) (View, error) {
	return daemonRequest{Do: doAttach, Volume: volume, Gateways: []string{"gw:1"}, Key: []byte("key")}.send(ctx, r.dir)
}

// TestKeeperKeepsDevicesApart checks that a device that hangs, fails or ends affects no other one.
func TestKeeperKeepsDevicesApart(t *testing.T) {
	r := newRig(t, 3)
	ctx, giveUp := context.WithCancel(t.Context())
	var caller sync.WaitGroup
	caller.Go(func() {
		if _, err := r.attach(ctx, "slow"); !isKind(err, block.Canceled) {
			t.Errorf("a caller that gives up: %v", err)
		}
	})
	<-r.begun
	if _, err := r.attach(t.Context(), "missing"); !isKind(err, block.NotFound) {
		t.Errorf("a volume that does not exist: %v", err)
	}
	for _, volume := range []string{"a", "b"} {
		if v, err := r.attach(t.Context(), volume); err != nil || v.Device != volume+" at gw:1 key" {
			t.Errorf("%+v, %v", v, err)
		}
	}
	if _, err := r.attach(t.Context(), "c"); !isKind(err, block.NoSpace) {
		t.Errorf("one device too many: %v", err)
	}
	giveUp()
	caller.Wait()
	for volume, detach := range map[string]bool{"slow": true, "a": false} {
		if len(r.ended) > 0 {
			t.Fatalf("a device has ended unasked: %v", <-r.ended)
		}
		if err := (attachFiles{r.dir, volume}).release(detach); err != nil {
			t.Fatal(err)
		}
		if cause := <-r.ended; errors.Is(cause, errDetach) != detach {
			t.Errorf("%s has ended with %v", volume, cause)
		}
	}
	if err := (attachFiles{r.dir, "unknown"}).release(true); err != nil {
		t.Error(err)
	}
	r.idle <- time.Time{}
	if _, err := r.attach(t.Context(), "c"); err != nil {
		t.Errorf("a keeper that has a device and room for more: %v", err)
	}
	r.stop()
	for range 2 {
		if cause := <-r.ended; errors.Is(cause, errDetach) {
			t.Error("a keeper that is stopped disconnects its devices")
		}
	}
}

func TestIdleKeeperEnds(t *testing.T) {
	r := newRig(t, 1)
	r.idle <- time.Time{}
	<-r.over
	if _, err := r.attach(t.Context(), "a"); !errors.Is(err, errNoDeviceDaemon) {
		t.Errorf("after its end: %v", err)
	}
	for _, dir := range []string{r.dir, r.dir + "/none", "/" + strings.Repeat("x", 120)} {
		if err := (attachFiles{dir, "a"}).release(true); err != nil {
			t.Errorf("without a keeper: %v", err)
		}
	}
}

// TestStandaloneKeeper checks that it stays without devices, and never starts two relays for a folder at once.
func TestStandaloneKeeper(t *testing.T) {
	starting, finish := make(chan string), make(chan error)
	r := newRig(t, 1, func(k *deviceDaemon) {
		k.standalone = true
		k.relay = func(_ context.Context, command []byte, _ func(int)) error {
			starting <- string(command)
			return <-finish
		}
	})
	r.idle <- time.Time{}
	m, err := NewMachine(MachineOptions{RunDir: r.dir, ExternalDaemon: true}, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	for _, outcome := range []error{block.Errorf(block.Denied, "no"), nil} {
		result := make(chan error)
		go func() { result <- m.StartRelay(t.Context(), "home", "/a", []byte("first")) }()
		if command := <-starting; command != "first" {
			t.Errorf("the keeper runs %q", command)
		}
		if err := m.StartRelay(t.Context(), "home", "/a", nil); !isKind(err, block.Unavailable) {
			t.Errorf("a repeated request: %v", err)
		}
		finish <- outcome
		if err := <-result; outcome == nil && err != nil || outcome != nil && !isKind(err, block.Denied) {
			t.Errorf("got %v, want %v", err, outcome)
		}
	}
}

func TestAbsenceOfTheKeeper(t *testing.T) {
	var m Machine
	const step = externalAbsence / 3
	now := time.Unix(1e9, 0)
	expect := func(after, want time.Duration) {
		t.Helper()
		now = now.Add(after)
		if got := m.missedDaemon(now); got != want {
			t.Errorf("absent for %v, want %v", got, want)
		}
	}
	for i := range time.Duration(4) {
		expect(step, i*step)
	}
	expect(externalAbsence, 0)
	m.foundDaemon()
	expect(step, 0)
}

func TestKeeperRefusesBadRequests(t *testing.T) {
	r := newRig(t, 1)
	if meta.CheckVolumeName(deviceDaemonFiles("").name) == nil {
		t.Error("a volume can have the keeper's files")
	}
	for text, want := range map[string]block.Kind{
		``:                                    block.Invalid,
		`[1`:                                  block.Invalid,
		`null`:                                block.Unsupported,
		`{"Do":"fly","Volume":"a"}`:           block.Unsupported,
		`{"Do":"attach","Volume":"../a"}`:     block.Invalid,
		`{"Do":"attach","Volume":"a","X":1}`:  block.Invalid,
		`{"Do":"adopt","Gateways":["x:y:z"]}`: block.Invalid,

		`{"Do":"` + strings.Repeat("x", maxMessageBytes-7): block.Invalid,
	} {
		nc, err := net.DialUnix("unix", nil, &net.UnixAddr{Name: deviceDaemonFiles(r.dir).path("sock")})
		if err != nil {
			t.Fatal(err)
		}
		var o attachOutcome
		_, err = nc.Write([]byte(text))
		if err := errors.Join(err, nc.CloseWrite(), json.NewDecoder(nc).Decode(&o), nc.Close()); err != nil {
			t.Fatalf("%.50s: %v", text, err)
		}
		if _, err := o.result(); !isKind(err, want) {
			t.Errorf("%.50s: %v", text, err)
		}
	}
}
