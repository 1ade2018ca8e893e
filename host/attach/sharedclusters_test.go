package attach

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"testing"
	"time"

	"firn.io/firn/host/locate"
	"firn.io/firn/internal/accept/accepttest"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/enroll"
)

// writeProfile writes a client's profile of a cluster whose only server is down.
func writeProfile(t *testing.T, dir string, cluster byte) {
	t.Helper()
	authority, errAuthority := certs.NewAuthority("test")
	issuer, errIssuer := certs.ParseIssuer(authority)
	key, keyText, errKey := certs.NewKey()
	port, errPort := accepttest.FreePort()
	if err := errors.Join(errAuthority, errIssuer, errKey, errPort); err != nil {
		t.Fatal(err)
	}
	text, err := issuer.Issue(certs.Subject{Name: "node", Key: key.Public(), Expires: time.Now().AddDate(1, 0, 0),
		URI: enroll.Identity{Role: enroll.RoleAttach}.URI()})
	files, p := enroll.ProfileFiles(dir), enroll.Profile{Cluster: block.ClusterID{cluster}}
	p.Roster.Servers = []enroll.Server{{Number: 1, ID: "s", Addr: enroll.Address(fmt.Sprint("127.0.0.1:", port))}}
	if err := errors.Join(err, os.WriteFile(files.Cert, append(text, keyText...), 0o600),
		os.WriteFile(files.CA, issuer.PEM(), 0o600), p.Save(dir)); err != nil {
		t.Fatal(err)
	}
}

func TestDevicesShareTheirCluster(t *testing.T) {
	profile, log := t.TempDir(), slog.New(slog.DiscardHandler)
	shared := &sharedClusters{log: log}
	find := func() (*deviceAttachment, func()) {
		a := &deviceAttachment{log: log, clusters: shared, files: attachFiles{t.TempDir(), "v"},
			options: Options{Search: locate.Search{Profile: profile}}}
		stop, err := a.findCluster(t.Context())
		if err != nil || a.state.Profile != profile {
			t.Fatalf("%q, %v", a.state.Profile, err)
		}
		return a, stop
	}
	writeProfile(t, profile, 1)
	a, stopA := find()
	b, stopB := find()
	if stopA(); a.cfg.Directory != b.cfg.Directory || len(shared.all) != 1 {
		t.Error("the second device does not go on with the cluster of the first")
	}
	writeProfile(t, profile, 2)
	c, stopC := find()
	if c.cfg.Directory == b.cfg.Directory {
		t.Error("after the node has joined another cluster, a new device gets the old one")
	}
	stopB()
	if stopC(); len(shared.all) != 0 {
		t.Errorf("%d clusters are followed without a device", len(shared.all))
	}
}
