//go:build system || long

package e2e

import (
	"encoding/json"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestLiveRestoreFromS3 takes away the store and the gateway of a live restore, which a low bandwidth holds back. The
// volume is backed up before and after it is whole.
func TestLiveRestoreFromS3(t *testing.T) {
	dir := t.TempDir()
	s3 := process.S3(t, t.TempDir())
	url, file, portal := s3.URL("kept", s3.Addr), filepath.Join(dir, "image"), process.Addr(t)
	_, etcd := process.Etcd(t, filepath.Join(dir, "etcd"))
	process.Node(t, etcd, 1, "--disk", filepath.Join(dir, "node")+"=20G")
	first, second := process.Gateway(t, etcd, dir, "gw1"), process.Gateway(t, etcd, dir, "gw2", "--iscsi", portal)
	awaitField := func(field, want string) {
		t.Helper()
		process.Until(t, field+" to be "+want, func() bool {
			var v map[string]any
			err := json.Unmarshal([]byte(second.Command("volume", "show", "v", "--json")), &v)
			return err == nil && v[field] == want
		})
	}
	change := func(commands ...string) {
		qemuIO(t, second.URI("v"), commands...)
		qemuIO(t, file, commands...)
	}
	backUp := func() {
		t.Helper()
		var made struct {
			Stored int64 `json:"stored_bytes"`
		}
		err := json.Unmarshal([]byte(second.Command("backup", "v", url, "--json")), &made)
		if err != nil || made.Stored > 1<<20 {
			t.Errorf("a backup has stored %d bytes: %v", made.Stored, err)
		}
		back := filepath.Join(t.TempDir(), "back")
		withoutCluster(t, "restore", url, "v", "--to", back)
		process.Run(t, "cmp", back, file)
	}
	image(t, file, 128<<20, 6)
	first.Command("volume", "import", file, "old")
	first.Command("backup", "old", url)
	first.Command("store", "add", "far", url, "--bandwidth", "1M")
	first.Command("restore", "far", "old", "--live", "--name", "v")
	awaitField("attached_to", "gw1")
	process.Run(t, "iscsi-readcapacity16", "iscsi://"+portal+"/"+iqn+"v/0")
	awaitField("attached_to", "gw2")
	for _, j := range runningJobs(t, second) {
		second.Command("job", "cancel", j.ID)
	}
	change("write -P 7 100000000 777", "write -z -u 64M 8M")
	backUp()

	s3.Kill()
	second.Command("volume", "flatten", "v", "--no-wait")
	first.Kill()
	second.Kill()
	second = second.Again()
	process.Until(t, "health to name the store", func() bool {
		return strings.Contains(process.Try(t, process.Firn, "health", "--api", second.API).Stdout, "in store far")
	})
	s3.Again()
	process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", file, second.URI("v"))
	second.Command("store", "set", "far", "--bandwidth", "1G")
	awaitField("restoring_from", "")
	wantRefusal(t, second, 5, "snapshots from the live restore of v", "store", "rm", "far")
	change("write -z -u 112M 8M")
	backUp()
	awaitField("snapshots_need", "")
}

// TestLiveRestoreWithoutRoom restores data that compresses well, and so passes the estimate at the start.
func TestLiveRestoreWithoutRoom(t *testing.T) {
	url, file := "file://"+t.TempDir(), filepath.Join(t.TempDir(), "image")
	large, small := process.Up(t, t.TempDir()), process.Up(t, t.TempDir(), "--capacity", "512M")
	image(t, file, 64<<20, 7)
	large.Command("volume", "import", file, "random")
	large.Command("volume", "create", "plain", "512M")
	for at := 0; at < 512; at += 64 {
		qemuIO(t, large.URI("plain"), fmt.Sprintf("write -P 3 %dM 64M", at))
	}
	large.Command("backup", "--all", url)
	small.Command("restore", url, "plain", "--live")
	process.Until(t, "the restore to wait for room", func() bool {
		out := process.Try(t, process.Firn, "health", "--api", small.API).Stdout
		return strings.Contains(out, "the next step in the restore")
	})
	qemuIO(t, small.URI("plain"), "read -P 3 500M 12M")
	r := process.Try(t, process.Firn, "restore", url, "random", "--live", "--api", small.API)
	if r.Exit == 0 || !strings.Contains(r.Stderr, "needs at least") {
		t.Errorf("exit %d: %s", r.Exit, r.Stderr)
	}
}
