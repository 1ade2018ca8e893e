package tcp

import (
	"bytes"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"io"
	"log/slog"
	"net"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/transport/link"
	"firn.io/firn/cluster/transport/transporttest"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// framed returns a frame of ms, whose payloads are empty.
func framed(ms ...transport.Message) []byte { return link.AppendHead(nil, ms) }

func greeting(g link.Greeting) []byte {
	return framed(transport.Message{Type: transport.TypeHello, Header: appendGreeting(nil, &g)})
}

// TestBadInputOnThePort sends what does not come from Firn. Each connection must be closed within a
// limited time. It must not allocate what it claims, and must not be logged.
func TestBadInputOnThePort(t *testing.T) {
	huge := framed()
	binary.LittleEndian.PutUint32(huge[4:], 1<<31)
	payloads := framed()
	binary.LittleEndian.PutUint32(payloads[8:], 1<<31)
	many := transport.Message{Type: transport.TypeHello, Payloads: make([]*payload.Buf, 64)}
	for i := range many.Payloads {
		many.Payloads[i] = payload.New(0)
	}
	hello := greeting(link.Greeting{Session: "s"})
	inputs := map[string][]byte{
		"silence":                nil,
		"garbage":                bytes.Repeat([]byte{0xfe}, 4096),
		"an HTTP/1.1 request":    []byte("GET / HTTP/1.1\r\nHost: firn\r\n\r\n"),
		"half a magic":           hello[:3],
		"half a hello":           hello[:len(hello)/2],
		"a huge header":          huge,
		"a huge payload":         payloads,
		"many payloads":          framed(many),
		"a request at once":      framed(transport.Message{Type: transport.TypeRequest, Header: []byte("x")}),
		"no message":             framed(),
		"a session without name": greeting(link.Greeting{}),
		"gRPC that stops":        []byte("PRI * HTTP/2.0\r\n"),
	}
	for name, conf := range map[string]*tls.Config{
		"plaintext": nil, "TLS": transporttest.NewAuthority(t).Config(t),
	} {
		t.Run(name, func(t *testing.T) {
			var said bytes.Buffer
			l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
			defer l.Stop()
			n := New(Options{Loop: l, TLS: fixed(conf), Log: slog.New(slog.NewTextHandler(&said, nil))})
			n.greetingTime = 200 * time.Millisecond
			heard := &side{t: t, loop: l, changed: make(chan struct{}, 1)}
			addr, stop, err := n.Listen(t.Context(), "127.0.0.1:0", heard)
			if err != nil {
				t.Fatal(err)
			}
			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			send := func(name string) (raw, nc net.Conn, err error) {
				if raw, err = net.Dial("tcp", addr); err != nil {
					t.Fatal(err)
				}
				nc = raw
				if conf != nil && name != "silence" && name != "garbage" {
					config := conf.Clone()
					config.ServerName, config.NextProtos = "127.0.0.1", []string{framesProtocol, http2Protocol}
					nc = tls.Client(raw, config)
				}
				if _, err = nc.Write(inputs[name]); err != nil {
					raw.Close()
				}
				return raw, nc, err
			}
			for name := range inputs {
				raw, nc, err := send(name)
				// The listener may hang up before a slow handshake is over.
				for tries := 1; err != nil; tries++ {
					if tries == 20 {
						t.Fatal(err)
					}
					raw, nc, err = send(name)
				}
				// The limit is reached only by a connection that stays open.
				if err := raw.SetReadDeadline(time.Now().Add(time.Minute)); err != nil {
					t.Fatal(err)
				}
				var late net.Error
				if _, err := io.Copy(io.Discard, nc); errors.As(err, &late) && late.Timeout() {
					t.Errorf("%s: the connection stays open", name)
				}
				raw.Close()
			}
			stop()
			if runtime.ReadMemStats(&after); after.TotalAlloc-before.TotalAlloc > 64<<20 {
				t.Errorf("allocated %d MiB", (after.TotalAlloc-before.TotalAlloc)>>20)
			}
			if said.Len() > 0 || heard.hellos > 0 {
				t.Errorf("%d strangers were heard; logged:\n%s", heard.hellos, &said)
			}
		})
	}
}

// TestSilentPeer connects to a process that stops answering. The connection must send signs of life
// while it is idle, and must be closed because there are none from the other side.
func TestSilentPeer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		raw, nc := net.Pipe()
		beats := make(chan int, 1)
		go func() {
			n := 0
			defer func() { beats <- n }()
			defer nc.Close()
			if _, err := link.ReadFrame(nc, greetingLimits); err != nil {
				return
			}
			_, err := nc.Write(framed(transport.Message{Type: transport.TypeHello, Header: appendResponse(nil, nil)}))
			for ; err == nil; n++ {
				_, err = link.ReadFrame(nc, link.FullLimits)
			}
		}()
		c, err := New(Options{}).introduce(t.Context(), raw, "", &link.Greeting{Session: "s"})
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		if err := c.Send([]transport.Message{{Type: transport.TypeRequest}}); err != nil {
			t.Fatal(err)
		}
		if _, err := c.Receive(nil); err == nil || !strings.Contains(err.Error(), "silent") {
			t.Fatal(err)
		}
		if n := <-beats; n < 3 { // the request, at least one beat, and the end
			t.Errorf("the idle connection sent %d frames", n-1)
		}
	})
}

