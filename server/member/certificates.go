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

// admitListed asks the roster (M2).
func (m *Member) admitListed(c tls.ConnectionState) error { return m.state().Roster.AdmitsPeer(c) }

// openCertificates brings the files up to date, and opens them. Each handshake calls admit.
func (m *Member) openCertificates(f certs.Files, admit func(tls.ConnectionState) error) (*certs.Certificates, error) {
	stale := m.writeProfile() // the old files may do
	c, err := f.OpenVerifying("the cluster", tls.VersionTLS13, admit)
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
func (m *Member) issue(s *savedState, who enroll.Identity, key crypto.PublicKey, now time.Time) ([]byte, error) {
	servers, clients, err := s.issuers()
	if err != nil {
		return nil, err
	}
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
	text, err := m.issue(s, who, key.Public(), notBeforeIssue(m.ownCertificate()))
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

// ownCertificate returns nil if the file cannot be used.
func (m *Member) ownCertificate() *x509.Certificate {
	f := m.serverFiles()
	pair, _ := tls.LoadX509KeyPair(f.Cert, f.Key)
	return pair.Leaf
}

// notBeforeIssue returns the time, or when c was issued if that is later. A clock that has gone back would otherwise
// replace c by one that has expired for everybody else (M8).
func notBeforeIssue(c *x509.Certificate) time.Time {
	now := time.Now()
	if c == nil {
		return now
	}
	who, err := enroll.IdentityOf(c)
	if issued := who.Renew.Add(-c.NotAfter.Sub(who.Renew) / 2); err == nil && issued.After(now) {
		return issued
	}
	return now
}

func (m *Member) certificateFits(s *savedState) bool {
	c := m.ownCertificate()
	if c == nil {
		return false
	}
	who, err := enroll.IdentityOf(c)
	left := who.Renew.Sub(notBeforeIssue(c)) // more than a lifetime if --cert-lifetime was lowered
	return err == nil && who.Role == enroll.RoleServer && who.ID == s.Self.ID && who.Era == s.Roster.Era &&
		left > 0 && left < m.cfg.CertLifetime && c.VerifyHostname(s.Self.Addr.Host()) == nil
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
	now := time.Now()
	if now.Add(m.cfg.CertLifetime / 3).Before(who.Renew) { // for clients of release 0.4.0, which take any certificate
		return a, enroll.WrongClock(s.Self.Addr)
	}
	text, err := m.issue(s, who, key, now)
	a.Certificate = string(text)
	return a, err
}
