//go:build e2e || system || long

package e2e

import (
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// securedEtcd starts an etcd that requires client certificates. server and client are folders of one
// authority. It returns the URL and the flags that name the client's certificate.
func securedEtcd(t testing.TB, dir, server, client string) (url string, flags []string) {
	clients := process.Addr(t)
	url = "https://" + clients
	p := process.Launch(t, "etcd", append(process.EtcdArgs(dir, clients, process.Addr(t)), "--listen-client-urls", url,
		"--advertise-client-urls", url, "--cert-file", server+"/server-cert.pem",
		"--key-file", server+"/server-key.pem", "--client-cert-auth", "--trusted-ca-file", server+"/ca-cert.pem")...)
	p.Await(p.Stderr, "serving client")
	return url, []string{"--etcd-cacert", client + "/ca-cert.pem", "--etcd-cert", client + "/client-cert.pem",
		"--etcd-key", client + "/client-key.pem"}
}

// tlsFlags returns the flags for the certificates in a server's folder.
func tlsFlags(of string) []string {
	return []string{"--tls-cert", of + "/server-cert.pem", "--tls-key", of + "/server-key.pem",
		"--tls-ca", of + "/ca-cert.pem"}
}

func TestMutualTLS(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	files := newAuthority(t).dir("server", "firn")
	ours, strangers := tlsFlags(files), tlsFlags(newAuthority(t).dir("server", "firn"))
	a := newAuthority(t)
	etcd, etcdFlags := securedEtcd(t, dir+"/etcd", a.dir("server", "etcd"), a.dir("client", "firn"))
	roles := append(etcdFlags, ours...)
	node := process.Node(t, etcd, 1, append([]string{"--disk", dir + "/node=10G"}, roles...)...)
	s := process.Gateway(t, etcd, dir, "gw", roles...)
	s.Command(append([]string{"volume", "create", "v", "64M"}, ours...)...)
	libnbd(t, s.URI("v"), "h.pwrite(b'x'*4096, 0)\nassert bytes(h.pread(4096, 0)) == b'x'*4096")

	r := process.Try(t, process.Firn, append([]string{"node", "--id", "2", "--disk", dir + "/other", "--etcd", etcd,
		"--listen", process.Addr(t), "--http", "", "--advertise", "127.0.0.2:7410"}, roles...)...)
	if r.Exit != 2 || !strings.Contains(r.Stderr, "subjectAltName=IP:127.0.0.2") {
		t.Errorf("a node that nobody will believe: exit %d, %s", r.Exit, r.Stderr)
	}
	for name, flags := range map[string][]string{"no certificate": nil, "another authority's": strangers} {
		r := process.Try(t, process.Firn, append([]string{"volume", "ls", "--api", s.API, "--timeout", "5s"},
			flags...)...)
		if r.Exit != 6 || !strings.Contains(r.Stderr, s.API) {
			t.Errorf("%s: exit %d, %s", name, r.Exit, r.Stderr)
		}
	}

	// Replace the files with certificates of another authority. Running processes must load them,
	// for incoming and outgoing connections.
	if err := newAuthority(t).renew(files, "server", "firn"); err != nil {
		t.Fatal(err)
	}
	node.Kill()
	node.Again()
	libnbd(t, s.URI("v"), "assert bytes(h.pread(4096, 0)) == b'x'*4096")
	// The gateway leaves out a peer that takes more than a second, until it looks again.
	for _, want := range []string{files + "/server-cert.pem expires on ", "the certificate of node 1 at ",
		"the certificate of etcd at "} {
		process.Until(t, "health to say: "+want, func() bool {
			health := process.Try(t, process.Firn, append([]string{"health", "--api", s.API}, ours...)...)
			return strings.Contains(health.Stdout+health.Stderr, want)
		})
	}
}
