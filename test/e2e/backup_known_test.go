//go:build e2e || system || long

package e2e

import (
	"crypto/sha256"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/test/process"
)

// ends runs a command that must end with that status, and have said that. It returns all of its output.
func (b *backedUp) ends(exit int, says string, args ...string) string {
	b.t.Helper()
	r := process.Try(b.t, process.Firn, append(args, "--api", b.API)...)
	if r.Exit != exit || !strings.Contains(r.Stdout+r.Stderr, says) {
		b.t.Errorf("%v: exit %d, want %d and %q: %s%s", args, r.Exit, exit, says, r.Stdout, r.Stderr)
	}
	return r.Stdout + r.Stderr
}

// warned checks what health says about backups. That is nothing if says is empty.
func (b *backedUp) warned(says string) {
	b.t.Helper()
	if out := awaitOutput(b.t, b.Role, "health", 0, says); says == "" && strings.Contains(out, "backup") {
		b.t.Errorf("health: %s", out)
	}
}

// TestLostBackups: backup, verify, restore and health notice a store that has lost a backup or is not mounted (O3).
func TestLostBackups(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	at := func(name string) string { return filepath.Join(dir, name) }
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	only := func(pattern string) string {
		t.Helper()
		found, err := filepath.Glob(at(pattern))
		if err != nil || len(found) == 0 {
			t.Fatalf("there is no %s: %v", pattern, err)
		}
		return found[len(found)-1]
	}
	must(os.Mkdir(at("store"), 0o700))
	must(os.Symlink(at("store"), at("link")))
	url, link := "file://"+at("store"), "file://"+at("link")
	b := &backedUp{t: t, Role: process.Up(t, t.TempDir())}
	b.ends(3, "nothing was backed up", "backup", "--all", url)
	b.ends(3, "no backup to check", "backup", "verify", url)
	b.Command("volume", "create", "vm1", "8M")
	b.ends(2, "put file:// before", "backup", "--all", "--every", "1d", at("store"))
	b.warned("put file:// before")
	for _, pattern := range []string{"1", "2"} {
		process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P "+pattern+" 0 64k", b.URI("vm1"))
		b.Command("backup", "vm1", url, "--every", "1d")
	}
	b.warned("")
	b.ends(3, "no backup of vm2", "backup", "verify", url, "vm2")

	must(os.Remove(only("store/*/manifests/*")))
	b.ends(0, "has lost the last backup of vm1", "restore", link, "vm1", "--to", at("older"))
	process.Run(t, "qemu-io", "-f", "raw", "-c", "read -P 1 0 64k", at("older"))
	b.warned("is missing in " + url)
	b.ends(11, "has lost the last backup of vm1", "backup", "verify", url)
	b.ends(0, "has lost the last backup of vm1", "backup", "vm1", link)
	b.warned("")

	objects, err := filepath.Glob(at("store/*/0/0-*"))
	must(err)
	for _, name := range objects { // rot that no listing and no footer shows
		p, err := os.ReadFile(name)
		must(err)
		p[20] ^= 1
		must(os.WriteFile(name, p, 0o600))
	}
	b.ends(11, "damaged", "backup", "verify", url)
	b.warned("is damaged in")
	b.ends(0, "is damaged, so all data are read", "backup", "vm1", url)
	b.Command("restore", url, "vm1", "--to", at("newer"))
	process.Run(t, "qemu-io", "-f", "raw", "-c", "read -P 2 0 64k", at("newer"))
	b.warned("")

	must(os.Rename(at("store"), at("disk")))
	must(os.Mkdir(at("store"), 0o700))
	b.Command("volume", "create", "db.part", "8M")
	b.ends(6, "2 of 2 volumes are not backed up", "backup", "--all", url)
	b.ends(6, "not mounted", "backup", "db.part", link)
	if left, err := os.ReadDir(at("store")); err != nil || len(left) > 0 {
		t.Errorf("the mount point has %v, %v", left, err)
	}
	b.warned("not mounted")
	b.ends(11, "has lost all backups of vm1", "backup", "verify", url)
	b.ends(3, "has lost all backups of vm1", "restore", url, "vm1", "--name", "back")
	b.ends(0, "backed up db.part", "backup", "--all", "--full", url)
	b.warned("")
	b.Settled()
	if out := b.Command("snapshot", "ls", "vm1"); strings.Count(out, " ready ") != 1 || !strings.Contains(out, url) {
		t.Errorf("after a new start:\n%s", out)
	}

	b.ends(6, "no such folder", "backup", "vm1", "file://"+at("never"))
	b.Command("backup", "vm1", url)
	b.warned("never")
	b.ends(0, "would remove vm1@backup-", "backup", "dismiss", "vm1", link, "--dry-run")
	b.ends(0, "never", "backup", "dismiss", "vm1")
	b.warned("")
	b.Command("backup", "rm", url, "db.part", "--all", "--yes")
	if out := b.ends(0, "good", "backup", "verify", url); strings.Contains(out, "db.part") {
		t.Errorf("after all backups of db.part were removed on purpose:\n%s", out)
	}
	b.Settled()
	if out := b.Command("snapshot", "ls"); strings.Contains(out, "db.part") {
		t.Errorf("the snapshot of db.part is left:\n%s", out)
	}
	b.ends(0, "removed vm1@backup-", "backup", "dismiss", "--all", link)
	b.Settled()
	if out := b.Command("snapshot", "ls"); strings.Contains(out, "@") {
		t.Errorf("after the store was dismissed:\n%s", out)
	}
}

