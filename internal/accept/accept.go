// Package accept opens a server's listeners, accepts their connections, and drains them. It survives temporary
// errors, such as too many open files.
package accept

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"sync"
	"time"
)

const (
	// minPause and maxPause bound the wait after an error.
	minPause = 5 * time.Millisecond
	maxPause = time.Second
)

// ErrClosed is returned by Serve after Close.
var ErrClosed = errors.New("the listeners are closed")

// Listen listens on addr, given as HOST:PORT. 0.0.0.0 means all IPv4 addresses and no others, as people expect.
// By default, Go would listen on IPv6 too, bypassing firewall rules that were written for IPv4. [::], or no
// host, means both IPv4 and IPv6.
func Listen(ctx context.Context, addr string) (net.Listener, error) {
	network := "tcp"
	if host, _, err := net.SplitHostPort(addr); err == nil {
		if ip, err := netip.ParseAddr(host); err == nil && ip.Is4() {
			network = "tcp4"
		}
	}
	var lc net.ListenConfig
	return lc.Listen(ctx, network, addr)
}

// Listeners are the open listeners of a server, until Close.
type Listeners struct {
	mu   sync.Mutex
	open map[net.Listener]struct{}
	done chan struct{} // closed by Close
}

// New returns a Listeners without any listener.
func New() *Listeners {
	return &Listeners{open: map[net.Listener]struct{}{}, done: make(chan struct{})}
}

// Serve calls serve for each connection of l, in a new goroutine that it does not wait for. It
// closes l before it returns. The result is ErrClosed after Close, or net.ErrClosed if someone else
// closed l. Any other error, most likely too many open files, goes away as clients leave. Serve
// logs it and continues after a pause.
func (s *Listeners) Serve(l net.Listener, log *slog.Logger, serve func(net.Conn)) error {
	defer l.Close()
	if !s.enter(l) {
		return ErrClosed
	}
	defer s.leave(l)
	for pause := minPause; ; {
		nc, err := l.Accept()
		switch {
		case err == nil:
			pause = minPause
			go serve(nc)
			continue
		case s.closed():
			return ErrClosed
		case errors.Is(err, net.ErrClosed):
			return err
		}
		log.Warn("cannot accept a connection; trying again", "addr", l.Addr(), "err", err)
		timer := time.NewTimer(pause)
		select {
		case <-timer.C:
			pause = min(2*pause, maxPause)
		case <-s.done:
		}
		timer.Stop()
	}
}

// Close ends every Serve, including later calls.
func (s *Listeners) Close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed() {
		return
	}
	close(s.done)
	for l := range s.open {
		l.Close()
	}
}

func (s *Listeners) enter(l net.Listener) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed() {
		return false
	}
	s.open[l] = struct{}{}
	return true
}

func (s *Listeners) leave(l net.Listener) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.open, l)
}

func (s *Listeners) closed() bool {
	select {
	case <-s.done:
		return true
	default:
		return false
	}
}

// Drain calls drain, which ends a server's connections in an orderly way, and waits for it. If ctx ends first,
// Drain calls abort, which must make drain return, and returns the errors of ctx and abort.
func Drain(ctx context.Context, drain func(), abort func() error) error {
	drained := make(chan struct{})
	go func() {
		defer close(drained)
		drain()
	}()
	select {
	case <-drained:
		return nil
	case <-ctx.Done():
		err := errors.Join(ctx.Err(), abort())
		<-drained
		return err
	}
}
