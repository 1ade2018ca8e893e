//go:build smoke || e2e || system || long

package e2e

import (
	"context"
	"testing"
	"time"

	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
	"firn.io/firn/test/process"
	"firn.io/firn/test/stamp"
)

// nbdDevice is a stamp.Device that uses a volume through several NBD connections.
type nbdDevice struct {
	conns []*client.Conn
	next  chan *client.Conn
}

func dialVolume(t testing.TB, addr, volume string, connections int) *nbdDevice {
	t.Helper()
	return dialDevice(t, addr, client.Options{Export: volume}, connections)
}

func dialDevice(t testing.TB, addr string, options client.Options, connections int) *nbdDevice {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), process.Patience)
	defer cancel()
	d := &nbdDevice{next: make(chan *client.Conn, connections)}
	for range connections {
		c, err := client.Dial(ctx, addr, options)
		if err != nil {
			t.Fatal(err)
		}
		d.conns = append(d.conns, c)
		d.next <- c
	}
	t.Cleanup(d.abort)
	return d
}

// abort closes the connections without a disconnect request.
func (d *nbdDevice) abort() {
	for _, c := range d.conns {
		c.Abort()
	}
}

func (d *nbdDevice) do(ctx context.Context, call *client.Call) error {
	c := <-d.next
	d.next <- c
	return c.Do(ctx, call)
}

func (d *nbdDevice) ReadAt(ctx context.Context, p []byte, off int64) error {
	return d.do(ctx, &client.Call{Command: wire.CmdRead, Data: p, Off: uint64(off)})
}

func (d *nbdDevice) WriteAt(ctx context.Context, p []byte, off int64) error {
	return d.do(ctx, &client.Call{Command: wire.CmdWrite, Data: p, Off: uint64(off)})
}

func (d *nbdDevice) Trim(ctx context.Context, off, n int64) error {
	return d.do(ctx, &client.Call{Command: wire.CmdTrim, Off: uint64(off), Bytes: uint64(n)})
}

func (d *nbdDevice) Flush(ctx context.Context) error {
	return d.do(ctx, &client.Call{Command: wire.CmdFlush})
}

// verify reads and checks every sector that the load may have written.
func verify(t testing.TB, load *stamp.Load, dev stamp.Device) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), process.Patience)
	defer cancel()
	if err := load.Verify(ctx, dev); err != nil {
		t.Fatal(err)
	}
}

// standstill is the time without any success after which a test fails.
const standstill = 60 * time.Second

// background runs a load until stop is called, which returns the load's error. goOn returns when
// the load has done n more operations, and fails the test if there is no progress.
func background(t testing.TB, load *stamp.Load, dev stamp.Device) (goOn func(n uint64), stop func() error) {
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	begin := time.Now()
	go func() { ended <- load.Run(ctx, dev, func() time.Duration { return time.Since(begin) }) }()
	stop = func() error {
		cancel()
		return <-ended
	}
	goOn = func(n uint64) {
		t.Helper()
		tick := time.NewTicker(20 * time.Millisecond)
		defer tick.Stop()
		last, since := load.Operations(), time.Now()
		for want := last + n; last < want; {
			select {
			case <-tick.C:
			case err := <-ended:
				t.Fatalf("the load ended: %v", err)
			}
			if now := load.Operations(); now != last {
				last, since = now, time.Now()
			} else if time.Since(since) > standstill {
				t.Fatalf("no progress for %v: %v", standstill, stop())
			}
		}
	}
	return goOn, stop
}
