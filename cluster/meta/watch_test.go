package meta_test

import (
	"io"
	"net"
	"sync"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// proxy forwards TCP connections to a server until it is cut.
type proxy struct {
	listener net.Listener
	to       string

	mu    sync.Mutex
	cut   bool
	conns []net.Conn
	wg    sync.WaitGroup
	// refused has the times at which connections were refused.
	refused []time.Time
}

func newProxy(t *testing.T, to string) *proxy {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	p := &proxy{listener: l, to: to}
	p.wg.Add(1)
	go p.accept()
	t.Cleanup(func() {
		l.Close()
		p.setCut(true)
		p.wg.Wait()
	})
	return p
}

func (p *proxy) accept() {
	defer p.wg.Done()
	for {
		in, err := p.listener.Accept()
		if err != nil {
			return
		}
		out, err := net.Dial("tcp", p.to)
		if err != nil || !p.keep(in, out) {
			in.Close()
			if out != nil {
				out.Close()
			}
			continue
		}
		p.wg.Add(2)
		for _, pair := range [][2]net.Conn{{in, out}, {out, in}} {
			go func() {
				defer p.wg.Done()
				io.Copy(pair[0], pair[1])
				pair[0].Close()
			}()
		}
	}
}

func (p *proxy) keep(conns ...net.Conn) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.cut {
		p.conns = append(p.conns, conns...)
	} else {
		p.refused = append(p.refused, time.Now())
	}
	return !p.cut
}

// dialledWithin reports whether the last two refused connections were at most d apart.
func (p *proxy) dialledWithin(d time.Duration) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := len(p.refused)
	return n >= 2 && p.refused[n-1].Sub(p.refused[n-2]) <= d
}

// setCut breaks all connections and refuses new ones, or ends this.
func (p *proxy) setCut(cut bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.cut = cut
	if cut {
		for _, c := range p.conns {
			c.Close()
		}
		p.conns = nil
	}
}

func TestWatchCacheReplaysUnchangedKeys(t *testing.T) {
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	defer l.Stop()
	s, k := meta.NewMem(clock.System{}).Client(), onSystem(l, nil)
	if _, err := s.Txn(t.Context(), meta.Txn{Then: []meta.Op{meta.Put("/t/a", []byte("v"), 0)}}); err != nil {
		t.Fatal(err)
	}
	reports := 0
	m := meta.NewWatchCache(l, s, "/t/", func(meta.KV) { reports++ }, nil)
	m.Replay = true
	l.Call(func() { m.Start(t.Context()) })
	defer l.Call(m.Stop)
	if !k.Until(m.Ready) {
		t.Fatal("there is no first list")
	}
	l.Call(func() { reports = 0; m.Relist() })
	if !k.Until(func() bool { return reports > 0 }) {
		t.Error("the key is not reported again")
	}
}
