//go:build e2e || system || long

package e2e

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// policyView is what `volume show` says of a volume's backups.
type policyView struct {
	Snapshots int                                              `json:"snapshot_count"`
	Policy    struct{ Store, Pruned, Verified, Damage string } `json:"backup_policy"`
	Backups   []struct{ State, Taken string }
}

func showPolicy(t *testing.T, s *process.Role, volume string) (v policyView) {
	t.Helper()
	if err := json.Unmarshal([]byte(s.Command("volume", "show", volume, "--json")), &v); err != nil {
		t.Fatal(err)
	}
	return v
}

func awaitUpkeep(t *testing.T, s *process.Role, volumes ...string) {
	t.Helper()
	for _, volume := range volumes {
		process.Until(t, "a backup and a check of "+volume,
			func() bool { return showPolicy(t, s, volume).Policy.Verified != "" })
	}
}

// TestPolicy backs up a group at a gateway whose NBD admits only a certificate that nobody has.
func TestPolicy(t *testing.T) {
	t.Parallel()
	s, dir := process.Up(t, t.TempDir(), "--volume", "log=8M"), filepath.Join(t.TempDir(), "store")
	file := filepath.Join(t.TempDir(), "db")
	image(t, file, 6<<20, 1)
	s.Command("volume", "import", file, "db")
	if err := s.Stop(); err != nil {
		t.Fatal(err)
	}
	certs := newAuthority(t).dir("server", "gateway")
	s = s.As(process.Firn, "--nbd-tls-cert", certs+"/server-cert.pem", "--nbd-tls-key", certs+"/server-key.pem",
		"--nbd-tls-ca", certs+"/ca-cert.pem", "--nbd-allow", "db=nobody")
	if err := os.Mkdir(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	s.Command("store", "add", "near", "file://"+dir)
	wantRefusal(t, s, 2, "backup=STORE", "volume", "backup", "db")
	wantRefusal(t, s, 3, "no store", "volume", "set", "db", "backup=far")
	wantRefusal(t, s, 2, "", "volume", "set", "db", "backup=near", "replicas=2")
	if v := showPolicy(t, s, "db"); v.Policy.Store != "" {
		t.Errorf("a refused command has set %+v", v)
	}

	s.Command("volume", "set", "db", "log", "backup=near", "every=1h", "keep=24h,7d", "group=shop")
	awaitUpkeep(t, s, "db", "log")
	s.Command("volume", "backup", "log")
	db, log := showPolicy(t, s, "db"), showPolicy(t, s, "log")
	if len(db.Backups) != 1 || db.Backups[0] != log.Backups[0] || db.Backups[0].State != "ok" ||
		db.Policy.Pruned == "" {
		t.Errorf("the group has %+v and %+v", db, log)
	}
	s.Settled()
	if v := showPolicy(t, s, "db"); v.Snapshots != 1 {
		t.Errorf("the first snapshot should be gone: %+v", v)
	}
	withoutCluster(t, "restore", "file://"+dir, "db", "--to", file+".back")
	process.Run(t, "cmp", file, file+".back")
	wantRefusal(t, s, 5, "the backups of db", "store", "rm", "near")

	process.Run(t, "mv", dir, dir+".away")
	warns := func() bool {
		return strings.Contains(process.Try(t, process.Firn, "health", "--api", s.API).Stdout, "backup of volume db")
	}
	if r := process.Try(t, process.Firn, "volume", "backup", "db", "--api", s.API); r.Exit == 0 || !warns() {
		t.Errorf("a backup to a store that is gone ends with %+v, or health is silent", r)
	}
	if s.Command("volume", "set", "db", "log", "backup=none"); warns() {
		t.Error("the warning outlasts its policy")
	}

	s.Command("volume", "default", "backup=near")
	s.Command("volume", "create", "new", "8M")
	if showPolicy(t, s, "new").Policy.Store != "near" || showPolicy(t, s, "db").Policy.Store != "" {
		t.Error("the default does not cover exactly the new volume")
	}
}
