package nbd_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/nbd"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/device"
	"firn.io/firn/nbd/wire"
)

// pipe serves one end of a net.Pipe within synctest's virtual time. ended receives the result of
// ServeConn.
func pipe(s *nbd.Server) (client net.Conn, ended chan error) {
	client, server := net.Pipe()
	ended = make(chan error, 1)
	go func() { ended <- s.ServeConn(server) }()
	return client, ended
}

// TestStalledHandshake checks that a handshake ends after ten seconds, whatever the client does.
func TestStalledHandshake(t *testing.T) {
	for name, stall := range map[string]func(nc net.Conn){
		"silent":   func(nc net.Conn) {},
		"greeting": func(nc net.Conn) { io.ReadFull(nc, make([]byte, wire.GreetingLen)) },
		"trickle": func(nc net.Conn) {
			io.ReadFull(nc, make([]byte, wire.GreetingLen))
			nc.Write(wire.AppendClientFlags(nil, wire.ClientFixedNewstyle))
			for _, b := range wire.AppendOption(nil, wire.OptGo, make([]byte, 1000)) {
				time.Sleep(time.Second)
				if _, err := nc.Write([]byte{b}); err != nil {
					return
				}
			}
		},
		"options": func(nc net.Conn) {
			io.ReadFull(nc, make([]byte, wire.GreetingLen))
			nc.Write(wire.AppendClientFlags(nil, wire.ClientFixedNewstyle))
			for {
				time.Sleep(2 * time.Second)
				if _, err := nc.Write(wire.AppendOption(nil, wire.OptStartTLS, nil)); err != nil {
					return
				}
				nc.Read(make([]byte, 1000))
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				_, exports := newVolume(blocktest.Options{})
				s := nbd.NewServer(exports, nbd.Options{})
				start := time.Now()
				nc, ended := pipe(s)
				var wg sync.WaitGroup
				wg.Go(func() { stall(nc) })
				err := <-ended
				took := time.Since(start)
				wg.Wait()
				if !errors.Is(err, os.ErrDeadlineExceeded) || took != 10*time.Second {
					t.Errorf("ended after %v: %v", took, err)
				}
				if st := s.Stats(); st.HandshakeFailures != 1 || st.Connections != 0 {
					t.Errorf("counted %+v", st)
				}
			})
		})
	}
}

// TestSlowOpen checks that attaching may take longer than the handshake, up to its own limit.
func TestSlowOpen(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCatalog("vol")
		s := nbd.NewServer(slowExports{c, 30 * time.Second}, nbd.Options{})
		nc, ended := pipe(s)
		rawOn(t, nc, rawFlags).enter("vol", false)
		nc.Close()
		if <-ended; c.ends.Load() != 1 {
			t.Errorf("%d closed", c.ends.Load())
		}
		s = nbd.NewServer(slowExports{c, time.Hour}, nbd.Options{})
		nc, _ = pipe(s)
		start := time.Now()
		rawOn(t, nc, rawFlags).wantRefusal(wire.OptGo, wire.AppendInfoRequest(nil, "vol"), wire.RepErrShutdown)
		if took := time.Since(start); took != time.Minute {
			t.Errorf("refused after %v", took)
		}
		s.Close()
	})
}

// slowExports delays Open.
type slowExports struct {
	*catalog
	d time.Duration
}

func (s slowExports) Open(ctx context.Context, name string) (*nbd.Export, error) {
	select {
	case <-time.After(s.d):
		return s.catalog.Open(ctx, name)
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// TestStalledClient checks that a client that reads no replies, or does not finish a payload, is
// disconnected after the stall time and leaves nothing behind.
func TestStalledClient(t *testing.T) {
	for name, stall := range map[string]func(r *raw){
		"reads nothing": func(r *raw) {
			for range 40 {
				if _, err := r.nc.Write(wire.AppendRequest(nil, wire.SimpleReplies,
					wire.Request{Length: 64 << 10})); err != nil {
					return
				}
			}
		},
		"half a payload": func(r *raw) { r.request(wire.CmdWrite, 0, 0, 4096, make([]byte, 1000)) },
		"half a refused payload": func(r *raw) {
			r.request(wire.CmdWrite, 0, volBytes, 4096, make([]byte, 1000))
		},
		"half a request": func(r *raw) { r.send(make([]byte, 10)) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				d, exports := newVolume(blocktest.Options{})
				s := nbd.NewServer(exports, nbd.Options{})
				nc, ended := pipe(s)
				r := rawOn(t, nc, rawFlags)
				r.enter("vol", false)
				// An hour of silence between requests is not a stall.
				time.Sleep(time.Hour)
				r.alive()
				start := time.Now()
				var wg sync.WaitGroup
				wg.Go(func() { stall(r) })
				err := <-ended
				took := time.Since(start)
				wg.Wait()
				if took < 30*time.Second || took > time.Minute {
					t.Errorf("left after %v: %v", took, err)
				}
				if st := s.Stats(); d.Lent() != 0 || st.InFlightBytes != 0 || st.Connections != 0 {
					t.Errorf("%d loans left, %+v", d.Lent(), st)
				}
			})
		})
	}
}

