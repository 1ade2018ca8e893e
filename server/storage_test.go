package server

import (
	"context"
	"errors"
	"testing"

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
