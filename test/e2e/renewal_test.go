//go:build system || long

package e2e

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"os"
	"strings"
	"testing"
	"time"

	"firn.io/firn/nbd/client"
	"firn.io/firn/test/process"
	"firn.io/firn/test/stamp"
)

// keepRenewing renews the certificates in two folders, as a service for short-lived certificates
// does, until the test ends.
func (a *authority) keepRenewing(server, client string) {
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		tick := time.NewTicker(a.life / 10)
		defer tick.Stop()
		for {
			select {
			case <-tick.C:
				err := a.renew(server, "server", "firn")
				if err == nil {
					err = a.renew(client, "client", "firn")
				}
				if err != nil {
					a.t.Errorf("renew: %v", err)
				}
			case <-ctx.Done():
				return
			}
		}
	}()
	a.t.Cleanup(func() {
		cancel()
		<-ended
	})
}

// TestCertificatesOfAMinute runs a cluster in which every certificate, those of etcd and of NBD
// included, is valid for one minute. Clients read and write until the first certificates have
// expired, and beyond. Meanwhile each node restarts, so that new connections are made all the time.
// No request may fail.
func TestCertificatesOfAMinute(t *testing.T) {
	dir := t.TempDir()
	a := newAuthority(t)
	a.life = time.Minute
	server, own := a.dir("server", "firn"), a.dir("client", "firn")
	old := t.TempDir()
	if err := os.CopyFS(old, os.DirFS(server)); err != nil {
		t.Fatal(err)
	}
	expiry := time.Now().Add(a.life)
	a.keepRenewing(server, own)

	etcd, flags := securedEtcd(t, dir+"/etcd", server, own)
	flags = append(flags, tlsFlags(server)...)
	var nodes [3]*process.Role
	for i := range nodes {
		nodes[i] = process.Node(t, etcd, i+1, append([]string{"--disk", dir + "/node" + string(rune('1'+i)) + "=10G"},
			flags...)...)
	}
	gateway := process.Gateway(t, etcd, dir, "gw", append([]string{"--nbd-tls-cert", server + "/server-cert.pem",
		"--nbd-tls-key", server + "/server-key.pem"}, flags...)...)
	gateway.Command(append([]string{"volume", "create", "v", "64M", "--replicas", "3"}, tlsFlags(server)...)...)

	trusted := x509.NewCertPool()
	trusted.AddCert(a.cert)
	encrypted := client.Options{Export: "v", TLS: &tls.Config{RootCAs: trusted, ServerName: "127.0.0.1"}}
	load := stamp.NewLoad(stamp.Options{Seed: 19, Sectors: 64 << 20 / stamp.SectorBytes, Workers: 8, MaxSectors: 64,
		ReadPercent: 50, ErrorsEnd: true})
	dev := dialDevice(t, gateway.NBD, encrypted, 2)
	goOn, stop := background(t, load, dev)
	restarts := 0
	for ; restarts < len(nodes) || time.Now().Before(expiry); restarts++ {
		i := restarts % len(nodes)
		nodes[i].Kill()
		goOn(100)
		nodes[i] = nodes[i].Again()
		process.Until(t, "the node to catch up",
			func() bool { return httpStatus("http://"+nodes[i].HTTP+"/readyz") == 200 })
		dialDevice(t, gateway.NBD, encrypted, 1).abort()
	}
	process.Until(t, "the first certificate to be refused because it has expired", func() bool {
		r := process.Try(t, process.Firn, append([]string{"volume", "ls", "--api", gateway.API, "--timeout", "5s"},
			tlsFlags(old)...)...)
		return r.Exit == 6 && strings.Contains(r.Stderr, "expired certificate")
	})
	if err := stop(); err != nil {
		t.Fatalf("the load: %v", err)
	}
	verify(t, load, dev)
	process.Measured(t, "certificates that live for a minute: %d restarts of nodes, longest operation %.2f s", restarts,
		load.LongestStall().Seconds())
}
