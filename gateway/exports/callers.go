package exports

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"slices"
	"strings"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway/access"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/inproc"
	"firn.io/firn/internal/peercred"
	"firn.io/firn/nbd"
	"firn.io/firn/nbd/wire"
)

// Rules are those of --nbd-allow. They map names of volumes in lower case, or "*", to names in certificates.
type Rules map[string][]string

// volumesOf returns the volumes that the rules open to a certificate.
func (r Rules) volumesOf(c *x509.Certificate) (volumes []string) {
	names := slices.Concat([]string{c.Subject.CommonName}, c.DNSNames, c.EmailAddresses)
	for _, u := range c.URIs {
		names = append(names, u.String())
	}
	for volume, allowed := range r {
		if slices.ContainsFunc(allowed, func(name string) bool { return slices.Contains(names, name) }) {
			volumes = append(volumes, volume)
		}
	}
	return volumes
}

// OrToken returns a configuration like that of certs.Certificates.Listening, which asks for no certificate if the
// client announces a token. Only the exports of this package may be served with it. listening may be nil.
func OrToken(listening *tls.Config) *tls.Config {
	if listening == nil {
		return nil
	}
	out := listening.Clone()
	out.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		config, err := listening.GetConfigForClient(hello)
		if err == nil && slices.Contains(hello.SupportedProtos, wire.TokenProtocol) {
			config = config.Clone()
			config.ClientAuth, config.NextProtos = tls.NoClientCert, []string{wire.TokenProtocol}
			config.VerifyConnection, config.SessionTicketsDisabled = nil, true
		}
		return config, err
	}
	return out
}

// caller returns who a client is: the holder of its token, or else of its certificate, or else its local user.
func (e volumeExports) caller(c nbd.Client) (access.Caller, error) {
	guard, out := e.gate.Guard(), access.Caller{Protocol: Protocol}
	switch {
	case inproc.Is(c.Socket()):
		out.Principal = authz.Self()
	case c.Token != "" && c.TLS == nil && !peercred.Local(c.Socket()):
		out.From = c.Addr.String()
		return out, nbd.ErrTLSRequired
	case c.Token != "" || c.TLS != nil && c.TLS.NegotiatedProtocol == wire.TokenProtocol:
		// Unlike a token, a session may need no grant, so it would get past --nbd-allow and --nbd-tls-ca.
		if out.Principal = guard.Policy().OfToken(c.Token, c.Addr.String()); out.Principal.Session != "" {
			return out, block.Errorf(block.Denied, "a session of the console opens no volume: use `firn token create`")
		}
	case c.TLS != nil && len(c.TLS.VerifiedChains) > 0:
		if out.Principal = guard.OfTLS(c.TLS, c.Addr.String()); e.rules != nil {
			out.Builtin, out.Carried, out.Strict = "", "", true
			out.Uses = e.rules.volumesOf(c.TLS.PeerCertificates[0])
		}
	default:
		if out.Principal = e.gate.LocalUser(c.Socket()); e.rules != nil {
			return out, nbd.ErrTLSRequired
		}
	}
	return out, nil
}

// permitted is an export that a client may open.
type permitted struct {
	access.Permit
	// name is the one that the client has asked for, unless that was empty.
	name     string
	geometry block.Geometry
	// client has another session if it is a reader, so that it cannot pass for a writer.
	client nbd.Client
	// moving means that the next connection may get a newer backup of a standby.
	moving bool
}

// restrict makes an export read-only for a reader, and keeps a client from mixing two backups of a standby.
func (p permitted) restrict(info nbd.Info) nbd.Info {
	info.MultiConn = info.MultiConn && !p.moving
	if p.Reader && !info.ReadOnly {
		info.ReadOnly, info.Restricted = true, true
	}
	return info
}

// find returns the export of that name, if the client in ctx may open it.
func (e volumeExports) find(ctx context.Context, name string) (p permitted, err error) {
	p.client, _ = nbd.ClientOf(ctx)
	who, err := e.caller(p.client)
	if err != nil {
		e.gate.Refused(who, err)
		return p, err
	}
	if p.name, err = e.resolve(ctx, name); err != nil {
		return p, err
	}
	least := authz.Read
	if p.client.Host.Exclusive {
		least = authz.Write
	}
	who.Detail = "export " + p.name
	p.geometry, p.Permit, err = e.gate.Find(ctx, who, least, p.name)
	// A standby reads as the backup that it has applied. A device must ask for that snapshot, since it reconnects.
	if errors.Is(err, meta.ErrStandby) && least == authz.Read && p.client.Session == (nbd.Session{}) {
		p.name += "@" + meta.StandbySnapshot
		p.geometry, p.Permit, err = e.gate.Find(ctx, who, least, p.name)
	}
	if isAlias(p.name) && !isAlias(p.geometry.Name) {
		p.name, p.moving = p.geometry.Name, p.client.Session == (nbd.Session{})
	}
	if p.Reader && p.client.Session != (nbd.Session{}) {
		p.client.Session.ID = within("reader "+who.String(), p.client.Session.ID)
	}
	return p, err
}

func isAlias(name string) bool {
	return strings.HasSuffix(strings.ToLower(name), "@"+meta.StandbySnapshot)
}

// SessionID implements nbd.SessionExports. The id of a session is no secret, so it counts only within one volume.
func (e volumeExports) SessionID(ctx context.Context, name string) ([16]byte, error) {
	p, err := e.find(ctx, name)
	return p.sessionID(), err
}

func (p permitted) sessionID() [16]byte { return within(p.ID.String(), p.client.Session.ID) }

// within returns an id that no session outside the scope can have.
func within(scope string, session [16]byte) [16]byte {
	sum := sha256.Sum256(append(session[:], scope...))
	return [16]byte(sum[:])
}
