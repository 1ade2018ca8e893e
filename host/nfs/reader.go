package nfs

import (
	"context"
	"errors"
	"sync"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/nbd/attach"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
)

const (
	// dialTime is how long one gateway may take to open a snapshot, and readTime how long for a read.
	// Then the next one is asked.
	dialTime = 5 * time.Second
	readTime = 30 * time.Second
	// openTime is how long a read waits for any gateway to open its snapshot. Then the read fails, and for the next
	// restTime every read that needs a new connection fails at once. Opening a snapshot needs etcd, while the live
	// file system does not. Without these limits, reads that wait for etcd would occupy all threads of the NFS
	// server, and hosts would lose their leases.
	openTime = leaseTime * 2 / 3
	restTime = 2 * leaseTime
	// lingerTime is how long a connection to a snapshot outlasts its last read. A snapshot that has a
	// client cannot be removed.
	lingerTime = 2 * time.Second
)

// snapshotOpener opens snapshots for all readers of a server.
type snapshotOpener struct {
	cfg attach.Config
	// openTime equals the constant of the same name, except in tests.
	openTime time.Duration

	mu sync.Mutex
	// next is the index of the gateway to ask.
	next int
	// failure is the error of the last call of open that gave up, and failed is when that happened.
	failure error
	failed  time.Time
}

// open connects to the snapshot with that id, and returns the index of the gateway.
func (g *snapshotOpener) open(ctx context.Context, id string) (*client.Conn, int, error) {
	limited, cancel := context.WithTimeout(ctx, g.openTime)
	defer cancel()
	for {
		g.mu.Lock()
		at, failure, resting := g.next, g.failure, time.Since(g.failed) < restTime
		g.mu.Unlock()
		if resting {
			return nil, at, failure
		}
		gateways := g.cfg.Servers()
		conn, err := g.dial(limited, gateways[at%len(gateways)], id)
		var refusal *client.OptionError
		if err == nil || ctx.Err() != nil ||
			errors.As(err, &refusal) && (refusal.Reply == wire.RepErrUnknown || refusal.Reply == wire.RepErrPolicy) {
			return conn, at, err
		}
		g.leave(at)
		if !pause(limited, seekEvery) && ctx.Err() == nil {
			g.mu.Lock()
			g.failure, g.failed = block.Wrap(block.Unavailable, err, "no gateway opens snapshots"), time.Now()
			g.mu.Unlock()
		}
	}
}

func (g *snapshotOpener) dial(ctx context.Context, addr, id string) (*client.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, min(dialTime, g.openTime/2))
	defer cancel()
	return client.Dial(ctx, addr, client.Options{Export: id, Simple: true, TLS: g.cfg.TLSOf(addr)})
}

// leave is called when the gateway with the given index has failed. It advances g.next to the following gateway,
// unless another reader has done so already.
func (g *snapshotOpener) leave(at int) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.next == at {
		g.next = (at + 1) % len(g.cfg.Servers())
	}
}

// snapshotReader reads one snapshot. It has a connection only while it is in use.
type snapshotReader struct {
	gateways *snapshotOpener
	id       string

	mu   sync.Mutex
	conn *client.Conn // or nil
	at   int          // the index of its gateway
	// busy is the number of reads in flight. used is the time at which the last read ended.
	busy int
	used time.Time
}

// read fills p from the snapshot. Like a read of the volume itself, it retries without a time limit, as long as
// some gateway can open the snapshot.
func (r *snapshotReader) read(ctx context.Context, p []byte, off int64) error {
	for {
		conn, err := r.take(ctx)
		if err != nil {
			return err
		}
		// Read into a separate buffer instead of p: a call that has timed out may still write to its buffer.
		call := &client.Call{Command: wire.CmdRead, Off: uint64(off), Data: make([]byte, len(p))}
		limited, cancel := context.WithTimeout(ctx, readTime)
		err = conn.Do(limited, call)
		cancel()
		var errno wire.Errno
		answered := err == nil || errors.As(err, &errno) && errno != wire.ESHUTDOWN
		r.release(conn, !answered)
		if err == nil {
			copy(p, call.Data)
		}
		if answered || !pause(ctx, seekEvery) {
			return err
		}
	}
}

// take returns the connection, opening it if necessary, and counts one more read in flight.
func (r *snapshotReader) take(ctx context.Context) (_ *client.Conn, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.conn == nil {
		if r.conn, r.at, err = r.gateways.open(ctx, r.id); err != nil {
			return nil, err
		}
	}
	r.busy++
	return r.conn, nil
}

func (r *snapshotReader) release(conn *client.Conn, broken bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.busy, r.used = r.busy-1, time.Now()
	if broken && r.conn == conn {
		r.gateways.leave(r.at)
		r.hangUp()
	}
}

func (r *snapshotReader) hangUp() {
	_ = r.conn.Abort() // it has nothing to lose
	r.conn = nil
}

// linger ends the connection whenever it is idle, and when ctx ends.
func (r *snapshotReader) linger(ctx context.Context) {
	for ok := true; ok; {
		ok = pause(ctx, lingerTime)
		r.mu.Lock()
		if r.conn != nil && (!ok || r.busy == 0 && time.Since(r.used) >= lingerTime) {
			r.hangUp()
		}
		r.mu.Unlock()
	}
}
