package server

import (
	"context"
	"errors"
	"net"
	"strings"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/node"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// TestStopOfALoopWithWorkThatHangs checks that a disk that hangs does not prevent the process from
// stopping.
func TestStopOfALoopWithWorkThatHangs(t *testing.T) {
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	hang, hung := make(chan struct{}), make(chan struct{})
	l.Post(func() { l.Do(loop.DiskWrite, func() { close(hung); <-hang }, func() {}) })
	<-hung
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := stopLoop(ctx, l); !errors.Is(err, block.Canceled) {
		t.Errorf("stop: %v", err)
	}
	close(hang)
	if err := stopLoop(t.Context(), l); err != nil {
		t.Errorf("once the disk has answered: %v", err)
	}
}

// TestDiskPaths checks that folders may have unusual names.
func TestDiskPaths(t *testing.T) {
	for text, want := range map[string]node.DiskConfig{
		"/srv/my disk":          {Dir: "/srv/my disk"},
		"/srv/my disk,1=1.5T":   {Dir: "/srv/my disk,1", CapacityBytes: 3 << 39},
		"/srv/rack=1/disk=2T":   {Dir: "/srv/rack=1/disk", CapacityBytes: 2 << 40},
		"/srv/rack=1/disk=2/":   {Dir: "/srv/rack=1/disk=2/"},
		"/srv/rack=1/disk=2=1G": {Dir: "/srv/rack=1/disk=2", CapacityBytes: 1 << 30},
		"/srv/rack=1/disk":      {Dir: "/srv/rack=1/disk"},
		"/srv/disk=x":           {},
		"=1G":                   {},
		"":                      {},
	} {
		got, err := ParseDisk(text)
		if refused := want.Dir == ""; refused != errors.Is(err, block.Invalid) || !refused && got != want {
			t.Errorf("%q: %+v, %v; want %+v", text, got, err, want)
		}
	}
}

func TestOpenErrorNamesItsCause(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	_, inUse := net.Listen("tcp", taken.Addr().String())
	cfg := storageConfig{listen: taken.Addr().String()}
	for _, c := range []struct {
		err  error
		exit int
		text string
	}{
		{block.Wrap(block.Unavailable, inUse, "listen"), 5, "choose another address with --listen"},
		{block.Wrap(block.Unavailable, block.Errorf(block.Invalid, "too small"), "no usable disk"), 2, "too small"},
		{block.Errorf(block.NotFound, "make folder /proc/x"), 2, "/proc/x"},
		{block.Errorf(block.Busy, "folder in use"), 5, "folder in use"},
		{block.Errorf(block.Unavailable, "disk failed"), 6, "disk failed"},
	} {
		got := openError(cfg, c.err)
		if api.ExitCode(got) != c.exit || !strings.Contains(got.Error(), c.text) {
			t.Errorf("%v: exit %d, %v; want %d and %q", c.err, api.ExitCode(got), got, c.exit, c.text)
		}
	}
}

func TestReplaceAfter(t *testing.T) {
	for d, ok := range map[time.Duration]bool{0: true, time.Second: false, 59 * time.Second: false, time.Minute: true,
		24 * time.Hour: true, -time.Hour: false} {
		if err := checkReplaceAfter(d); (err == nil) != ok {
			t.Errorf("%v: %v", d, err)
		}
	}
}
