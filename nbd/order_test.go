package nbd_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/nbd"
	"firn.io/firn/nbd/device"
	"firn.io/firn/nbd/wire"
)

// stalledExport returns an export whose writes at offset 0 wait until resume is called. stalled is closed at the first.
func stalledExport() (e nbd.Fixed, stalled <-chan struct{}, resume func()) {
	begun, resumed := make(chan struct{}), make(chan struct{})
	begin := sync.OnceFunc(func() { close(begun) })
	d := blocktest.New(blocktest.Options{Name: "vol", Bytes: 4 << 20, NoLending: true,
		Before: func(ctx context.Context, op blocktest.Op, off, _ int64) error {
			if op == blocktest.OpWrite && off == 0 {
				begin()
				select {
				case <-resumed:
				case <-ctx.Done():
				}
			}
			return ctx.Err()
		}})
	return nbd.Fixed{*device.Export(d, nil)}, begun, func() { close(resumed) }
}

func (r *raw) sendWrite(sector uint64, b byte) {
	r.request(wire.CmdWrite, 0, sector*512, 512, bytes.Repeat([]byte{b}, 512))
}

func (r *raw) wantSector(sector uint64, b byte) {
	r.t.Helper()
	r.request(wire.CmdRead, 0, sector*512, 512, nil)
	if got := r.read(16 + 512)[16]; got != b {
		r.t.Errorf("an older write has landed late: sector %d holds %d, want %d", sector, got, b)
	}
}

func TestBacklogOfADepartedClientNeverLandsLate(t *testing.T) {
	t.Parallel()
	var cases sync.WaitGroup // each waits for the server to give up on the backlog
	defer cases.Wait()
	for _, c := range []struct{ tls, writesAlready bool }{{false, false}, {true, false}, {false, true}, {true, true}} {
		cases.Go(func() {
			t.Run(fmt.Sprintf("%+v", c), func(t *testing.T) {
				a := newAuthority(t)
				e, stalled, resume := stalledExport()
				var ahead atomic.Int64
				addr, _ := serve(t, e, nbd.Options{Workers: 1, TLS: a.server(),
					Now: func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) }})
				enter := func() (*raw, *net.UnixConn) {
					r := rawDial(t, addr, rawFlags)
					socket := r.nc.(*net.UnixConn)
					if c.tls {
						r.startTLS(a.client(""))
					}
					r.enter("vol", false)
					return r, socket
				}
				var next *raw
				if c.writesAlready {
					next, _ = enter()
					next.sendWrite(9, 2)
					next.read(16)
				}
				old, socket := enter()
				for sector := range uint64(10) {
					old.sendWrite(sector, 1)
				}
				old.request(wire.CmdDisc, 0, 0, 0, nil)
				<-stalled
				if err := socket.CloseWrite(); err != nil {
					t.Fatal(err)
				}
				ahead.Store(int64(time.Second))
				if next == nil {
					next, _ = enter()
				}
				next.sendWrite(9, 2)
				next.read(16)
				resume()
				_, _ = io.Copy(io.Discard, old.nc) // until the server has closed it
				next.wantSector(9, 2)
			})
		})
	}
}

// No hangup arrives from a host that has lost power, or through a full socket.
func TestBacklogOfASilentClientComesFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e, _, resume := stalledExport()
		s := nbd.NewServer(e, nbd.Options{Workers: 1})
		enter := func() *raw {
			nc, ended := pipe(s)
			t.Cleanup(func() { nc.Close(); <-ended })
			r := rawOn(t, nc, rawFlags)
			r.enter("vol", false)
			return r
		}
		old := enter()
		old.sendWrite(0, 1)
		old.sendWrite(1, 1)
		synctest.Wait()
		next := enter()
		next.wantSector(2, 0) // reads do not wait
		var writing sync.WaitGroup
		writing.Go(func() { next.sendWrite(1, 2); next.read(16) })
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		if err := s.AwaitBacklog(ctx, e[0].Info.ID); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("AwaitBacklog during the stall: %v", err)
		}
		resume()
		old.read(2 * 16) // the client may be alive, so it has kept its connection
		writing.Wait()
		next.wantSector(1, 2)
		if err := s.AwaitBacklog(t.Context(), e[0].Info.ID); err != nil {
			t.Error(err)
		}
	})
}

// pausedConn keeps the server from going on after it has answered the first option.
type pausedConn struct {
	*net.UnixConn
	writes atomic.Int32
	resume <-chan struct{}
}

func (c *pausedConn) Write(p []byte) (int, error) {
	n, err := c.UnixConn.Write(p)
	if c.writes.Add(1) == 2 {
		<-c.resume
	}
	return n, err
}

func TestClientThatLeavesRightAfterItsHandshakeIsAwaited(t *testing.T) {
	e, _, _ := stalledExport()
	s := nbd.NewServer(e, nbd.Options{})
	defer s.Close()
	l, err := net.ListenUnix("unix", &net.UnixAddr{})
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	resume := make(chan struct{})
	defer close(resume)
	go func() {
		if nc, err := l.AcceptUnix(); err == nil {
			_ = s.ServeConn(&pausedConn{UnixConn: nc, resume: resume})
		}
	}()
	nc, err := net.Dial("unix", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	old := rawOn(t, nc, rawFlags)
	old.enter("vol", false)
	old.sendWrite(1, 1)
	nc.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
	defer cancel()
	if s.AwaitDeparted(ctx, e[0].Info.ID) == nil || s.AwaitBacklog(ctx, e[0].Info.ID) == nil {
		t.Error("nobody waits for the unread write")
	}
}