// TestConnectionCap checks that a client beyond the limit gets an error but can still list the
// exports, and that a place is free again when a client leaves.
func TestConnectionCap(t *testing.T) {
	_, exports := newVolume(blocktest.Options{})
	addr, s := serve(t, exports, nbd.Options{MaxConnections: 2})
	a, b := rawEnter(t, addr, "vol", false), rawEnter(t, addr, "vol", false)
	c := rawDial(t, addr, rawFlags)
	ask := wire.AppendInfoRequest(nil, "vol")
	if text := c.wantRefusal(wire.OptGo, ask, wire.RepErrPolicy); !strings.Contains(text, "all 2 connections") {
		t.Errorf("the third was told %q", text)
	}
	c.wantAck(wire.OptInfo, ask)
	// A client is counted as entered just after it got the answer.
	a.alive()
	b.alive()
	if st := s.Stats(); st.Refused != 1 || st.Accepted != 3 || st.Connections != 3 || st.Entered != 2 {
		t.Errorf("counted %+v", st)
	}
	a.request(wire.CmdDisc, 0, 0, 0, nil)
	a.wantClosed()
	// The place is free once the connection has been removed, a moment later.
	for s.Stats().Connections != 2 {
		runtime.Gosched()
	}
	// An export that does not exist takes no place.
	c.wantRefusal(wire.OptGo, wire.AppendInfoRequest(nil, "none"), wire.RepErrUnknown)
	c.wantAck(wire.OptGo, ask)
	c.alive()
}

// TestSilentCrowd checks that clients that connect and stay silent keep nobody out, however many
// they are, and that no other client loses its export because of them.
func TestSilentCrowd(t *testing.T) {
	_, exports := newVolume(blocktest.Options{})
	addr, s := serve(t, exports, nbd.Options{MaxConnections: 2})
	inside := rawEnter(t, addr, "vol", false)
	var crowd []*raw
	for range 200 {
		crowd = append(crowd, rawDial(t, addr, rawFlags))
	}
	rawEnter(t, addr, "vol", false).alive()
	inside.alive()
	crowd[0].wantClosed()
	if st := s.Stats(); st.Refused < 100 || st.Entered != 2 {
		t.Errorf("counted %+v", st)
	}
}

// hang makes a device wait until release is closed or the request is canceled.
func hang(op blocktest.Op, entered *atomic.Int64, release <-chan struct{}) func(context.Context, blocktest.Op,
	int64, int64) error {
	return func(ctx context.Context, o blocktest.Op, _, _ int64) error {
		if o != op {
			return nil
		}
		entered.Add(1)
		select {
		case <-release:
			return nil
		case <-ctx.Done():
			return block.Wrap(block.Canceled, ctx.Err(), "%s", o)
		}
	}
}

