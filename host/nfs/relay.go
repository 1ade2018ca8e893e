package nfs

import (
	"context"
	"log/slog"
	"net"
	"strings"
	"sync"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/nbd/attach"
)

const (
	// pollInterval is how often a relay asks each server for its role. The shorter seekEvery applies
	// instead while the kernel's NFS client is waiting for a server.
	pollInterval = 2 * time.Second
	seekEvery    = 250 * time.Millisecond
	// notifyEvery is how often a relay logs that a server does not answer, while the kernel waits.
	notifyEvery = time.Minute
	// lookUpEvery is how often a relay asks the cluster for new servers, while the kernel waits.
	lookUpEvery = 3 * time.Second
	// silentTime is how long the server's machine may leave data unacknowledged. TCP would keep trying for
	// a quarter of an hour. An idle client renews after 10 s of its 15 s lease, which leaves 5 s to reconnect.
	silentTime = leaseTime / 5
	// maxRelayed limits a relay's connections from the kernel. Only the newest is in use; the others are closing.
	maxRelayed = 16
	// maxWatched limits the servers that a relay learns of in its life.
	maxWatched = 256
)

// relay is a proxy that connects the kernel's NFS client to whichever machine serves the file system. When another
// machine takes over, the relay breaks the connection; the kernel connects again, reclaims its locks, and repeats
// its requests.
//
// The relay never abandons a server because a reply is missing: the volume may just be slow. It switches when
// another server reports a later tenure, and never switches back to an earlier one.
type relay struct {
	log        *slog.Logger
	servers    *serverSet
	name, host string
	readOnly   bool
	// trusts reports whether a connection comes from the kernel.
	trusts func(net.Addr) bool

	watchers sync.WaitGroup

	mu sync.Mutex
	// watched has the address of each server that a watcher asks.
	watched map[string]bool
	// best is the report of the serving server with the latest tenure, and addr is that server's address. best.Run
	// is 0 while no server is known to serve. Once set, best.ID never changes: it identifies the file system even
	// if that is renamed.
	addr string
	best serverReport
	// hangUp ends the kernel's newest connection. linked is the id of the NFS server run that this connection is
	// forwarded to, or 0 if there is none yet.
	hangUp context.CancelFunc
	linked uint64
	// conns counts the connections of the kernel.
	conns int
}

// run relays the connections of l until ctx ends.
func (r *relay) run(ctx context.Context, l net.Listener) {
	r.watched = map[string]bool{}
	r.watchAll(ctx, r.servers.addrs)
	if r.servers.useAPI {
		r.watchers.Go(func() { r.lookUp(ctx) })
	}
	serveEach(ctx, l, r.log, maxRelayed, func(conn net.Conn) {
		if r.trusts(conn.RemoteAddr()) {
			r.lead(ctx, conn)
		}
	})
	r.watchers.Wait()
}

// watchAll starts to watch those of the servers that are new. A server is never dropped: it may come back
// when all others are gone.
func (r *relay) watchAll(ctx context.Context, addrs []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, addr := range addrs {
		if !r.watched[addr] && len(r.watched) < maxWatched {
			r.watched[addr] = true
			r.watchers.Go(func() { r.watch(ctx, addr) })
		}
	}
}

// lookUp polls the cluster for new servers while the kernel is waiting for one. This finds a server that was
// started after all known ones were lost.
func (r *relay) lookUp(ctx context.Context) {
	for pause(ctx, lookUpEvery) {
		if r.seeking() {
			r.watchAll(ctx, r.servers.listed(ctx, r.name))
		}
	}
}

func (r *relay) watch(ctx context.Context, addr string) {
	for told := (time.Time{}); ctx.Err() == nil; {
		got, err := r.servers.call(ctx, addr, controlRequest{WillMount: true})
		if err == nil && got.Role == refusing {
			err = block.Errorf(block.Denied, "%s", got.Problem)
		} else if err == nil {
			r.learn(addr, got)
			r.watchAll(ctx, r.servers.peers(r.name, addr, got))
		}
		if err != nil && ctx.Err() == nil && r.seeking() && time.Since(told) >= notifyEvery {
			told = time.Now()
			r.log.Warn("programs wait for a file server, and this one does not answer", "volume", r.name+volumeEnd,
				"addr", addr, "err", err)
		}
		for waited := seekEvery; pause(ctx, seekEvery) && waited < pollInterval && !r.seeking(); {
			waited += seekEvery
		}
	}
}

// learn takes note of a report.
func (r *relay) learn(addr string, got serverReport) {
	r.mu.Lock()
	defer r.mu.Unlock()
	ours := got.ID == r.best.ID || r.best.ID == "" && strings.EqualFold(got.Name, r.name)
	if got.Role != serving || !ours || got.AttachEpoch < r.best.AttachEpoch {
		return
	}
	if got.Run != r.best.Run {
		r.addr = addr
	}
	r.best = got
	if r.linked != 0 && r.linked != got.Run {
		r.hangUp()
	}
}

// seeking reports whether the kernel waits for a server.
func (r *relay) seeking() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.conns > 0 && r.linked == 0
}

// idle reports whether the kernel has no connection.
func (r *relay) idle() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.conns == 0
}

// lead waits until a server is available, and then forwards conn, a connection from the kernel, to that server.
func (r *relay) lead(ctx context.Context, conn net.Conn) {
	if tcp, ok := conn.(*net.TCPConn); ok {
		// The kernel connects again from the same port, which must not be in TIME_WAIT then.
		_ = tcp.SetLinger(0)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	r.mu.Lock()
	if r.hangUp != nil {
		r.hangUp() // the kernel has given up that connection
	}
	r.hangUp, r.linked = cancel, 0
	r.conns++
	r.mu.Unlock()
	defer func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.conns--
	}()
	var server net.Conn
	if daemon.AwaitReady(ctx, func(ctx context.Context) (err error) {
		server, err = r.link(ctx)
		return err
	}) != nil {
		return
	}
	var listening sync.WaitGroup
	listening.Go(func() {
		r.awaitSilence(ctx, socketOf(server))
		cancel()
	})
	carry(ctx, conn, server, context.Context.Err)
	cancel()
	listening.Wait()
}

// awaitSilence returns when the server's machine has been silent for silentTime, or ctx has ended. It looks
// several times, because on an idle connection a single lost packet looks like a long silence.
func (r *relay) awaitSilence(ctx context.Context, socket net.Conn) {
	const step = silentTime / 4
	for silent := time.Duration(0); pause(ctx, step); {
		if !attach.Silent(socket, step) {
			silent = 0
		} else if silent += step; silent >= silentTime {
			r.log.Warn("the connection to the file server is silent; connecting again", "volume", r.name+volumeEnd)
			return
		}
	}
}

// link connects to the server that sent the report in r.best.
func (r *relay) link(ctx context.Context) (net.Conn, error) {
	r.mu.Lock()
	addr, run := r.addr, r.best.Run
	r.mu.Unlock()
	if run == 0 {
		return nil, block.Unavailable
	}
	conn, got, err := r.servers.greet(ctx, addr, controlRequest{Run: run, Host: r.host, ReadOnly: r.readOnly})
	r.mu.Lock()
	defer r.mu.Unlock()
	if err == nil && got.Run == run && r.best.Run == run && ctx.Err() == nil {
		r.linked = run
		r.log.Info("connected to the file server", "volume", r.name+volumeEnd, "addr", addr)
		return conn, nil
	}
	if err == nil {
		conn.Close()
	}
	if r.best.Run == run {
		r.best.Run = 0
	}
	return nil, block.Unavailable
}
