//go:build smoke || e2e || system || long

package released

import (
	"encoding/json"
	"fmt"
	"os"
	"testing"
	"time"

	"firn.io/firn/cluster/index/pebblestore"
	"firn.io/firn/internal/seal"
	"firn.io/firn/test/process"
	"firn.io/firn/tier/backup"
)

const (
	withKey = "--store-key=store.key"
	backups = "file://" + here + "backups"
)

// TestReleasedServers goes on with two sites that were killed: three joined servers, and a single one with a standby
// of their volume db. The script "record" shows what they hold, and why writes at the first site must be small.
func TestReleasedServers(t *testing.T) {
	reserve(t, "127.79.4.0/24")
	inEachRelease(t, "servers.tar.zst", func(t *testing.T) {
		wantJournal(t, "server-1/node-1/index")
		wantFormat3(t, "db", "clone")
		second := process.Up(t, here+"server-4", "--capacity", "2G", "--ssd-size", "0")
		servers := startJoined(t)
		first := servers[0]
		intact(t, first, "db", "db@old", "clone", "cold", "large")
		holds(t, second, "db", "backup")
		restores(t, second, "db", "backup")
		restores(t, second, "clone", "clone")

		first.Command("tier", "claim", "--yes") // unpacked folders look like copies
		for _, volume := range []string{"db", "clone", "cold", "large"} {
			change(t, first, volume, "write -P 255 6k 20k")
		}
		first.Command("tier", "now", "cold")
		first.Command("backup", "db", "offsite", withKey)
		if m := lastBackup(t, "db"); m.Format < 3 { // a full one would have format 1
			t.Errorf("the next backup does not continue the series: %+v", m)
		}
		first.Command("backup", "verify", "offsite", withKey)
		restores(t, second, "db", "db")
		second.Command("volume", "follow", "offsite", "db")
		intact(t, second, "db")

		// The others must serve without the first server, which has the only replica of large.
		process.Until(t, "all replicas to be up to date", func() bool {
			return process.Try(t, process.Firn, "server", "can-stop", "server-2", "--api", first.API).Exit == 0
		})
		stop(t, first)
		intact(t, servers[1], "db", "db@old", "clone", "cold")
		first = first.Again()
		intact(t, first, "large")
		for _, s := range []*process.Role{first, servers[1], servers[2]} {
			s.Kill()
		}

		second.Command("volume", "promote", "db", "--force")
		change(t, second, "db", "write -P 6 1M 1M")
		stop(t, second)
		intact(t, second.Again(), "db")
	})
}

// startJoined starts the servers together, since none is ready without a majority.
func startJoined(t *testing.T) (servers []*process.Role) {
	t.Helper()
	for n := 1; n <= 3; n++ {
		servers = append(servers, &process.Role{Process: process.Launch(t, process.Firn, "up", "--json",
			"--data", fmt.Sprint(here, "server-", n), "--api", process.Addr(t), "--nbd", process.Addr(t), "--http", "",
			"--capacity", "2G", "--ssd-size", "0", "--tier", "file://"+here+"cold", "--tier-after", "never", withKey)})
	}
	for _, s := range servers {
		if err := json.Unmarshal([]byte(s.Await(s.Stdout, "\n}\n")), s); err != nil || !s.Ready {
			t.Fatalf("firn up printed %q: %v", s.Stdout, err)
		}
	}
	return servers
}

func restores(t *testing.T, s *process.Role, volume, image string) {
	t.Helper()
	s.Command("restore", "offsite", volume, "--name", "restored-"+image, "--replicas", "1", withKey)
	holds(t, s, "restored-"+image, image)
}

func lastBackup(t *testing.T, volume string) *backup.Manifest {
	t.Helper()
	keys, err := seal.ReadFile("store.key")
	if err != nil {
		t.Fatal(err)
	}
	store, err := backup.Open(backups, time.Now)
	if err != nil {
		t.Fatal(err)
	}
	store.UseKeys(keys, nil)
	m, err := store.Find(t.Context(), volume, time.Now().AddDate(100, 0, 0))
	if err != nil {
		t.Fatal(err)
	}
	return m
}

func wantFormat3(t *testing.T, volumes ...string) {
	t.Helper()
	for _, volume := range volumes {
		if m := lastBackup(t, volume); m.Format < 3 {
			t.Fatalf("the archive's backup of %s has format %d", volume, m.Format)
		}
	}
}

// wantJournal looks at a copy, so that the server finds the index as the release left it.
func wantJournal(t *testing.T, index string) {
	t.Helper()
	dir := t.TempDir()
	if err := os.CopyFS(dir, os.DirFS(index)); err != nil {
		t.Fatal(err)
	}
	store, err := pebblestore.Open(dir, pebblestore.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer store.Close()
	view := store.Snapshot()
	defer view.Close()
	keys, err := view.Iterate([]byte{0}, []byte{0xff})
	if err != nil {
		t.Fatal(err)
	}
	defer keys.Close()
	const kindAt, kindJournal = 4, 0x0f // docs/internals/format/index.md
	for ok := keys.Seek([]byte{0}); ok; ok = keys.Next() {
		if keys.Key()[kindAt] == kindJournal {
			return
		}
	}
	t.Fatalf("the archive has no journal in %s: %v", index, keys.Err())
}
