package tcp

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/credentials"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/transport/grpc"
	"firn.io/firn/cluster/transport/link"
	"firn.io/firn/cluster/transport/transporttest"
	"firn.io/firn/internal/accept/accepttest"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// fixed returns the TLS of a network whose certificates stay the same. Nil: no TLS.
func fixed(c *tls.Config) func() *tls.Config {
	if c == nil {
		return nil
	}
	return func() *tls.Config { return c }
}

func TestConformance(t *testing.T) {
	for name, conf := range map[string]*tls.Config{
		"plaintext": nil, "TLS": transporttest.NewAuthority(t).Config(t),
	} {
		t.Run(name, func(t *testing.T) {
			transporttest.Run(t, &transporttest.Env{
				Network: func(t testing.TB, _ string, id transport.Identity) (transport.Network, func(func())) {
					l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
					t.Cleanup(l.Stop)
					return New(Options{Loop: l, Identity: id, TLS: fixed(conf)}), func(fn func()) { l.Call(fn) }
				},
				Wait:   transporttest.WaitReal(time.Minute),
				Listen: "127.0.0.1:0", Nowhere: accepttest.Refusing(t), Reserve: transporttest.ReservePort,
			})
		})
	}
}

func BenchmarkPlaintext(b *testing.B) { benchmark(b, nil) }

func BenchmarkTLS(b *testing.B) { benchmark(b, transporttest.NewAuthority(b).Config(b)) }

func benchmark(b *testing.B, conf *tls.Config) {
	transporttest.Benchmark(b, func(_ string, l loop.Loop) transport.Network {
		return New(Options{Loop: l, TLS: fixed(conf)})
	}, "127.0.0.1:0")
}

// side is one process, which echoes requests.
type side struct {
	t       *testing.T
	loop    *loop.System
	net     transport.Network
	changed chan struct{} // capacity 1

	mu             sync.Mutex
	hellos, echoes int
	closed         []error

	// older counts the connections that this process dialled by gRPC. It stays 0 in a process of an
	// older build, which dials no others.
	older atomic.Int32
}

// start returns a process of this build, or of an older one.
func start(t *testing.T, older bool, conf *tls.Config) *side {
	s := &side{t: t, loop: loop.NewSystem(clock.System{}, loop.DefaultLimits), changed: make(chan struct{}, 1)}
	t.Cleanup(s.loop.Stop)
	s.upgrade(older, conf)
	return s
}

func (s *side) upgrade(older bool, conf *tls.Config) {
	if !older {
		n := New(Options{Loop: s.loop, TLS: fixed(conf)})
		dial := n.dialOlder
		n.dialOlder = func(ctx context.Context, creds credentials.TransportCredentials, addr string,
			g *link.Greeting) (link.Conn, error) {
			s.older.Add(1)
			s.signal()
			return dial(ctx, creds, addr, g)
		}
		s.net = n
		return
	}
	o := grpc.Options{Loop: s.loop}
	if conf != nil {
		o.Creds = credentials.NewTLS(conf)
	}
	s.net = grpc.New(o)
}

func (s *side) listen(addr string) (string, func()) {
	s.t.Helper()
	bound, stop, err := s.net.Listen(s.t.Context(), addr, s)
	if err != nil {
		s.t.Fatal(err)
	}
	return bound, stop
}

func (s *side) dial(addr string) (p transport.Peer) {
	s.loop.Call(func() { p = s.net.Dial(s.t.Context(), 0, addr, s) })
	return p
}

func (s *side) Receive(p transport.Peer, m transport.Message) {
	s.mu.Lock()
	switch m.Type {
	case transport.TypeHello:
		s.hellos++
	case transport.TypeResponse:
		s.echoes++
	case transport.TypeRequest:
		p.Send(transport.Data, transport.Message{Type: transport.TypeResponse, Header: m.Header})
	}
	s.mu.Unlock()
	m.Release()
	s.signal()
}

func (s *side) Closed(_ transport.Peer, err error) {
	s.mu.Lock()
	s.closed = append(s.closed, err)
	s.mu.Unlock()
	s.signal()
}

func (s *side) signal() {
	select {
	case s.changed <- struct{}{}:
	default:
	}
}

// wait waits for a condition, which is called with s.mu locked.
func (s *side) wait(cond func() bool) {
	s.t.Helper()
	if !transporttest.WaitReal(time.Minute)(s.changed, func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return cond()
	}) {
		s.t.Fatalf("it did not happen; closed: %v", s.closed)
	}
}

// onResponse sends requests of both classes to p until one is answered.
func (s *side) onResponse(p transport.Peer) {
	s.t.Helper()
	s.mu.Lock()
	before := s.echoes
	s.mu.Unlock()
	if !transporttest.WaitReal(time.Minute)(s.changed, func() bool {
		s.mu.Lock()
		done := s.echoes > before
		s.mu.Unlock()
		if !done {
			s.loop.Call(func() {
				for _, c := range []transport.Class{transport.Data, transport.Control} {
					p.Send(c, transport.Message{Type: transport.TypeRequest, Header: []byte("?")})
				}
			})
			s.signal()
		}
		return done
	}) {
		s.t.Fatalf("no answer; closed: %v", s.closed)
	}
}

// TestRollingUpgrade connects an old process and a new one in both directions, and then upgrades the
// old one. Each side must be dialled by the way that it knows.
func TestRollingUpgrade(t *testing.T) {
	for name, conf := range map[string]*tls.Config{
		"plaintext": nil, "TLS": transporttest.NewAuthority(t).Config(t),
	} {
		t.Run(name, func(t *testing.T) {
			a, b := start(t, true, conf), start(t, false, conf)
			aAddr, stopA := a.listen(transporttest.ReservePort(t))
			bAddr, stopB := b.listen("127.0.0.1:0")
			defer stopB()
			toB, toA := a.dial(bAddr), b.dial(aAddr)
			a.onResponse(toB)
			b.onResponse(toA)
			b.wait(func() bool { return b.older.Load() >= 2 }) // both classes are dialled by gRPC

			a.loop.Call(toB.Close)
			stopA()
			a.upgrade(false, conf)
			_, stopA = a.listen(aAddr)
			defer stopA()
			b.older.Store(0)
			b.onResponse(toA)
			a.onResponse(a.dial(bAddr))
			if a.older.Load()+b.older.Load() > 0 {
				t.Error("a process was dialled by gRPC after the upgrade")
			}
		})
	}
}

func TestStrangersAreNotHeard(t *testing.T) {
	conf := transporttest.NewAuthority(t).Config(t)
	stranger := transporttest.NewAuthority(t).Config(t)
	stranger.RootCAs = conf.RootCAs // it trusts the server, but the server does not trust it
	server := start(t, false, conf)
	addr, stop := server.listen("127.0.0.1:0")
	defer stop()
	for name, client := range map[string]*tls.Config{
		"plaintext":         nil,
		"no certificate":    {RootCAs: conf.RootCAs},
		"another authority": stranger,
	} {
		for _, older := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/older=%t", name, older), func(t *testing.T) {
				c := start(t, older, client)
				p := c.dial(addr)
				c.loop.Call(func() { p.Send(transport.Data, transport.Message{Type: transport.TypeRequest}) })
				c.wait(func() bool { return len(c.closed) > 0 })
				if len(c.closed) != 1 || !errors.Is(c.closed[0], block.Unavailable) {
					t.Errorf("closed: %v", c.closed)
				}
				if server.hellos > 0 {
					t.Error("the server heard a stranger")
				}
			})
		}
	}
}
