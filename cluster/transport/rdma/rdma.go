// Package rdma upgrades data connections: their long payloads then travel over RDMA or shared memory, while
// headers and short payloads stay on TCP, which keeps the order.
//
// UCX aborts its process when a fabric fails at the wrong moment. So it runs in a child process, the driver
// (package ucx), which shares only an arena of buffers with this one. This package is plain Go, and makes all
// decisions. docs/internals/protocol/transport.md has the protocol.
package rdma

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"firn.io/firn/cluster/transport/link"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/payload"
)

// Limits and defaults of Options.
const (
	MinArenaBytes     = 32 << 20
	MaxArenaBytes     = 64 << 30
	DefaultArenaBytes = 256 << 20
	DefaultMinBytes   = 256 << 10
)

const (
	// reserveSlabs of the arena are kept for trials, and for maxBounces connections at a time that receive
	// while the rest is full.
	reserveSlabs, maxBounces = 8, 4
	// maxProbes bounds the drivers that run only for a trial, on the dialling and on the accepting side.
	maxProbes = 2
)

// Options configure a Service.
type Options struct {
	// Name is what the other sides call this process.
	Name string
	// Program is the path of firn-ucx.
	Program string
	// ArenaBytes bounds the buffers that are registered with the card.
	ArenaBytes int
	// MinBytes is the length from which a payload leaves TCP.
	MinBytes int
	Log      *slog.Logger
}

// times are the same in every Service, except in tests.
type times struct {
	// stall bounds the wait for payloads, as TCP connections bound the wait for an acknowledgement.
	stall time.Duration
	// trial bounds each step of a trial, and each answer of a driver. No message waits for those.
	trial time.Duration
	// The pause before the next trial doubles from minPause to maxPause.
	minPause, maxPause time.Duration
	now                func() clock.Instant
}

var defaultTimes = times{stall: 5 * time.Second, trial: 30 * time.Second, minPause: 2 * time.Second,
	maxPause: 5 * time.Minute, now: clock.System{}.Now}

// Service upgrades the connections of one process.
type Service struct {
	opts     Options
	times    times
	mem      []byte
	file     *os.File // of mem
	arena    *payload.Arena
	lowLimit error // set if too little memory may be locked
	// spawn starts a driver. Close ends it, waits until it can no longer use the arena, and says how it ended.
	spawn func() (io.ReadWriteCloser, error)

	ctx     context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup

	bounces, dialledProbes, acceptedProbes semaphore

	sent, received, copied, failedTrials, fallbacks, starts atomic.Int64

	sharedMu sync.Mutex // apart from mu, since a loop must not wait for the start of a process
	shared   *driver    // of all upgraded connections

	mu     sync.Mutex
	conns  map[*conn]struct{}
	routes map[string]*route // by dialled address
}

// Open starts a service. A fabric that does not work is no error: connections then stay on TCP.
func Open(o Options) (*Service, error) {
	s, err := newService(o)
	if err != nil {
		return nil, err
	}
	if s.lowLimit = checkLockLimit(lockLimit(), o.ArenaBytes); s.lowLimit != nil {
		o.Log.Warn("too little memory may be locked for RDMA", "err", s.lowLimit)
	}
	s.arena.UseForSending(o.MinBytes)
	s.running.Go(func() {
		if err := s.sharedDriver().await(); err != nil && s.ctx.Err() == nil {
			o.Log.Warn("RDMA cannot be used yet: connections stay on TCP", "err", err)
		}
	})
	return s, nil
}

func newService(o Options) (*Service, error) {
	mem, file, err := sharedMemory(o.ArenaBytes)
	if err != nil {
		return nil, fmt.Errorf("memory for RDMA: %w", err)
	}
	s := &Service{opts: o, times: defaultTimes, mem: mem, file: file, arena: payload.NewArena(mem, reserveSlabs),
		spawn:   func() (io.ReadWriteCloser, error) { return startProcess(o.Program, file, o.Log) },
		bounces: make(semaphore, maxBounces), dialledProbes: make(semaphore, maxProbes),
		acceptedProbes: make(semaphore, maxProbes), conns: map[*conn]struct{}{}, routes: map[string]*route{}}
	s.ctx, s.cancel = context.WithCancel(context.Background())
	return s, nil
}

// Close ends the service's connections and drivers, and waits for them. Buffers stay valid until their release.
func (s *Service) Close() {
	s.mu.Lock()
	s.cancel()
	s.mu.Unlock()
	s.running.Wait()
	s.file.Close()
	s.arena.Close(func() { _ = unix.Munmap(s.mem) })
}

// sharedDriver returns the driver that carries payloads. It replaces one that has ended.
func (s *Service) sharedDriver() *driver {
	s.sharedMu.Lock()
	defer s.sharedMu.Unlock()
	if s.shared == nil || s.shared.ctx.Err() != nil {
		s.starts.Add(1)
		s.shared = s.startDriver()
	}
	return s.shared
}

// Upgrade implements link.Upgrade.
func (s *Service) Upgrade(stream link.Stream, r link.Remote) link.Conn {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ctx.Err() != nil {
		return stream
	}
	c := newConn(s, stream, r)
	s.conns[c] = struct{}{}
	s.running.Go(func() {
		c.end(c.negotiate())
		s.mu.Lock()
		delete(s.conns, c)
		s.mu.Unlock()
	})
	return c
}

// TCP is the Transport of a connection that is not upgraded.
const TCP = "tcp"

// Connection describes the data connections with one peer that are in the same state.
type Connection struct {
	// Peer is the other side's name, or else its host.
	Peer string
	// Transport is TCP, or "ucx" followed by the transports and devices that UCX has chosen.
	Transport string
	// Reason says why it is TCP.
	Reason string
	Count  int
}

// Connections lists the data connections of the process, sorted by peer.
func (s *Service) Connections() []Connection {
	counts := map[Connection]int{}
	s.mu.Lock()
	for c := range s.conns {
		if c.ctx.Err() == nil {
			counts[*c.state.Load()]++
		}
	}
	s.mu.Unlock()
	var all []Connection
	for c, n := range counts {
		c.Count = n
		all = append(all, c)
	}
	slices.SortFunc(all, func(a, b Connection) int {
		return cmp.Or(cmp.Compare(a.Peer, b.Peer), cmp.Compare(a.Transport, b.Transport),
			cmp.Compare(a.Reason, b.Reason))
	})
	return all
}

// Stats are counts since the start, and the present use of the arena.
type Stats struct {
	// CopiedBytes is the part of the other two that was copied into or out of the arena.
	SentBytes, ReceivedBytes, CopiedBytes int64
	// Fallbacks counts the upgraded connections that this side has found broken.
	FailedTrials, Fallbacks, DriverStarts int64
	ArenaUsedBytes                        int
}

// Stats returns the service's counts.
func (s *Service) Stats() Stats {
	return Stats{s.sent.Load(), s.received.Load(), s.copied.Load(), s.failedTrials.Load(), s.fallbacks.Load(),
		s.starts.Load(), s.arena.UsedBytes()}
}

type semaphore chan struct{}

func (s semaphore) acquire(ctx context.Context) error {
	select {
	case s <- struct{}{}:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

func (s semaphore) release() { <-s }
