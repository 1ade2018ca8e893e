package e2e

import (
	"encoding/json"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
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
	process.Until(t, "the first snapshot to go", func() bool { return showPolicy(t, s, "db").Snapshots == 1 })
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

// TestPolicyOutlivesItsGateway stops and then kills the gateway in the middle of a backup.
func TestPolicyOutlivesItsGateway(t *testing.T) {
	process.LeftToLong(t, "control/policy")
	t.Parallel()
	b := startBackedUp(t)
	b.Command("store", "add", "far", b.url)
	over := make(chan struct{})
	defer close(over)
	hold := func() (await func()) {
		var reached atomic.Bool
		b.on("PUT", "/table-", func(http.ResponseWriter, *http.Request, http.Handler) {
			reached.Store(true)
			<-over
		})
		return func() {
			process.Until(t, "a table", reached.Load)
		}
	}
	await := hold()
	b.Command("volume", "set", "vm1", "backup=far")
	await()
	if err := b.Stop(); err != nil {
		t.Fatal(err)
	}
	await = hold()
	b.Role = b.Again()
	await()
	if v := showPolicy(t, b.Role, "vm1"); v.Backups[0].State != "ok" {
		t.Errorf("a stop of the gateway counts as a failure: %+v", v)
	}
	b.Kill()
	b.meddle.Store(nil)
	b.Role = b.Again()
	awaitUpkeep(t, b.Role, "vm1")
	b.restores(b.file)
	process.Until(t, "the killed backup's snapshot to go",
		func() bool { return showPolicy(t, b.Role, "vm1").Snapshots == 1 })

	b.change(1)
	await = hold()
	b.Command("volume", "backup", "vm1", "--no-wait")
	await()
	onceIdle(t, b.Role, "volume", "rm", "vm1", "--yes")
	process.Until(t, "the backup to end with its volume", func() bool { return len(runningJobs(t, b.Role)) == 0 })
}

// TestPolicyAtTwoGateways has a group whose volumes are at two gateways, an encrypted store, and rot in it.
func TestPolicyAtTwoGateways(t *testing.T) {
	process.LeftToLong(t, "control/policy")
	t.Parallel()
	_, etcd := process.Etcd(t, t.TempDir())
	process.Node(t, etcd, 1, "--disk", t.TempDir()+"=1G")
	first, second := process.Gateway(t, etcd, t.TempDir(), "gw1"), process.Gateway(t, etcd, t.TempDir(), "gw2")
	dir, key := t.TempDir(), filepath.Join(t.TempDir(), "key")
	process.Run(t, process.Firn, "store-key", "new", key)
	first.Command("store", "add", "near", "file://"+dir, "--store-key", key)
	for name, g := range map[string]*process.Role{"db": first, "log": second} {
		g.Command("volume", "create", name, "8M", "--replicas", "1")
		qemuIO(t, g.URI(name), "write -P 1 0 1M")
		process.Launch(t, "qemu-io", "-f", "raw", "-c", "sleep 3600000", g.URI(name))
	}
	first.Command("backup", "db", "file://"+dir, "--store-key", key)
	object := strings.TrimSpace(process.Run(t, "find", dir, "-path", "*/0/0-*"))
	process.Run(t, "dd", "if=/dev/zero", "of="+object, "bs=16", "seek=4", "count=1", "conv=notrunc")

	second.Command("volume", "set", "db", "log", "backup=near", "group=shop")
	awaitUpkeep(t, second, "db", "log")
	if v := showPolicy(t, second, "db"); v.Policy.Damage == "" || len(v.Backups) != 1 {
		t.Errorf("after rot, db has %+v", v)
	}
	second.Command("volume", "rename", "db", "main")
	first.Kill()
	process.Until(t, "a backup without the first gateway", func() bool {
		return process.Try(t, process.Firn, "volume", "backup", "log", "--api", second.API).Exit == 0
	})
	withoutCluster(t, "restore", "file://"+dir, "main", "--store-key", key, "--to", key+".raw")
	qemuIO(t, key+".raw", "read -P 1 0 1M")
}