// TestBudgets checks that clients of a hung volume cannot make the server hold more than its
// limits, and that clients of another volume are not affected.
func TestBudgets(t *testing.T) {
	var entered atomic.Int64
	release := make(chan struct{})
	stuck := blocktest.New(blocktest.Options{Name: "stuck", Bytes: 1 << 30, NoLending: true,
		Before: hang(blocktest.OpRead, &entered, release)})
	good := blocktest.New(blocktest.Options{Name: "good", Bytes: 1 << 30, NoLending: true})
	addr, s := serve(t, nbd.Fixed{*device.Export(stuck, nil), *device.Export(good, nil)},
		nbd.Options{TotalBytes: 64 << 20})
	var conns []*raw
	for range 4 {
		r := rawEnter(t, addr, "stuck", false)
		for i := range 10 {
			r.request(wire.CmdRead, 0, uint64(i)<<25, 32<<20, nil)
		}
		conns = append(conns, r)
	}
	for s.Stats().InFlightBytes < 32<<20 {
		runtime.Gosched()
	}
	for range 100 {
		if held := s.Stats().InFlightBytes; held > 68<<20 {
			t.Fatalf("%d bytes in flight", held)
		}
		runtime.Gosched()
	}
	c := dial(t, addr, client.Options{Export: "good", Simple: true})
	for i := range 50 {
		if err := c.Do(t.Context(), &client.Call{Command: wire.CmdRead, Off: uint64(i) << 20,
			Data: make([]byte, 1<<20)}); err != nil {
			t.Fatal(err)
		}
	}
	close(release)
	// Read from all at once, because a reply that nobody reads keeps its memory.
	var wg sync.WaitGroup
	for _, r := range conns {
		wg.Go(func() {
			for range 10 {
				if n, err := io.CopyN(io.Discard, r.nc, wire.SimpleReplyLen+32<<20); err != nil {
					t.Errorf("%d bytes of a reply: %v", n, err)
				}
			}
		})
	}
	wg.Wait()
}

// TestManySmallInFlight checks that requests wait their turn if there are more of them than
// workers.
func TestManySmallInFlight(t *testing.T) {
	var entered atomic.Int64
	release := make(chan struct{})
	d := blocktest.New(blocktest.Options{Name: "vol", Bytes: volBytes,
		Before: hang(blocktest.OpWrite, &entered, release)})
	addr, _ := serve(t, nbd.Fixed{*device.Export(d, nil)}, nbd.Options{Workers: 3})
	r := rawEnter(t, addr, "vol", false)
	for i := range 50 {
		r.request(wire.CmdWrite, 0, uint64(i)*512, 512, make([]byte, 512))
	}
	for entered.Load() < 3 {
		runtime.Gosched()
	}
	if n := entered.Load(); n != 3 {
		t.Errorf("%d calls at once", n)
	}
	close(release)
	seen := map[uint64]bool{}
	for range 50 {
		seen[r.reply(0).Cookie] = true
	}
	if len(seen) != 50 {
		t.Errorf("%d replies", len(seen))
	}
}

// TestClientLeavesHungVolume checks a client that leaves while the server waits for a worker or for
// memory. The server must end the connection and close the export (rule F6), even if the client has
// sent much more and the volume never answers.
func TestClientLeavesHungVolume(t *testing.T) {
	for _, tc := range []struct {
		name        string
		count, size int
		disconnects bool
	}{{"workers", 50, 512, false}, {"memory", 50, 32 << 20, false}, {"end", 2, 512, true}} {
		t.Run(tc.name, func(t *testing.T) {
			var entered atomic.Int64
			d := blocktest.New(blocktest.Options{Name: "vol", Bytes: 1 << 30, NoLending: true,
				Before: hang(blocktest.OpRead, &entered, nil)})
			left := make(chan struct{})
			addr, s := serve(t, nbd.Fixed{*device.Export(d, func() { close(left) })},
				nbd.Options{Workers: 3, StallTimeout: 50 * time.Millisecond})
			r := rawEnter(t, addr, "vol", false)
			for range tc.count {
				r.request(wire.CmdRead, 0, 0, uint32(tc.size), nil)
			}
			if tc.disconnects {
				r.request(wire.CmdDisc, 0, 0, 0, nil)
			}
			for entered.Load() == 0 {
				runtime.Gosched()
			}
			r.nc.Close()
			<-left
			for st := s.Stats(); st.Connections != 0 || st.InFlightBytes != 0; st = s.Stats() {
				runtime.Gosched()
			}
		})
	}
}

