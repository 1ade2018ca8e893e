package nfs

import (
	"context"
	"crypto/tls"
	"net"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/host/locate"
	"firn.io/firn/host/remote"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/progress"
)

// serverSet are the machines that may serve a file system, and the way to reach them.
type serverSet struct {
	// addrs are the addresses of the servers to contact first. Each server reports the addresses of the others.
	addrs        []string
	api          remote.Cluster
	certificates *certs.Certificates // nil: no TLS
	// useAPI is true if the admin API may be asked for servers: the user gave --api, or gave no --server. Otherwise
	// the API is not trusted, because any user of this machine could listen at its default address.
	useAPI bool
	// waits shows that open asks the cluster.
	waits progress.Reporter
}

// withPort returns addr, with port if it has none.
func withPort(addr, port string) string {
	if _, _, err := net.SplitHostPort(addr); err != nil && addr != "" {
		return net.JoinHostPort(strings.Trim(addr, "[]"), port)
	}
	return addr
}

// open checks the addresses, and adds the default port to addresses that lack one. If no address was given, it asks
// the cluster for them. The parameter wait limits how long it retries.
func (s *serverSet) open(ctx context.Context, name string, wait time.Duration) (err error) {
	if s.certificates, err = s.api.TLS.Open(); err != nil {
		return err
	}
	for end := time.Now().Add(wait); len(s.addrs) == 0; {
		if err := s.discover(ctx, name); err != nil &&
			(block.KindOf(err) != block.Unavailable || time.Now().After(end) || !pause(ctx, tryEvery)) {
			return err
		}
	}
	for i, addr := range s.addrs {
		s.addrs[i] = withPort(addr, defaultPort)
		if err := s.check(s.addrs[i]); err != nil {
			return err
		}
	}
	return nil
}

// Show returns what the cluster knows of a file system's servers.
func Show(ctx context.Context, cluster remote.Cluster, name string) (*api.FileSystem, error) {
	f, _, err := show(ctx, cluster, name)
	return f, err
}

// show is like Show, and also returns the address of the gateway that has answered.
func show(ctx context.Context, cluster remote.Cluster, name string) (f *api.FileSystem, gateway string, err error) {
	err = cluster.Call(func(rpc *client.Client) (err error) {
		f, err = rpc.Files.ShowFileSystem(ctx, &api.ShowFileSystemRequest{Volume: name + volumeEnd})
		gateway = rpc.Gateway()
		return err
	})
	return f, gateway, noSuch(name, err)
}

// listed returns the servers that the cluster knows, or none if this host cannot ask it.
func (s *serverSet) listed(ctx context.Context, name string) []string {
	ctx, cancel := context.WithTimeout(ctx, greetTime)
	defer cancel()
	f, gateway, _ := show(ctx, s.api, name)
	return s.peers(name, gateway, serverReport{Name: name, Peers: addrsOf(f)})
}

func (s *serverSet) discover(ctx context.Context, name string) error {
	s.useAPI = true
	var f *api.FileSystem
	err := s.waits.Waiting(ctx, "asking for the servers", func(ctx context.Context) (err error) {
		f, err = Show(ctx, s.api, name)
		return err
	})
	if s.addrs = addrsOf(f); err == nil && len(s.addrs) == 0 {
		return block.Errorf(block.Unavailable,
			"the cluster knows no server of %s: run `firn fs serve %s`, or name its machines in --server", name, name)
	}
	if err != nil && block.KindOf(err) != block.NotFound {
		return block.Wrap(block.KindOf(err), err,
			"cannot ask for the servers of %s, which --server can name instead", name)
	}
	return err
}

func (s *serverSet) check(addr string) error {
	if err := address.Check("--server", addr); err != nil {
		return err
	}
	if s.certificatesFor(addr) != nil {
		return nil
	}
	return s.api.TLS.Guard("--server", addr)
}

// certificatesFor returns those of the flags, or those of the cluster if addr needs some, or nil.
func (s *serverSet) certificatesFor(addr string) *certs.Certificates {
	if s.api.Found != nil && s.api.TLS.Guard("--server", addr) != nil {
		return locate.ClientCertificates(s.api.Found)
	}
	return s.certificates
}

// peers returns the other servers that are listed in r, a report received from addr. It leaves out addresses that
// this host may not use.
func (s *serverSet) peers(name, addr string, r serverReport) (out []string) {
	for _, peer := range r.Peers[:min(len(r.Peers), meta.MaxFileServers)] {
		// Skip a loopback address that a remote machine reported: here it would lead to the wrong machine.
		if strings.EqualFold(r.Name, name) && peer != r.Advertised && s.check(peer) == nil &&
			(address.IsLoopback(addr) || !address.IsLoopback(peer)) {
			out = append(out, peer)
		}
	}
	return out
}

// greet connects to a server, and returns its report.
func (s *serverSet) greet(ctx context.Context, addr string, req controlRequest) (conn net.Conn, r serverReport,
	err error) {
	ctx, cancel := context.WithTimeout(ctx, greetTime)
	defer cancel()
	var d net.Dialer
	raw, err := d.DialContext(ctx, "tcp", addr)
	if err != nil {
		return nil, r, err
	}
	stop := context.AfterFunc(ctx, func() { raw.Close() })
	conn = raw
	if certificates := s.certificatesFor(addr); certificates != nil {
		config := certificates.Config().Clone()
		config.ServerName, _, _ = net.SplitHostPort(addr) // it was dialed
		conn = tlsConn{tls.Client(raw, config)}
	}
	if err = send(conn, req); err == nil {
		err = receive(conn, maxReportBytes, &r)
	}
	if !stop() {
		return nil, r, block.Errorf(block.Unavailable, "no answer within %v", greetTime)
	}
	if err != nil {
		raw.Close()
		return nil, r, block.Wrap(block.Unavailable, err, "no report (both sides need the same --tls-ca, or none)")
	}
	return conn, r, nil
}

// call returns the report of a server.
func (s *serverSet) call(ctx context.Context, addr string, req controlRequest) (serverReport, error) {
	conn, r, err := s.greet(ctx, addr, req)
	if err == nil {
		conn.Close()
	}
	return r, err
}