// lost sends a request to addr and returns why the connection ended.
func (s *side) lost(addr string) error {
	s.t.Helper()
	p := s.dial(addr)
	s.loop.Call(func() { p.Send(transport.Data, transport.Message{Type: transport.TypeRequest}) })
	s.wait(func() bool { return len(s.closed) > 0 })
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.closed) != 1 {
		s.t.Fatalf("closed: %v", s.closed)
	}
	return s.closed[0]
}

// TestNoAnswer dials ports that accept connections, read everything and never say who they are.
func TestNoAnswer(t *testing.T) {
	conf := transporttest.NewAuthority(t).Config(t)
	for name, c := range map[string]struct {
		tls      *tls.Config
		response string
		want     string
	}{
		"silence":              {nil, "", "no answer within 100ms"},
		"silence, TLS":         {conf, "", "no answer within 100ms"},
		"a web server":         {nil, "HTTP/1.1 400 Bad Request\r\n\r\n", "did not answer the greeting"},
		"half an answer":       {nil, link.Magic, "no answer within 100ms"},
		"a huge answer":        {nil, link.Magic + strings.Repeat("\x7f", 12), "did not answer the greeting"},
		"another first frame":  {nil, string(framed()), "did not answer the greeting"},
		"a web server for TLS": {conf, "HTTP/1.1 400 Bad Request\r\n\r\n", "connection lost"},
	} {
		t.Run(name, func(t *testing.T) {
			port, err := net.Listen("tcp", "127.0.0.1:0")
			if err != nil {
				t.Fatal(err)
			}
			defer port.Close()
			go func() {
				nc, err := port.Accept()
				if err != nil {
					return
				}
				defer nc.Close()
				if _, err := io.WriteString(nc, c.response); err == nil {
					_, _ = io.Copy(io.Discard, nc) // until the other side gives up
				}
			}()
			s := start(t, false, c.tls)
			s.net.(*Network).greetingTime = time.Minute
			if strings.HasPrefix(c.want, "no answer") {
				s.net.(*Network).greetingTime = 100 * time.Millisecond
			}
			if err := s.lost(port.Addr().String()); !errors.Is(err, block.Unavailable) ||
				!strings.Contains(err.Error(), c.want) {
				t.Errorf("%v, want %q", err, c.want)
			}
			if s.older.Load() > 0 {
				t.Error("it was taken for an older build")
			}
		})
	}
}

// TestTLSAtOneEnd checks that the error says what to look for.
func TestTLSAtOneEnd(t *testing.T) {
	conf := transporttest.NewAuthority(t).Config(t)
	for name, c := range map[string][2]*tls.Config{"dialler": {conf, nil}, "listener": {nil, conf}} {
		t.Run(name, func(t *testing.T) {
			addr, stop := start(t, false, c[1]).listen("127.0.0.1:0")
			defer stop()
			if err := start(t, false, c[0]).lost(addr); !strings.Contains(err.Error(), "is TLS on at one end only?") {
				t.Error(err)
			}
		})
	}
}

// TestSlowGreeting sends a greeting byte by byte. The time limit is for the whole of it.
func TestSlowGreeting(t *testing.T) {
	s := start(t, false, nil)
	network := s.net.(*Network)
	synctest.Test(t, func(t *testing.T) {
		l := &listener{net: network, sessions: network.Sessions(s), greeting: make(map[net.Conn]struct{})}
		raw, nc := net.Pipe()
		defer nc.Close()
		go l.serve(raw)
		p := greeting(link.Greeting{Session: strings.Repeat("s", link.MaxSessionID)})
		every := time.NewTicker(link.GreetingTime / 20)
		defer every.Stop()
		for i := range p {
			<-every.C
			if _, err := nc.Write(p[i : i+1]); err != nil {
				return
			}
		}
		t.Errorf("the listener has read all of a greeting that took %v", time.Duration(len(p))*link.GreetingTime/20)
	})
}