// TestReadsForNobody checks that reads are skipped if their client has left without waiting for the
// answers.
func TestReadsForNobody(t *testing.T) {
	const requests = 400
	var entered atomic.Int64
	release := make(chan struct{})
	d := blocktest.New(blocktest.Options{Name: "vol", Bytes: volBytes, NoLending: true,
		Before: hang(blocktest.OpRead, &entered, release)})
	left := make(chan struct{})
	addr, _ := serve(t, nbd.Fixed{*device.Export(d, func() { close(left) })}, nbd.Options{Workers: 3})
	r := rawEnter(t, addr, "vol", false)
	var all []byte
	for i := range requests {
		all = wire.AppendRequest(all, wire.SimpleReplies,
			wire.Request{Command: wire.CmdRead, Cookie: uint64(i), Length: 4096})
	}
	r.send(all) // send all at once, so that the server has them all in its buffer
	for entered.Load() == 0 {
		runtime.Gosched()
	}
	r.nc.Close()
	close(release)
	<-left
	if n := entered.Load(); n > requests/2 {
		t.Errorf("%d of %d reads were done after the client had left", n, requests)
	}
}

// TestDisconnectBehindRequests checks that requests sent before NBD_CMD_DISC are carried out,
// although the client did not wait for them.
func TestDisconnectBehindRequests(t *testing.T) {
	var entered atomic.Int64
	release := make(chan struct{})
	d := blocktest.New(blocktest.Options{Name: "vol", Bytes: volBytes,
		Before: hang(blocktest.OpWrite, &entered, release)})
	left := make(chan struct{})
	addr, _ := serve(t, nbd.Fixed{*device.Export(d, func() { close(left) })}, nbd.Options{Workers: 3})
	r := rawEnter(t, addr, "vol", false)
	for i := range 50 {
		r.request(wire.CmdWrite, 0, uint64(i)*512, 512, make([]byte, 512))
	}
	r.request(wire.CmdDisc, 0, 0, 0, nil)
	if err := r.nc.(*net.UnixConn).CloseWrite(); err != nil {
		t.Fatal(err)
	}
	close(release)
	<-left
	if n := entered.Load(); n != 50 {
		t.Errorf("%d of 50 writes were carried out", n)
	}
}

// TestShutdown checks that requests in flight are answered, and that later ones get ESHUTDOWN, or
// no answer if the client may reconnect. The export must be flushed and all sockets closed.
func TestShutdown(t *testing.T) {
	var entered atomic.Int64
	release := make(chan struct{})
	d := blocktest.New(blocktest.Options{Name: "vol", Bytes: volBytes,
		Before: hang(blocktest.OpWrite, &entered, release)})
	l, err := nbd.Listen(t.Context(), "unix:"+filepath.Join(shortDir(t), "s"))
	if err != nil {
		t.Fatal(err)
	}
	var closed atomic.Bool
	s := nbd.NewServer(nbd.Fixed{*device.Export(d, func() { closed.Store(true) })}, nbd.Options{})
	served := make(chan error)
	go func() { served <- s.Serve(l) }()
	addr := "unix:" + l.Addr().String()
	idle := rawDial(t, addr, rawFlags)
	idle.wantAck(wire.OptList, nil)
	r := rawEnter(t, addr, "vol", false)
	write := r.request(wire.CmdWrite, 0, 0, 4096, bytes.Repeat([]byte{7}, 4096))
	program := rawEnter(t, addr, "vol", true)
	its := program.request(wire.CmdWrite, 0, 8192, 4096, make([]byte, 4096))
	for entered.Load() < 2 {
		runtime.Gosched()
	}
	down := make(chan error)
	go func() { down <- s.Shutdown(t.Context()) }()
	if err := <-served; err != nbd.ErrServerClosed {
		t.Errorf("serve: %v", err)
	}
	idle.wantClosed()
	if _, err := net.Dial("unix", l.Addr().String()); err == nil {
		t.Errorf("still listening")
	}
	r.wantErrno(wire.ESHUTDOWN, wire.CmdRead, 0, 0, 4096, nil)
	r.wantErrno(wire.ESHUTDOWN, wire.CmdWrite, 0, 4096, 4096, make([]byte, 4096))
	r.wantErrno(wire.ESHUTDOWN, wire.CmdFlush, 0, 0, 0, nil)
	program.request(wire.CmdRead, 0, 0, 4096, nil)
	for s.Stats().Requests[wire.CmdRead] < 2 {
		runtime.Gosched()
	}
	close(release)
	for of, cookie := range map[*raw]uint64{r: write, program: its} {
		if p := of.reply(0); p.Cookie != cookie || p.Errno != 0 {
			t.Errorf("the write in flight was answered %+v", p.Reply)
		}
		of.wantClosed()
	}
	if err := <-down; err != nil {
		t.Errorf("shutdown: %v", err)
	}
	if d.Flushes() != 2 || !closed.Load() {
		t.Errorf("flushed %d times, export closed %v", d.Flushes(), closed.Load())
	}
	if err := s.Serve(l); err != nbd.ErrServerClosed {
		t.Errorf("serve after shutdown: %v", err)
	}
}

