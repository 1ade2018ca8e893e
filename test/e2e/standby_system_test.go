//go:build system || long

package e2e

import (
	"path/filepath"
	"testing"

	"firn.io/firn/test/process"
)

// TestStandbyByItself checks what the gateways do without a command: follow after a kill, and warn at both sites.
func TestStandbyByItself(t *testing.T) {
	s3 := process.S3(t, t.TempDir())
	key := filepath.Join(t.TempDir(), "key")
	process.Run(t, process.Firn, "store-key", "new", key)
	a, b := twoSites(t, s3.URL("sites", s3.Addr), "--store-key", key)
	b.Command("volume", "follow", "offsite", "db", "--name", "other", "--no-wait")
	b.Command("volume", "rm", "other", "--yes")
	b.Command("volume", "follow", "offsite", "db", "--max-lag", "1s")
	b.Kill()
	a.write("db", "-P 2 20M 20M")
	a.Command("volume", "backup", "db")
	b.Role = b.Again()
	process.Until(t, "the standby to catch up", func() bool {
		return process.Try(t, "qemu-io", "-r", "-f", "raw", "-c", "read -P 2 20M 4k", b.URI("db")).Exit == 0
	})
	b.equals(a)
	a.says("standby_behind", "health", "--json")
	b.says("standby_behind", "health", "--json")
	a.Command("volume", "forget-standbys", "db")
	b.Command("volume", "promote", "db", "--as-is")
	a.says("standby_promoted", "health", "--json")
	a.Command("volume", "follow", "offsite", "db")

	s3.Kill()
	a.says("standby_stuck", "health", "--json")
	a.refuses("--as-is", "volume", "promote", "db", "--force")
	a.Command("volume", "promote", "db", "--as-is")
	a.equals(b)
	a.write("db", "-P 3 0 4k")
}

// TestStandbyWithoutRoom gives the second site a disk that is too small for the next backup.
func TestStandbyWithoutRoom(t *testing.T) {
	url := "file://" + t.TempDir()
	a, _ := twoSites(t, url)
	small := smallFileSystem(t, filepath.Join(t.TempDir(), "small"), 1<<30)
	b := standbySite{process.Up(t, filepath.Join(small, "data")), t}
	b.Command("store", "add", "offsite", url)
	b.Command("volume", "follow", "offsite", "db")
	a.Command("volume", "resize", "db", "2T")
	a.write("db", "-P 2 0 1G")
	a.Command("volume", "backup", "db")
	b.refuses("has room for", "volume", "follow", "offsite", "db")
	b.read("db", "-P 1 0 12M")
	a.write("db", "-z -u 4M 1G")
	a.write("db", "-P 3 1500G 1M")
	a.Command("volume", "backup", "db")
	b.Command("volume", "follow", "offsite", "db")
	b.equals(a)
	a.Command("volume", "resize", "db", "2M", "--shrink", "--yes")
	a.Command("volume", "demote", "db")
	b.Command("volume", "promote", "db")
	b.says("(2097152 bytes)", "volume", "show", "db")
	b.equals(a)
}
