package member

import (
	"context"
	"crypto/tls"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"time"

	"firn.io/firn/internal/address"
	"firn.io/firn/internal/bootstrap"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/enroll"
)

// Limits of the membership port.
const (
	requestTime    = 45 * time.Second
	maxHeaderBytes = 4 << 10
)

// The calls between servers. pathCheck and pathJoin need an invitation, the others a server's certificate.
const (
	pathCheck = "/v1/check"
	pathJoin  = "/v1/join"
	pathHello = "/v1/hello"
	pathProbe = "/v1/probe"
)

// Ports holds what a member serves other machines with.
type Ports struct {
	// Servers admits only servers, and Anyone also enrolled clients.
	Servers, Anyone *certs.Certificates
	// listeners are indexed by enroll.Port. Nodes open their own.
	listeners   []net.Listener
	caller      *enroll.Caller
	authorities enroll.Authorities
}

// Listener returns the socket of the API or of NBD.
func (p *Ports) Listener(port enroll.Port) net.Listener { return p.listeners[port] }

// listen opens all ports of a server, or none.
func listen(addr enroll.Address, nodes int) (out []net.Listener, _ error) {
	for port := range enroll.PortNode + enroll.Port(nodes) {
		l, err := address.Listen("--address", addr.At(port))
		if err != nil {
			closeAll(out)
			return nil, err
		}
		out = append(out, l)
	}
	return out, nil
}

func closeAll(listeners []net.Listener) {
	for _, l := range listeners {
		_ = l.Close() // its server may have closed it
	}
}

func (m *Member) openPorts(listeners []net.Listener) (p *Ports, err error) {
	closeAll(listeners[enroll.PortNode:])
	servers, clients, err := m.state().issuers()
	if err != nil {
		return nil, err
	}
	p = &Ports{listeners: listeners[:enroll.PortNode],
		authorities: enroll.Authorities{Servers: servers.Certificate(), Clients: clients.Certificate()}}
	if p.Servers, err = m.openCertificates(m.serverFiles(), m.admitChecked); err != nil {
		return nil, err
	}
	greeting, err := m.openCertificates(m.serverFiles(), m.admitListed)
	if err != nil {
		return nil, err
	}
	p.caller = enroll.NewCaller(greeting.Config)
	p.Anyone, err = m.openCertificates(enroll.ProfileFiles(m.dir), m.admitListed)
	return p, err
}

// serveMembership serves the membership port until the server stops. Its handshake admits everybody, so that a machine
// with an old invitation, or one that was removed, can be told why it is refused. Each call asks for its own proof.
func (m *Member) serveMembership(p *Ports) {
	peer := func(r *http.Request) (enroll.Identity, error) { return enroll.Peer(*r.TLS) }
	mux := http.NewServeMux()
	mux.Handle("POST "+pathCheck, enroll.Handler(m.invited, m.answerCheck))
	mux.Handle("POST "+pathJoin, enroll.Handler(m.invited, m.answerJoin))
	mux.Handle("POST "+enroll.PathEnroll, enroll.Handler(m.invited, m.answerEnroll))
	mux.Handle("POST "+enroll.PathRefresh, enroll.Handler(m.holderOf, m.answerRefresh))
	mux.Handle("POST "+pathHello, enroll.Handler(peer, m.answerHello))
	mux.Handle("POST "+pathProbe, enroll.Handler(peer, m.answerProbe))
	stop := m.servePort(p.listeners[enroll.PortMembership], m.Self().Addr, mux, func() *tls.Config {
		c := p.Anyone.Config().Clone()
		c.ClientAuth, c.VerifyConnection = tls.VerifyClientCertIfGiven, nil
		return c
	})
	m.running.Go(func() {
		<-m.life.Done()
		stop()
	})
}

// servePort serves mux and the server's status on the membership port. usual is for callers without a join secret.
func (m *Member) servePort(l net.Listener, self enroll.Address, mux *http.ServeMux,
	usual func() *tls.Config) (stop func()) {
	mux.Handle("POST "+bootstrap.PathStatus, m.statusHandler(self))
	server := &http.Server{Handler: mux, ReadHeaderTimeout: 2 * enroll.DialTime, ReadTimeout: requestTime,
		WriteTimeout: requestTime, MaxHeaderBytes: maxHeaderBytes,
		BaseContext: func(net.Listener) context.Context { return m.life },
		ErrorLog:    slog.NewLogLogger(m.log.Handler(), slog.LevelDebug)}
	config := &tls.Config{GetConfigForClient: func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		if c := m.cfg.Formation.Secrets.ConfigFor(hello); c != nil {
			return c, nil
		}
		return usual(), nil
	}}
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(tls.NewListener(l, config)) })
	return func() {
		ctx, cancel := context.WithTimeout(context.Background(), answerTime)
		defer cancel()
		if server.Shutdown(ctx) != nil {
			server.Close()
		}
		serving.Wait()
	}
}
