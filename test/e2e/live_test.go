//go:build e2e || system || long

package e2e

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestLiveRestore uses a volume through two gateways while it is restored. An object of its last chunk is hidden, so
// the restore cannot end before the test is ready.
func TestLiveRestore(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	store, file := filepath.Join(dir, "store"), filepath.Join(dir, "image")
	url := "file://" + store
	if err := os.Mkdir(store, 0o700); err != nil {
		t.Fatal(err)
	}
	move := func(from, to string) {
		t.Helper()
		if err := os.Rename(from, to); err != nil {
			t.Fatal(err)
		}
	}
	_, etcd := process.Etcd(t, filepath.Join(dir, "etcd"))
	process.Node(t, etcd, 1, "--disk", filepath.Join(dir, "node")+"=20G")
	first, second := process.Gateway(t, etcd, dir, "gw1"), process.Gateway(t, etcd, dir, "gw2")
	healthSays := func(code string) {
		t.Helper()
		process.Until(t, code, func() bool {
			return strings.Contains(process.Try(t, process.Firn, "health", "--json", "--api", first.API).Stdout, code)
		})
	}
	image(t, file, 16<<20, 5)
	qemuIO(t, file, "write -P 9 12M 4M")
	first.Command("volume", "import", file, "old")
	var made struct{ ID string }
	if err := json.Unmarshal([]byte(first.Command("backup", "old", url, "--json")), &made); err != nil {
		t.Fatal(err)
	}
	objects, _ := filepath.Glob(filepath.Join(store, "volume-*/0/3-"+made.ID))
	if len(objects) != 1 {
		t.Fatal("the objects of chunk 3:", objects)
	}
	move(objects[0], filepath.Join(dir, "hidden"))

	wantRefusal(t, first, 4, "there is a volume old already", "restore", url, "old", "--live")
	wantRefusal(t, first, 2, "leave --live out", "restore", url, "old", "--live", "--salvage")
	if out := first.Command("restore", url, "old", "--live", "--name", "v"); !strings.Contains(out, "can be used now") {
		t.Error(out)
	}
	healthSays("has lost data")
	// The job has the volume at the first gateway.
	device := dialVolume(t, second.NBD, "v", 1)
	for _, disk := range []string{second.URI("v"), file} {
		qemuIO(t, disk, "write -P 7 13M 64k", "write -z 4M 4M")
	}
	got := make([]byte, 4096)
	if err := device.ReadAt(t.Context(), got, 15<<20); err == nil {
		t.Error("lost data can be read")
	}
	wantRefusal(t, first, 5, "the live restore of v", "backup", "rm", url, "old", made.ID, "--yes")

	move(store, store+".away")
	move(filepath.Join(dir, "hidden"), store+".away"+strings.TrimPrefix(objects[0], store))
	read := make(chan error, 1)
	go func() { read <- device.ReadAt(t.Context(), got, 15<<20) }()
	healthSays("restore_reads_wait")
	qemuIO(t, second.URI("v"), "read -P 7 13M 64k")
	move(store+".away", store)
	if err := <-read; err != nil || !bytes.Equal(got, bytes.Repeat([]byte{9}, len(got))) {
		t.Errorf("the read that has waited: %v, %v", got[:4], err)
	}

	process.Until(t, "the backup to be released", func() bool {
		return process.Try(t, process.Firn, "backup", "rm", url, "old", "--all", "--yes", "--api", first.API).Exit == 0
	})
	process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", file, second.URI("v"))
}
