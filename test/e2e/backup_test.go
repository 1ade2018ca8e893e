//go:build e2e || system || long

package e2e

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/nbd/client"
	"firn.io/firn/test/process"
)

// TestBackup backs up a volume twice, deletes the cluster, and brings both states back from the
// bucket alone: into an empty cluster, and into a file.
func TestBackup(t *testing.T) {
	const size = 48 << 20
	dir := t.TempDir()
	s3 := process.S3(t, t.TempDir())
	url := s3.URL("kept", s3.Addr)
	old := process.Up(t, filepath.Join(dir, "old"))
	first, second := filepath.Join(dir, "first"), filepath.Join(dir, "second")
	image(t, first, size, 21)
	old.Command("volume", "import", first, "vm1", "--block-size", "4096")

	type made struct {
		Stored int64  `json:"stored_bytes"`
		ID     string `json:"id"`
		Taken  string `json:"taken"`
	}
	backup := func() (m made) {
		t.Helper()
		if err := json.Unmarshal([]byte(old.Command("backup", "vm1", url, "--json")), &m); err != nil {
			t.Fatal(err)
		}
		return m
	}
	full := backup()
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 7 5M 128k", "-c", "discard 9M 1M", "-c", "write -P 8 40M 64k",
		old.URI("vm1"))
	process.Run(t, "qemu-img", "convert", "-f", "raw", "-O", "raw", old.URI("vm1"), second)
	more := backup()
	if full.Stored < size/2 || more.Stored > 256<<10 {
		t.Errorf("the first backup stored %d bytes, and the second %d", full.Stored, more.Stored)
	}
	old.Settled()
	if out := old.Command("snapshot", "ls", "vm1"); strings.Contains(out, full.ID) || !strings.Contains(out, more.ID) {
		t.Errorf("only the snapshot of the last backup should be left:\n%s", out)
	}
	if err := old.Stop(); err != nil {
		t.Fatal(err)
	}
	if err := os.RemoveAll(filepath.Join(dir, "old")); err != nil {
		t.Fatal(err)
	}

	fresh := process.Up(t, filepath.Join(dir, "new"))
	fresh.Command("restore", url, "vm1")
	process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", second, fresh.URI("vm1"))
	fresh.Command("restore", url, "vm1", "--name", "was", "--at", full.Taken)
	process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", first, fresh.URI("was"))
	file := filepath.Join(dir, "vm1.raw")
	withoutCluster(t, "restore", url, "vm1", "--to", file)
	process.Run(t, "cmp", file, second)
	if out := withoutCluster(t, "backup", "ls", url); strings.Count(out, "vm1") != 2 {
		t.Errorf("ls:\n%s", out)
	}
	if out := withoutCluster(t, "backup", "verify", url); strings.Count(out, "good") != 2 {
		t.Errorf("verify:\n%s", out)
	}
	fresh.Command("backup", "--all", url)
	if out := withoutCluster(t, "backup", "prune", url, "--keep", "1d"); !strings.Contains(out, "removed vm1") {
		t.Errorf("prune:\n%s", out)
	}
	if out := withoutCluster(t, "backup", "ls", url); strings.Count(out, "vm1") != 2 ||
		strings.Count(out, "was") != 1 {
		t.Errorf("ls after --all and prune:\n%s", out)
	}
	objects, err := filepath.Glob(filepath.Join(s3.Dir, "kept/firn/volume-*/0/3-"+full.ID))
	if err != nil || len(objects) != 1 {
		t.Fatalf("the objects of chunk 3: %v, %v", objects, err)
	}
	if err := os.Remove(objects[0]); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		exit int
		says string
		args []string
	}{
		{4, "there is a volume was already", []string{"restore", url, "was"}},
		{4, "there is a file", []string{"restore", url, "was", "--to", file}},
		{3, "the first backup of vm1", []string{"restore", url, "vm1", "--at", "2020-01-01", "--name", "x"}},
		{3, "no backup of vm2", []string{"restore", url, "vm2"}},
		{2, "is no date", []string{"restore", url, "vm1", "--at", "monday"}},
		{3, "there is no volume", []string{"backup", "vm2", url}},
		{2, "backups of 2 volumes that were called vm1", []string{"restore", url, "vm1", "--name", "x"}},
		{11, "3 backups are damaged", []string{"backup", "verify", url}}, // the restored volumes share it
	} {
		r := process.Try(t, process.Firn, append(c.args, "--api", fresh.API)...)
		if r.Exit != c.exit || !strings.Contains(r.Stderr, c.says) {
			t.Errorf("%v: exit %d, %s", c.args, r.Exit, r.Stderr)
		}
	}
}

// TestBackupsAtOnce makes backups of one volume at the same time. All must be complete, and only the
// snapshot of the last one stays.
func TestBackupsAtOnce(t *testing.T) {
	dir := t.TempDir()
	url := "file://" + dir
	up := process.Up(t, t.TempDir())
	up.Command("volume", "create", "vm1", "64M")
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 7 5M 8M", up.URI("vm1"))
	up.Command("backup", "vm1", url)
	var all []*process.Process
	for range 5 {
		all = append(all, process.Launch(t, process.Firn, "backup", "vm1", url, "--api", up.API))
	}
	for _, p := range all {
		p.Await(p.Stdout, "backed up vm1")
		<-p.Ended()
	}
	up.Settled()
	if out := up.Command("snapshot", "ls", "vm1"); strings.Count(out, "vm1@backup-") != 1 {
		t.Errorf("the snapshot of only one backup should be left:\n%s", out)
	}
	if out := withoutCluster(t, "backup", "verify", url); strings.Count(out, "good") != 6 {
		t.Errorf("verify:\n%s", out)
	}

	// What a backup leaves that began two hours ago. It runs as long as somebody reads its snapshot.
	id := block.VolumeID(block.NewUUID()).String()
	up.Command("snapshot", "create", "vm1@backup-"+id)
	marks, err := filepath.Glob(filepath.Join(dir, "volume-*/running"))
	if err != nil || len(marks) != 1 {
		t.Fatalf("the folders of running backups: %v, %v", marks, err)
	}
	name := time.Now().Add(-2*time.Hour).UTC().Format("20060102T150405Z-") + id + "-" + block.VolumeID{}.String()
	if err := os.WriteFile(filepath.Join(marks[0], name), []byte("a backup runs\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	conn, err := client.Dial(t.Context(), up.NBD, client.Options{Export: "vm1@backup-" + id})
	if err != nil {
		t.Fatal(err)
	}
	up.Command("backup", "vm1", url)
	if out := up.Command("snapshot", "ls", "vm1"); !strings.Contains(out, id) {
		t.Errorf("the snapshot of a running backup is gone:\n%s", out)
	}
	if err := conn.Close(); err != nil {
		t.Fatal(err)
	}
	process.Until(t, "the snapshot of a killed backup to go", func() bool {
		up.Command("backup", "vm1", url)
		return !strings.Contains(up.Command("snapshot", "ls", "vm1"), id)
	})
}

// withoutCluster runs a command that needs no cluster. It must not ask one that happens to be at the default address.
func withoutCluster(t testing.TB, args ...string) string {
	t.Helper()
	return process.Run(t, process.Firn, append(args, "--api", process.Addr(t))...)
}
