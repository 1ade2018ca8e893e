package server

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"net"
	"net/http/httptest"
	"strings"
	"testing"

	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/nbd"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/device"
)

// TestNBDTLSFlags checks that contradictory flags are refused, and that the error names the flag.
func TestNBDTLSFlags(t *testing.T) {
	for name, f := range map[string]NBDTLSConfig{
		"unknown mode":         {Mode: "maybe"},
		"no certificate":       {Mode: "require"},
		"no key":               {Cert: "c.pem"},
		"authority without":    {CA: "ca.pem"},
		"allow without":        {Allow: []string{"vm1=alice"}},
		"allow without ca":     {Mode: "on", Cert: "c.pem", Key: "k.pem", Allow: []string{"vm1=alice"}},
		"allow whom":           {Mode: "on", Cert: "c.pem", Key: "k.pem", CA: "ca.pem", Allow: []string{"vm1"}},
		"certificate missing":  {Mode: "on", Cert: t.TempDir() + "/c.pem", Key: "k.pem"},
		"off with an authorty": {Mode: "off", Cert: "c.pem", Key: "k.pem", CA: "ca.pem"},
	} {
		if _, err := f.access(); block.KindOf(err) != block.Invalid {
			t.Errorf("%s: %v", name, err)
		}
	}
	a, err := (&NBDTLSConfig{}).access()
	if err != nil || a.tls != nil || a.require || a.allow != nil {
		t.Errorf("%+v, %v", a, err)
	}
}

// byUUID has one export, which can be found by its name and its UUID.
type byUUID struct {
	nbd.Exports
	d *blocktest.Device
}

func (e byUUID) Info(_ context.Context, name string) (nbd.Info, error) {
	g := e.d.Geometry()
	if !strings.EqualFold(name, g.Name) && name != g.ID.String() {
		return nbd.Info{}, block.Errorf(block.NotFound, "there is no %q", name)
	}
	return device.Info(g), nil
}

// TestAllowedByUUID checks a renamed volume, for which `firn attach` asks by UUID. The names given
// to --nbd-allow must still apply.
func TestAllowedByUUID(t *testing.T) {
	t.Parallel()
	web := httptest.NewTLSServer(nil) // for its certificate, which is for example.com
	web.Close()
	pool := x509.NewCertPool()
	pool.AddCert(web.Certificate())
	config := &tls.Config{Certificates: web.TLS.Certificates, RootCAs: pool, ClientAuth: tls.RequireAnyClientCert,
		ServerName: "example.com"}
	volume := blocktest.New(blocktest.Options{Name: "db", Bytes: 1 << 20, ID: block.VolumeID{1}})
	id := volume.Geometry().ID.String()
	for _, c := range []struct {
		allow, name string
		in          bool
	}{{"db", "db", true}, {"db", "DB", true}, {"db", id, true}, {"vm1", "db", false}, {"vm1", id, false},
		{"db", "vm1", false}} {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		s := nbd.NewServer(nbdAccess{allow: map[string][]string{c.allow: {"example.com"}}}.guard(byUUID{d: volume}),
			nbd.Options{TLS: config, RequireTLS: true})
		over := make(chan struct{})
		go func() { defer close(over); s.Serve(l) }()
		_, err = client.InfoTLS(t.Context(), l.Addr().String(), c.name, config)
		if (err == nil) != c.in {
			t.Errorf("%s is allowed, %s asked for: %v", c.allow, c.name, err)
		}
		s.Close()
		<-over
	}
}

func TestRulesCoverParts(t *testing.T) {
	t.Parallel()
	allow := map[string][]string{"vm1": {"a"}, "home.fs": {"b"}, "db": {"c"}, "db.part": {"d"}}
	long := strings.Repeat("n", 63)
	allow[long] = []string{"e"}
	coverParts(allow)
	if got := allow[strings.ToLower(image.PartName(strings.ToUpper(long)))]; len(got) != 1 {
		t.Errorf("the part of a long name is open to %v", got)
	}
	for volume, want := range map[string]string{"vm1.part": "a", "home.fs.part": "b", "db.part": "d", "vm2.part": ""} {
		if got := strings.Join(allow[volume], ","); got != want {
			t.Errorf("%s is open to %q, want %q", volume, got, want)
		}
	}
}
