package attach

import (
	"bytes"
	"context"
	"log/slog"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/internal/clock"
	"firn.io/firn/nbd"
)

// crowded refuses a device's second connection while full is set, with a different message each
// time.
type crowded struct {
	one
	full    atomic.Bool
	times   atomic.Int64
	refused chan struct{}
}

func (c *crowded) Open(ctx context.Context, name string) (*nbd.Export, error) {
	if who, _ := nbd.ClientOf(ctx); who.Session.Connection == 1 && c.full.Load() {
		c.refused <- struct{}{}
		return nil, block.Errorf(block.Busy, "no place, said %d times", c.times.Add(1))
	}
	return c.one.Open(ctx, name)
}

// jumping is a clock that the test can advance.
type jumping struct {
	clock.System
	ahead atomic.Int64
}

func (c *jumping) Now() clock.Instant {
	return c.System.Now().Add(time.Duration(c.ahead.Load()))
}

// TestKeepsTheConnectionsThatItHas checks that a device keeps its working connections while another
// one is refused, however long that takes. Replacing them would not help. The log must not grow
// meanwhile.
func TestKeepsTheConnectionsThatItHas(t *testing.T) {
	t.Parallel()
	volume := blocktest.New(blocktest.Options{Name: "v", Bytes: 1 << 20})
	exports := &crowded{one: one{volume}, refused: make(chan struct{}, 1024)}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := nbd.NewServer(exports, nbd.Options{})
	over := make(chan struct{})
	go func() { defer close(over); s.Serve(l) }()
	defer func() { s.Close(); <-over }()
	changes := make(chan Status, 256)
	now := &jumping{}
	var log bytes.Buffer
	ctx, cancel := context.WithCancel(t.Context())
	d, err := patient(ctx, Config{Export: "v", Gateways: []string{l.Addr().String()}, Connections: 2,
		Kernel: &driver{dead: make(chan int), reconnect: 1}, Index: -1,
		Log: slog.New(slog.NewTextHandler(&log, nil)), Clock: now, Changed: func(s Status) { changes <- s }})
	if err != nil {
		t.Fatal(err)
	}
	ran := make(chan error, 1)
	go func() { ran <- d.Run(ctx) }()
	exports.full.Store(true)
	if n, err := s.Disconnect(ctx, func(c nbd.Client, _ nbd.Info) bool {
		return c.Session.Connection == 1
	}); n != 1 || err != nil {
		t.Fatalf("%d connections cut: %v", n, err)
	}
	for s := range changes {
		if s.Problem != "" {
			break
		}
	}
	now.ahead.Store(int64(time.Hour))
	for len(exports.refused) > 0 { // these may be from before the jump
		<-exports.refused
	}
	for range 3 {
		<-exports.refused
	}
	exports.full.Store(false)
	for s := range changes {
		if s.Live == 2 && s.Reconnects > 0 {
			if s.Reconnects != 1 {
				t.Errorf("%d connections were made anew, not one", s.Reconnects)
			}
			break
		}
	}
	cancel()
	<-ran
	if err := d.Close(); err != nil {
		t.Error(err)
	}
	if n := strings.Count(log.String(), "cannot connect"); n != 2 {
		t.Errorf("the log told %d times of it, not at first and after an hour:\n%s", n, &log)
	}
}
