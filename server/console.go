package server

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"net"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"

	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/server/member"
	"firn.io/firn/web/console"
	"firn.io/firn/web/signin"
)

// ConsoleConfig says how browsers reach the console and the REST API, which are on the HTTP listener.
type ConsoleConfig struct {
	// Cert and Key are PEM files for HTTPS. Without them, the cluster's certificate is used, if there is one.
	Cert, Key string
	// URL is where browsers reach the listener, if that cannot be found out.
	URL string
}

// origin returns URL as browsers write it in the header Origin.
func (c ConsoleConfig) origin() (string, error) {
	if c.URL == "" {
		return "", nil
	}
	text := strings.ToLower(strings.TrimSuffix(c.URL, "/"))
	u, err := url.Parse(text)
	if err != nil || u.Hostname() == "" || text != "http://"+u.Host && text != "https://"+u.Host {
		return "", block.Errorf(block.Invalid,
			"--advertise-http %q: give a URL without a path, such as https://firn.example.com:7480", c.URL)
	}
	return strings.TrimSuffix(text, map[string]string{"http": ":80", "https": ":443"}[u.Scheme]), nil
}

// consoleDoor is the way in to the console and the REST API.
type consoleDoor struct {
	signin.Door
	// own is the certificate of --http-cert, and cluster that of --tls-cert. Both may be nil.
	own, cluster *certs.Certificates
	// member is set for `firn up`, which gets a certificate when it invites or joins.
	member atomic.Pointer[member.Member]
}

func (c ConsoleConfig) open(cluster *certs.Certificates, insecure bool) (_ *consoleDoor, err error) {
	d := &consoleDoor{cluster: cluster}
	d.Console, d.Insecure = console.Handler(), insecure
	d.HasTLS = func() bool { return d.certificate() != nil }
	if d.Origin, err = c.origin(); err != nil {
		return nil, err
	}
	if (c.Cert == "") != (c.Key == "") {
		return nil, block.Errorf(block.Invalid, "--http-cert and --http-key must be given together")
	}
	if c.Cert != "" {
		d.own, err = certs.Files{Cert: c.Cert, Key: c.Key}.Open("HTTPS", tls.VersionTLS12)
	}
	return d, err
}

func (d *consoleDoor) addTo(cfg daemon.HTTPConfig) daemon.HTTPConfig {
	cfg.Console, cfg.Certificate = d, d.certificate
	if _, host, found := strings.Cut(d.Origin, "://"); found {
		cfg.Hosts = append(slices.Clone(cfg.Hosts), host)
	}
	return cfg
}

// certificate returns what HTTPS shows, or nil.
func (d *consoleDoor) certificate() *tls.Certificate {
	files := cmp.Or(d.own, d.cluster)
	if m := d.member.Load(); files == nil && m != nil {
		if ports := m.Ports(); ports != nil {
			files = ports.Anyone
		}
	}
	return files.Own()
}

// httpURL returns control.Config.HTTPURL.
func (f *gatewayListeners) httpURL() func() string {
	if f.http == nil {
		return nil
	}
	return func() string { return f.console.url(f.http.Addr(), f.apiAddr) }
}

// url returns where a browser can sign in, given the listener's address and the one at which others reach the API.
func (d *consoleDoor) url(listener net.Addr, api string) string {
	local, certificate := address.Reached(listener), d.certificate()
	host, port, _ := net.SplitHostPort(local)
	if address.Everywhere(listener) {
		host, _, _ = net.SplitHostPort(api)
	}
	switch loopback := address.IsLoopback(listener.String()); {
	case d.Origin != "":
		return d.Origin
	case loopback && d.own != nil && certificate.Leaf.VerifyHostname(host) == nil:
		return "https://" + local
	case !loopback && certificate != nil:
		return "https://" + net.JoinHostPort(nameIn(certificate.Leaf, host), port)
	case d.Insecure:
		return "http://" + net.JoinHostPort(host, port)
	}
	return "http://" + local
}

// nameIn returns a name for other machines that the certificate is valid for. It prefers host, and falls back on it.
func nameIn(leaf *x509.Certificate, host string) string {
	names := append([]string{host}, leaf.DNSNames...)
	for _, ip := range leaf.IPAddresses {
		names = append(names, ip.String())
	}
	for _, name := range names {
		if !strings.Contains(name, "*") && !address.IsLoopback(net.JoinHostPort(name, "0")) &&
			leaf.VerifyHostname(name) == nil {
			return name
		}
	}
	return host
}
