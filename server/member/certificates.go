package member

import (
	"cmp"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"path/filepath"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/enroll"
)

// A certificate is renewed after a third of its lifetime.
const (
	DefaultCertLifetime = 365 * 24 * time.Hour
	MinCertLifetime     = 10 * time.Second
)

func (m *Member) serverFiles() certs.Files {
	f := enroll.ProfileFiles(m.dir)
	f.CA = filepath.Join(m.dir, serversCAFile)
	return f
}

// openCertificates brings the files up to date, and opens them. Each handshake asks the roster (M2).
func (m *Member) openCertificates(f certs.Files) (*certs.Certificates, error) {
	stale := m.writeProfile() // the old files may do
	c, err := f.OpenVerifying("the cluster", tls.VersionTLS13,
		func(c tls.ConnectionState) error { return m.state().Roster.AdmitsPeer(c) })
	if err != nil {
		return nil, errors.Join(stale, err)
	}
	return c, nil
}

func (a *admission) issuers() (servers, clients *certs.Issuer, err error) {
	if servers, err = certs.ParseIssuer(a.ServersCA); err == nil {
		clients, err = certs.ParseIssuer(a.ClientsCA)
	}
	return servers, clients, err
}

// issue returns a certificate for this server, or for a client. A client does not choose its name, by which
// grants and --nbd-allow go.
func (m *Member) issue(s *savedState, who enroll.Identity, key crypto.PublicKey) ([]byte, error) {
	servers, clients, err := s.issuers()
	if err != nil {
		return nil, err
	}
	now := time.Now()
	who.Renew = now.Add(m.cfg.CertLifetime / 3)
	subject := certs.Subject{Name: cmp.Or(who.Name, enroll.ClientName(who.ID)), URI: who.URI(), Key: key,
		Expires: now.Add(m.cfg.CertLifetime)}
	if who.Role != enroll.RoleServer {
		return clients.Issue(subject)
	}
	subject.Name, subject.Hosts = s.Self.Name(), []string{s.Self.Addr.Host()}
	return servers.Issue(subject)
}

// writeCertificate gives this machine a new key and certificate.
func (m *Member) writeCertificate(s *savedState, who enroll.Identity) error {
	key, keyText, err := certs.NewKey()
	if err != nil {
		return err
	}
	text, err := m.issue(s, who, key.Public())
	if err != nil {
		return err
	}
	return m.write(enroll.CertificateFile, append(text, keyText...))
}

// writeProfile writes those files of the profile that are missing, outdated or due for renewal. A server signs its own
// certificate, so it needs no other one for that, however long it was off.
func (m *Member) writeProfile() error {
	m.saving.Lock()
	defer m.saving.Unlock()
	s := m.state()
	if s.Removed != "" {
		return nil
	}
	servers, clients, err := s.issuers()
	if err != nil {
		return err
	}
	if err := errors.Join(m.write(serversCAFile, servers.PEM()),
		m.write(enroll.AuthoritiesFile, append(servers.PEM(), clients.PEM()...))); err != nil {
		return err
	}
	if !m.certificateFits(s) {
		who := enroll.Identity{Role: enroll.RoleServer, ID: s.Self.ID, Number: s.Self.Number, Era: s.Roster.Era}
		if err := m.writeCertificate(s, who); err != nil {
			return err
		}
	}
	if p, err := enroll.LoadProfile(m.dir); err == nil && p.Self == s.Self.ID && !s.Roster.Newer(p.Roster) {
		return nil
	}
	return enroll.Profile{Cluster: s.Cluster, Roster: s.Roster, Self: s.Self.ID}.Save(m.dir)
}

func (m *Member) certificateFits(s *savedState) bool {
	f := m.serverFiles()
	pair, err := tls.LoadX509KeyPair(f.Cert, f.Key)
	if err != nil {
		return false
	}
	who, err := enroll.IdentityOf(pair.Leaf)
	left := time.Until(who.Renew) // more than a lifetime if the clock was wrong then
	return err == nil && who.Role == enroll.RoleServer && who.ID == s.Self.ID && who.Era == s.Roster.Era &&
		left > 0 && left < m.cfg.CertLifetime && pair.Leaf.VerifyHostname(s.Self.Addr.Host()) == nil
}

// profileFor returns the contents of a client's profile, with a new certificate if the request has a key.
func (m *Member) profileFor(who enroll.Identity, q enroll.ClientRequest) (a enroll.ClientResponse, _ error) {
	s := m.state()
	servers, clients, err := s.issuers()
	if err != nil {
		return a, err
	}
	a = enroll.ClientResponse{Cluster: s.Cluster, Roster: s.Roster,
		Authorities: string(servers.PEM()) + string(clients.PEM())}
	if len(q.Key) == 0 || s.Roster.Admits(who) != nil {
		return a, nil
	}
	if who.Role == enroll.RoleServer { // for the devices on its machine, which may outlast it
		who = enroll.Identity{Role: enroll.RoleAttach, ID: who.ID}
	}
	key, err := x509.ParsePKIXPublicKey(q.Key)
	if err != nil {
		return a, block.Wrap(block.Invalid, err, "the client's key")
	}
	text, err := m.issue(s, who, key)
	a.Certificate = string(text)
	return a, err
}
