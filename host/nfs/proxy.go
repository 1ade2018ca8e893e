package nfs

import (
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"firn.io/firn/internal/textfmt"
	"firn.io/firn/nbd/attach"
)

const (
	// maxConnections limits the connections of a server. A mount has one, and briefly a second.
	maxConnections = 4096
	// maxHostBytes is the length of a host name in Linux.
	maxHostBytes = 64
	// maxHoldTime is how long replies may be held back before the clients' NFS leases are at risk. A client sends
	// no new lease renewal while it waits for the reply to the previous one. maxHoldTime must be below leaseTime.
	maxHoldTime = 10 * time.Second
)

// errOutage is the cause for restarting the NFS server after an outage in which clients may have lost their leases
// through no fault of their own. The restarted server begins with a grace period, in which nobody can take their
// locks.
var errOutage = errors.New("the volume was out of reach for too long")

// nfsdRun is one run of the kernel's NFS server, from its start until it stops.
type nfsdRun struct {
	// When ctx ends, the connections of this run's clients are closed.
	ctx       context.Context
	end       context.CancelCauseFunc
	id        uint64
	dial      func(writable bool) (net.Conn, error)
	openFiles func() int
	// top is the exported folder. The mutex "removing" is held while one of its subfolders is being deleted.
	top      string
	removing sync.Mutex
}

// serverProxy serves a file server's listening port. It reports the server's role to whoever connects,
// and forwards client connections to the kernel's NFS server.
//
// front holds back all NFS replies while the NBD device has no connection. If another server has taken over the
// volume, the device learns of that only when it tries to reconnect, and fails its requests only after that. So
// clients never see those I/O errors, and a server that is cut off does not answer from its cache.
type serverProxy struct {
	log  *slog.Logger
	tls  *tls.Config // nil: no TLS
	gate *hostGate
	// holdTime is maxHoldTime, except in tests.
	holdTime time.Duration
	// received and sent count the bytes of NFS.
	received, sent atomic.Int64

	mu sync.Mutex
	// state is the stored part of the server's report. serverProxy.now fills in the rest from the fields below.
	state  serverReport
	device attach.Status
	run    *nfsdRun // the latest, which may have ended
	// held is non-nil while replies are held back. It is closed when they may pass again.
	held      chan struct{}
	heldSince time.Time
	hosts     map[net.Conn]string
}

func newProxy(log *slog.Logger, config *tls.Config, name, host string) *serverProxy {
	return &serverProxy{log: log, tls: config, holdTime: maxHoldTime, hosts: map[net.Conn]string{},
		gate:  newHostGate(name + volumeEnd),
		state: serverReport{Name: name, Host: host, Role: waiting, Problem: "it is starting"}}
}

// update changes what the server reports.
func (f *serverProxy) update(change func(*serverReport)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change(&f.state)
}

// idle sets the role and problem that are reported while the NFS server is not running.
func (f *serverProxy) idle(role, problem string) {
	f.update(func(r *serverReport) { r.Role, r.Problem = role, problem })
}

// begin makes r the current run of the NFS server. Clients are forwarded to it until it ends.
func (f *serverProxy) begin(r *nfsdRun) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.run, f.state.Role, f.state.Problem = r, waiting, ""
}

// changed is the callback for attach.Config.Changed. It holds back replies while the device has no connection, and
// ends the run if the outage lasted for holdTime or longer.
func (f *serverProxy) changed(s attach.Status) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.device = s
	switch {
	case s.Live == 0 && f.held == nil:
		f.held, f.heldSince = make(chan struct{}), time.Now()
	case s.Live > 0 && f.held != nil:
		if f.run != nil && time.Since(f.heldSince) >= f.holdTime {
			f.run.end(errOutage)
		}
		close(f.held)
		f.held = nil
	}
}

// mayForget reports whether the NFS server may drop a client from its list of clients. ctx and end belong to the
// server's run. While replies are held back, a client cannot reclaim locks or renew its lease. In that case
// mayForget ends the run and returns false, so that the client gets another grace period.
func (f *serverProxy) mayForget(ctx context.Context, end context.CancelCauseFunc) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.held != nil {
		end(errOutage)
	}
	return ctx.Err() == nil
}

