package rdma

import (
	"bytes"
	"crypto/tls"
	"fmt"
	"log/slog"
	"sync"
	"testing"
	"time"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/transport/link"
	"firn.io/firn/cluster/transport/tcp"
	"firn.io/firn/cluster/transport/transporttest"
	"firn.io/firn/internal/accept/accepttest"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// patience is reached only by a test that fails.
const patience = 2 * time.Minute

// service returns a service for tests in real time, which sends all payloads over the fabric.
func service(t testing.TB, name, program string) *Service {
	s, err := newService(Options{Name: name, Program: program, ArenaBytes: MinArenaBytes, MinBytes: 1,
		Log: slog.New(slog.NewTextHandler(t.Output(), &slog.HandlerOptions{Level: slog.LevelDebug}))})
	if err != nil {
		t.Fatal(err)
	}
	s.times.stall, s.times.trial, s.times.minPause, s.times.maxPause = patience, patience, time.Millisecond, time.Second
	t.Cleanup(s.Close)
	return s
}

// await polls until cond holds or c ends, and reports whether it holds.
func (c *conn) await(cond func() bool) bool {
	tick, late := time.NewTicker(5*time.Millisecond), time.After(patience)
	defer tick.Stop()
	for !cond() {
		select {
		case <-tick.C:
		case <-c.ctx.Done():
			return cond()
		case <-late:
			return cond()
		}
	}
	return true
}

func (c *conn) upgraded() bool { return c.state.Load().Transport != TCP }

// onlyUpgraded sends nothing before the upgrade. Otherwise, a short test would end while it is still on TCP.
type onlyUpgraded struct{ link.Conn }

func (o onlyUpgraded) Send(ms []transport.Message) error {
	if c := o.Conn.(*conn); !c.await(c.upgraded) {
		link.Release(ms)
		return link.Lost(fmt.Errorf("not upgraded: %+v", c.state.Load()))
	}
	return o.Conn.Send(ms)
}

// conformance runs the suite of all transports. The mode is "both", "TLS", or the only side that has RDMA.
func conformance(t *testing.T, mode string, open func(t testing.TB, name string) *Service) {
	conf := transporttest.NewAuthority(t).Config(t)
	both := mode == "both" || mode == "TLS"
	var all []*Service
	transporttest.Run(t, &transporttest.Env{
		Network: func(t testing.TB, side string, id transport.Identity) (transport.Network, func(func())) {
			s, l := open(t, side), loop.NewSystem(clock.System{}, loop.DefaultLimits)
			t.Cleanup(l.Stop)
			all = append(all, s)
			o := tcp.Options{Loop: l, Identity: id}
			if both {
				o.Upgrade = func(stream link.Stream, r link.Remote) link.Conn {
					if c, ok := s.Upgrade(stream, r).(*conn); ok {
						return onlyUpgraded{c}
					}
					return stream
				}
			} else if mode == side {
				o.Upgrade = s.Upgrade
			}
			if mode == "TLS" {
				o.TLS = func() *tls.Config { return conf }
			}
			return tcp.New(o), func(fn func()) { l.Call(fn) }
		},
		Wait:   transporttest.WaitReal(patience),
		Listen: "127.0.0.1:0", Nowhere: accepttest.Refusing(t), Reserve: transporttest.ReservePort,
	})
	var received int64
	for _, s := range all {
		received += s.Stats().ReceivedBytes
	}
	if (received > 8<<20) != both {
		t.Errorf("%d bytes came over the fabric", received)
	}
}

// pair is a connection from a to b.
type pair struct {
	t    *testing.T
	a, b *conn
	got  chan transport.Message // closed when b has lost the connection
	sent int
}

func connect(t *testing.T, from, to *Service) *pair {
	x, y := newStreams()
	p := &pair{t: t, got: make(chan transport.Message),
		a: from.Upgrade(x, link.Remote{Addr: to.opts.Name + ":1", Dialled: true}).(*conn),
		b: to.Upgrade(y, link.Remote{Addr: "host:2"}).(*conn)}
	var readers sync.WaitGroup
	readers.Go(func() { p.read(p.a) })
	readers.Go(func() { p.read(p.b); close(p.got) })
	t.Cleanup(func() { p.a.Close(); p.awaitLoss(); readers.Wait() })
	return p
}

func (p *pair) read(c *conn) {
	defer c.Close()
	for ms, err := c.Receive(nil); err == nil; ms, err = c.Receive(nil) {
		for _, m := range ms {
			if m.Type != transport.TypeHello {
				p.got <- m
			}
		}
	}
}

// awaitLoss returns how many messages still arrived.
func (p *pair) awaitLoss() (n int) {
	for m := range p.got {
		m.Release()
		n++
	}
	return n
}

func (p *pair) upgraded() *pair {
	p.t.Helper()
	if !p.a.await(p.a.upgraded) || !p.b.await(p.b.upgraded) {
		p.t.Fatalf("not upgraded: %+v, %+v", p.a.state.Load(), p.b.state.Load())
	}
	return p
}

func (p *pair) send(bufs ...*payload.Buf) error {
	return p.a.Send([]transport.Message{{Type: transport.TypeRequest, Payloads: bufs}})
}

// carries checks that payloads from Go's heap arrive.
func (p *pair) carries(lengths ...int) {
	p.t.Helper()
	var bufs []*payload.Buf
	var want [][]byte
	for i, n := range lengths {
		p.sent++
		want = append(want, pattern(fmt.Append(nil, p.sent), n))
		bufs = append(bufs, payload.Copy(want[i]))
	}
	if err := p.send(bufs...); err != nil {
		p.t.Fatal(err)
	}
	m := <-p.got
	defer m.Release()
	if len(m.Payloads) != len(want) {
		p.t.Fatalf("%d of %d payloads have arrived", len(m.Payloads), len(want))
	}
	for i, b := range m.Payloads {
		if !bytes.Equal(b.Bytes(), want[i]) {
			p.t.Errorf("payload %d has arrived wrong, without an error", p.sent-len(want)+i+1)
		}
	}
}