// TestBackupsOutOfSight: a backup that was made while the disk was away is still the newest when the two are joined
// (O4). A restore names the cluster's last backup if an added manifest takes its place.
func TestBackupsOutOfSight(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	store, disk := filepath.Join(dir, "store"), filepath.Join(dir, "disk")
	b, url := &backedUp{t: t, Role: process.Up(t, t.TempDir())}, "file://"+store
	process.Run(t, "mkdir", store)
	b.Command("volume", "create", "vm1", "8M")
	b.Command("backup", "vm1", url)
	b.Command("backup", "vm1", url)
	process.Run(t, "mv", store, disk)
	process.Run(t, "mkdir", store)
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 3 0 64k", b.URI("vm1"))
	b.Command("backup", "vm1", url, "--full")
	last, err := filepath.Glob(filepath.Join(store, "*/manifests/*"))
	if err != nil || len(last) != 1 {
		t.Fatalf("the manifests are %v: %v", last, err)
	}
	process.Run(t, "cp", "-a", disk+"/.", store)
	if out := b.ends(0, "", "restore", url, "vm1", "--to", filepath.Join(dir, "real")); strings.Contains(out, "firn:") {
		t.Errorf("restore warns: %s", out)
	}
	process.Run(t, "qemu-io", "-f", "raw", "-c", "read -P 3 0 64k", filepath.Join(dir, "real"))

	p, err := os.ReadFile(last[0])
	if err != nil {
		t.Fatal(err)
	}
	id, other := last[0][len(last[0])-36:], block.FormatUUID(block.NewUUID())
	text, _, _ := strings.Cut(string(p), `"sequence"`)
	text = strings.Replace(text, id, other, 1) + `"sequence":99}`
	added := fmt.Appendf(nil, "%s\n%x\n", text, sha256.Sum256([]byte(text)))
	if err := os.WriteFile(strings.Replace(last[0], id, other, 1), added, 0o600); err != nil {
		t.Fatal(err)
	}
	b.ends(0, "write "+id[:8], "restore", url, "vm1", "--to", filepath.Join(dir, "added"))
}

// TestSnapshotsOfBackupsEnd: they go with their stores, and make room at the limit.
func TestSnapshotsOfBackupsEnd(t *testing.T) {
	t.Parallel()
	b := &backedUp{t: t, Role: process.Up(t, t.TempDir(), "--volume", "vm1=1M")}
	count := func() int { return strings.Count(b.Command("snapshot", "ls", "vm1"), " ready ") }
	var url string
	for range meta.MaxBackupStores + 2 {
		url = "file://" + t.TempDir()
		b.Command("backup", "vm1", url)
	}
	if n := count(); n != meta.MaxBackupStores {
		t.Errorf("%d snapshots are left", n)
	}
	conn, err := grpc.NewClient(b.API, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	b.Settled()
	const others = meta.MaxSnapshots - meta.MaxBackupStores
	for i := range others {
		name := fmt.Sprint("vm1@backup-", i)
		if i >= others-3 { // as older builds have left them
			name = "vm1@backup-" + block.FormatUUID(block.NewUUID())
		}
		if _, err := api.NewSnapshotsClient(conn).CreateSnapshot(t.Context(),
			&api.CreateSnapshotRequest{Name: name}); err != nil {
			t.Fatal(err)
		}
	}
	b.ends(0, "vm1 has 2 snapshots of backups to stores that the cluster does not know", "backup", "vm1", url)
	b.Command("backup", "dismiss", "vm1")
	if n := count(); n != meta.MaxSnapshots-3 {
		t.Errorf("%d snapshots are left", n)
	}
}

// TestBackupOfRenamedVolumes swaps the names of two volumes while the first one is backed up (O4). An unfinished
// import is left out, and named.
func TestBackupOfRenamedVolumes(t *testing.T) {
	t.Parallel()
	b := startBackedUp(t)
	b.Command("volume", "create", "vm2", "1M")
	b.Command("backup", "--all", b.url)
	b.change(1)
	b.ends(2, "cut.part", "volume", "import", "-", "cut", "--size", "1M", "--format", "raw")
	var once sync.Once
	undo := b.on("PUT", "/running/", func(w http.ResponseWriter, r *http.Request, real http.Handler) {
		once.Do(func() {
			for _, names := range [][2]string{{"vm1", "x"}, {"vm2", "vm1"}, {"x", "vm2"}} {
				b.ends(0, "", "volume", "rename", names[0], names[1])
			}
		})
		real.ServeHTTP(w, r)
	})
	out := b.ends(0, "cut.part is left out", "backup", "--all", b.url)
	undo()
	if !strings.Contains(out, ", 12M,") || !strings.Contains(out, ", 1M,") || strings.Contains(out, "compared") {
		t.Errorf("each volume should be backed up once, by its changes:\n%s", out)
	}
	id := strings.Fields(strings.SplitAfter(b.Command("volume", "show", "vm2", "--json"), `"id":`)[1])[0]
	to := filepath.Join(t.TempDir(), "restored")
	b.Command("restore", b.url, strings.Trim(id, `",`), "--to", to)
	process.Run(t, "cmp", to, b.file)
	b.Settled()
	if out := b.Command("snapshot", "ls"); strings.Count(out, " ready ") != 2 {
		t.Errorf("each volume should have one snapshot:\n%s", out)
	}
}