// TestPendingGreetings: only so many connections may be about to greet. The newest stays.
func TestPendingGreetings(t *testing.T) {
	l := &listener{greeting: make(map[net.Conn]struct{})}
	var last net.Conn
	for range maxGreeting + 10 {
		nc, other := net.Pipe()
		defer other.Close()
		if !l.enter(nc) {
			t.Fatal("refused")
		}
		last = nc
	}
	if _, stays := l.greeting[last]; !stays || len(l.greeting) != maxGreeting {
		t.Errorf("%d connections, the newest among them: %t", len(l.greeting), stays)
	}
	l.stop()
	if _, err := last.Write([]byte("x")); !errors.Is(err, io.ErrClosedPipe) {
		t.Errorf("still open after the listener has stopped: %v", err)
	}
	if l.enter(last) {
		t.Error("accepted by a stopped listener")
	}
}

// TestBadFrames greets properly and then breaks a rule. The connection must end, and allocate nothing
// of what it claims.
func TestBadFrames(t *testing.T) {
	huge, wrong := framed(), framed(transport.Message{Type: transport.TypeRequest, Header: []byte("x")})
	binary.LittleEndian.PutUint32(huge[8:], link.MaxFrameBytes)
	wrong[len(wrong)-1] ^= 1
	for name, p := range map[string][]byte{"a huge frame": huge, "a flipped bit": wrong, "gRPC": []byte(http2Preface +
		"* HTTP/2.0\r\n\r\nSM\r\n\r\n")} {
		t.Run(name, func(t *testing.T) {
			s := start(t, false, nil)
			addr, stop := s.listen("127.0.0.1:0")
			defer stop()
			nc, err := net.Dial("tcp", addr)
			if err != nil {
				t.Fatal(err)
			}
			defer nc.Close()
			if _, err := nc.Write(greeting(link.Greeting{Session: "s"})); err != nil {
				t.Fatal(err)
			}
			ms, err := link.ReadFrame(nc, greetingLimits)
			if err == nil {
				err = decodeResponse(ms)
			}
			if err != nil {
				t.Fatal(err)
			}
			if _, err := nc.Write(p); err != nil {
				t.Fatal(err)
			}
			if _, err := io.Copy(io.Discard, nc); err != nil && !errors.Is(err, syscall.ECONNRESET) {
				t.Error(err)
			}
			s.wait(func() bool { return len(s.closed) > 0 })
			if len(s.closed) != 1 || !strings.Contains(s.closed[0].Error(), "frame: ") {
				t.Errorf("closed: %v", s.closed)
			}
		})
	}
}

// TestSlowReceiver holds up the loop of the receiving side. The sender must be held back once buffers
// of limited size are full, and nothing may be lost.
func TestSlowReceiver(t *testing.T) {
	a, b := start(t, false, nil), start(t, false, nil)
	for _, s := range []*side{a, b} {
		s.net.(*Network).unacked, s.net.(*Network).beat = time.Hour, time.Hour
	}
	addr, stop := b.listen("127.0.0.1:0")
	defer stop()
	p := a.dial(addr)
	a.onResponse(p)
	release := make(chan struct{})
	b.loop.Post(func() { <-release })

	const most = 3 * transport.MaxQueueBytes >> 20
	sent, every := 0, time.NewTicker(time.Millisecond)
	defer every.Stop()
	for refused := 0; refused < 500 && sent < most; refused++ {
		a.loop.Call(func() {
			for sent < most && p.Send(transport.Data, transport.Message{Type: transport.TypeResponse,
				Payloads: []*payload.Buf{payload.New(1 << 20)}}) {
				sent++
				refused = 0
			}
		})
		<-every.C
	}
	close(release)
	if sent == most {
		t.Errorf("%d MiB went to a receiver that handles nothing", sent)
	}
	b.wait(func() bool { return b.echoes == sent })
	for _, s := range []*side{a, b} {
		s.wait(func() bool {
			if len(s.closed) > 0 {
				t.Errorf("closed: %v", s.closed)
			}
			return true
		})
	}
}

func FuzzGreeting(f *testing.F) {
	f.Add(appendGreeting(nil, &link.Greeting{Session: "s", Class: transport.Data, To: 3}))
	f.Add(appendGreeting(nil, &link.Greeting{Session: strings.Repeat("s", link.MaxSessionID)}))
	f.Add(appendResponse(nil, errOlder))
	f.Fuzz(func(t *testing.T, p []byte) {
		ms := []transport.Message{{Type: transport.TypeHello, Header: p}}
		_ = decodeResponse(ms)
		g, err := decodeGreeting(ms)
		if err == nil && !bytes.HasPrefix(p, appendGreeting(nil, g)) {
			t.Fatalf("%x decodes and encodes to %x", p, appendGreeting(nil, g))
		}
	})
}