// TestShutdownGivesUp checks that requests are canceled when Shutdown runs out of time.
func TestShutdownGivesUp(t *testing.T) {
	var entered atomic.Int64
	d := blocktest.New(blocktest.Options{Name: "vol", Bytes: volBytes, Before: hang(blocktest.OpFlush, &entered, nil)})
	s := nbd.NewServer(nbd.Fixed{*device.Export(d, nil)}, nbd.Options{})
	a, b := net.Pipe()
	ended := make(chan error, 1)
	go func() { ended <- s.ServeConn(b) }()
	r := rawOn(t, a, rawFlags)
	r.enter("vol", false)
	r.request(wire.CmdFlush, 0, 0, 0, nil)
	for entered.Load() == 0 {
		runtime.Gosched()
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := s.Shutdown(ctx); !errors.Is(err, context.Canceled) {
		t.Errorf("shutdown: %v", err)
	}
	<-ended
}

// TestManyConnections checks that clients that connect, work and leave in all ways at once leave
// nothing behind.
func TestManyConnections(t *testing.T) {
	c := newCatalog("a", "b")
	addr, s := serve(t, c, nbd.Options{})
	var wg sync.WaitGroup
	for i := range 40 {
		wg.Go(func() {
			o := client.Options{Export: c.names[i%2], Simple: i%3 == 0}
			conn, err := client.Dial(t.Context(), addr, o)
			if err != nil {
				t.Error(err)
				return
			}
			load := client.Load{Depth: 1 + i%7, Bytes: 512 << (i % 8), Span: 1 << 20, Write: i%4 == 0, Seed: uint64(i)}
			if err := load.Run(conn, 50); err != nil {
				t.Error(err)
			}
			if i%2 == 0 {
				err = conn.Close()
			} else {
				err = conn.Abort()
			}
			if err != nil {
				t.Error(err)
			}
		})
	}
	wg.Wait()
	for s.Stats().Connections != 0 {
		runtime.Gosched()
	}
	if st := s.Stats(); st.InFlightBytes != 0 ||
		st.Requests[wire.CmdRead]+st.Requests[wire.CmdWrite] != 2000 || c.ends.Load() != 40 {
		t.Errorf("%+v, %d closed", st, c.ends.Load())
	}
	for name, d := range c.devices {
		if n := d.Lent(); n != 0 {
			t.Errorf("%d loans of %s left", n, name)
		}
	}
}

func TestListen(t *testing.T) {
	dir := shortDir(t)
	path := filepath.Join(dir, "s")
	l, err := nbd.Listen(t.Context(), "unix:"+path)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := nbd.Listen(t.Context(), "unix:"+path); err == nil {
		t.Errorf("listened twice on a socket")
	}
	// A killed process leaves its socket file behind.
	l.(*net.UnixListener).SetUnlinkOnClose(false)
	l.Close()
	if l, err = nbd.Listen(t.Context(), "unix:"+path); err != nil {
		t.Errorf("an abandoned socket was not replaced: %v", err)
	} else {
		l.Close()
	}
	file := filepath.Join(dir, "f")
	if err := os.WriteFile(file, []byte("kept"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := nbd.Listen(t.Context(), "unix:"+file); err == nil {
		t.Errorf("listened in place of a file")
	}
	if kept, err := os.ReadFile(file); err != nil || string(kept) != "kept" {
		t.Errorf("the file is gone: %v", err)
	}
	tcp, err := nbd.Listen(t.Context(), "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer tcp.Close()
	if _, err := nbd.Listen(t.Context(), tcp.Addr().String()); err == nil {
		t.Errorf("listened twice on a port")
	}
	if got := nbd.URI(tcp.Addr(), "a b/c"); got != "nbd://"+tcp.Addr().String()+"/a%20b%2Fc" {
		t.Errorf("URI %s", got)
	}
	if got := nbd.URI(&net.UnixAddr{Net: "unix", Name: "/run/x y+z"},
		"v"); got != "nbd+unix:///v?socket=%2Frun%2Fx%20y%2Bz" {
		t.Errorf("URI %s", got)
	}
}
