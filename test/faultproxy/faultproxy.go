// Package faultproxy is a TCP proxy that injects faults on command: it delays, stalls, cuts and
// half-opens connections between real processes.
package faultproxy

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"time"

	"firn.io/firn/internal/accept/accepttest"
)

// Mode is how the proxy treats connections and their bytes.
type Mode int

const (
	// Pass forwards bytes after the delay that is set.
	Pass Mode = iota
	// Blackhole accepts connections but forwards nothing: they stay open, and bytes stop in both
	// directions. A return to Pass delivers the bytes that were held up.
	Blackhole
	// BlackholeToServer stops only the bytes from client to server.
	BlackholeToServer
	// BlackholeToClient stops only the bytes from server to client.
	BlackholeToClient
	// Refuse closes the port, as if the server process were gone. New connections are refused, and
	// open ones continue.
	Refuse
)

// bufferBytes bounds the buffer of one direction of one connection.
const bufferBytes = 64 << 10

// Proxy forwards connections to one address.
type Proxy struct {
	target string
	addr   string
	wg     sync.WaitGroup
	ctx    context.Context // canceled by Close; the goroutines of the proxy end with it
	cancel context.CancelFunc

	mu       sync.Mutex
	listener net.Listener // nil in mode Refuse
	mode     Mode
	delay    time.Duration
	changed  chan struct{} // closed and replaced at each change of mode
	conns    map[net.Conn]struct{}
}

// New starts a proxy on a free port of 127.0.0.1. The caller must close it.
func New(target string) (*Proxy, error) {
	port, err := accepttest.FreePort()
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	p := &Proxy{target: target, addr: fmt.Sprintf("127.0.0.1:%d", port), ctx: ctx, cancel: cancel,
		changed: make(chan struct{}), conns: map[net.Conn]struct{}{}}
	if err := p.listen(); err != nil {
		p.Close()
		return nil, err
	}
	return p, nil
}

// listen opens the proxy's port. mu must be locked, unless the proxy is not shared yet.
func (p *Proxy) listen() error {
	var config net.ListenConfig
	l, err := config.Listen(p.ctx, "tcp", p.addr)
	if err != nil {
		return err
	}
	p.listener = l
	p.wg.Go(func() { p.accept(l) })
	return nil
}

// Addr returns the address for clients.
func (p *Proxy) Addr() string { return p.addr }

// Set changes the mode and the delay from now on. The delay applies to each read, in each direction that the
// mode does not block.
func (p *Proxy) Set(m Mode, delay time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case p.ctx.Err() != nil:
		return
	case m == Refuse && p.listener != nil:
		p.listener.Close()
		p.listener = nil
	case m != Refuse && p.listener == nil:
		if err := p.listen(); err != nil {
			panic(fmt.Sprintf("faultproxy: the port that it holds: %v", err))
		}
	}
	p.mode, p.delay = m, delay
	close(p.changed)
	p.changed = make(chan struct{})
}

// Cut resets every open connection. New connections are still handled according to the mode.
func (p *Proxy) Cut() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for c := range p.conns {
		if t, ok := c.(*net.TCPConn); ok {
			t.SetLinger(0) // send a reset instead of an orderly close
		}
		c.Close()
	}
}

// Close ends all connections and waits for the proxy's goroutines.
func (p *Proxy) Close() {
	p.cancel()
	p.mu.Lock()
	if p.listener != nil {
		p.listener.Close()
	}
	p.mu.Unlock()
	p.Cut()
	p.wg.Wait()
}

func (p *Proxy) state() (Mode, time.Duration, <-chan struct{}) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.mode, p.delay, p.changed
}

// track registers c, or closes it and returns false if the proxy is closing.
func (p *Proxy) track(c net.Conn) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.ctx.Err() != nil {
		c.Close()
		return false
	}
	p.conns[c] = struct{}{}
	return true
}

func (p *Proxy) drop(c net.Conn) {
	c.Close()
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.conns, c)
}

func (p *Proxy) accept(l net.Listener) {
	for {
		c, err := l.Accept()
		if err != nil {
			return
		}
		if p.track(c) {
			p.wg.Go(func() { p.serve(c) })
		}
	}
}

func (p *Proxy) serve(client net.Conn) {
	defer p.drop(client)
	var d net.Dialer
	server, err := d.DialContext(p.ctx, "tcp", p.target)
	if err != nil || !p.track(server) {
		return
	}
	defer p.drop(server)
	var both sync.WaitGroup
	both.Go(func() { p.pump(server, client, BlackholeToServer) })
	both.Go(func() { p.pump(client, server, BlackholeToClient) })
	both.Wait()
}

// pump forwards one direction until an error occurs, then closes the connection.
func (p *Proxy) pump(dst, src net.Conn, stoppedBy Mode) {
	buf := make([]byte, bufferBytes)
	for {
		n, err := src.Read(buf)
		if n > 0 {
			if !p.hold(stoppedBy) {
				return
			}
			if _, err := dst.Write(buf[:n]); err != nil {
				src.Close()
				return
			}
		}
		if errors.Is(err, io.EOF) {
			if !p.hold(stoppedBy) {
				return
			}
			if t, ok := dst.(*net.TCPConn); ok {
				t.CloseWrite()
			}
			return
		}
		if err != nil {
			dst.Close()
			return
		}
	}
}

// hold waits until bytes may pass, and then for the delay. It returns false if the proxy is
// closing.
func (p *Proxy) hold(stoppedBy Mode) bool {
	for {
		m, delay, changed := p.state()
		if m != Blackhole && m != stoppedBy {
			if delay == 0 {
				return p.ctx.Err() == nil
			}
			t := time.NewTimer(delay)
			defer t.Stop()
			select {
			case <-t.C:
				return true
			case <-p.ctx.Done():
				return false
			}
		}
		select {
		case <-changed:
		case <-p.ctx.Done():
			return false
		}
	}
}