// connected waits until the device has a connection. It fails once ctx has ended.
func (f *serverProxy) connected(ctx context.Context) error {
	f.mu.Lock()
	held := f.held
	f.mu.Unlock()
	if held != nil {
		select {
		case <-held:
		case <-ctx.Done():
		}
	}
	return ctx.Err()
}

// now returns the server's current report. It also returns the current run if the server is serving, and nil
// otherwise.
func (f *serverProxy) now(withHosts bool) (serverReport, *nfsdRun) {
	f.mu.Lock()
	defer f.mu.Unlock()
	r := f.state
	if f.run == nil || f.run.ctx.Err() != nil {
		r.SizeBytes, r.FreeBytes = 0, 0
		return r, nil
	}
	if f.held != nil {
		return serverReport{Name: r.Name, Host: r.Host, Role: waiting, Advertised: r.Advertised, Peers: r.Peers,
			Problem: "it has lost its connection to the volume; see `firn health`"}, nil
	}
	r.Role, r.ID, r.AttachEpoch, r.Run = serving, f.device.Backend, f.device.Tenure, f.run.id
	if withHosts {
		r.Hosts = slices.Compact(slices.Sorted(maps.Values(f.hosts)))
	}
	return r, f.run
}

// serve answers the connections of l until ctx ends.
func (f *serverProxy) serve(ctx context.Context, l net.Listener) {
	serveEach(ctx, l, f.log, maxConnections, func(conn net.Conn) {
		if err := f.respond(ctx, conn); err != nil {
			f.log.Debug("a connection to the file server failed", "addr", conn.RemoteAddr(), "err", err)
		}
	})
}

func (f *serverProxy) respond(ctx context.Context, conn net.Conn) error {
	if f.tls != nil {
		conn = tlsConn{tls.Server(conn, f.tls)}
	}
	if err := conn.SetDeadline(time.Now().Add(greetTime)); err != nil {
		return err
	}
	var req controlRequest
	if err := receive(conn, maxRequestBytes, &req); err != nil {
		return err
	}
	pass, err := f.gate.admit(ctx, conn, req)
	r, run := f.now(req.Details)
	if err != nil {
		return errors.Join(err, send(conn, serverReport{Name: r.Name, Role: refusing, Problem: err.Error()}))
	}
	if run != nil && req.Details {
		r.OpenFiles = run.openFiles()
	}
	if run != nil && req.Make+req.Remove != "" {
		err := run.changeDir(req)
		if r.Done = err == nil; !r.Done {
			r.Problem = err.Error()
		}
	}
	if err := send(conn, r); err != nil || run == nil || req.Run != run.id || pass.Action != mountAction {
		return err
	}
	if err := conn.SetDeadline(time.Time{}); err != nil {
		return err
	}
	nfs, err := run.dial(pass.writable)
	if err != nil {
		return err
	}
	f.mu.Lock()
	f.hosts[conn] = textfmt.Printable(req.Host[:min(len(req.Host), maxHostBytes)])
	f.mu.Unlock()
	admitted, end := context.WithCancel(run.ctx)
	var holding sync.WaitGroup
	holding.Go(func() {
		f.gate.hold(admitted, pass)
		end()
	})
	carry(admitted, addCommits(countedConn{conn, f}), nfs, f.connected)
	end()
	holding.Wait()
	f.mu.Lock()
	delete(f.hosts, conn)
	f.mu.Unlock()
	return nil
}

// countedConn wraps a host's connection, and adds the bytes read and written to the front's counters.
type countedConn struct {
	net.Conn
	proxy *serverProxy
}

func (c countedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.proxy.received.Add(int64(n))
	return n, err
}

func (c countedConn) Write(p []byte) (int, error) {
	n, err := c.Conn.Write(p)
	c.proxy.sent.Add(int64(n))
	return n, err
}
