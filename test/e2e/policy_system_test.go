//go:build system || long

package e2e

import (
	"net/http"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"firn.io/firn/test/process"
)

// TestPolicyOutlivesItsGateway stops and then kills the gateway in the middle of a backup.
func TestPolicyOutlivesItsGateway(t *testing.T) {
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
