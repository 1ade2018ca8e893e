package e2e

import (
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// standbySite is one of two clusters that share a store.
type standbySite struct {
	*process.Role
	t *testing.T
}

// twoSites returns a cluster with the volume db, and one with its standby.
func twoSites(t *testing.T, url string, flags ...string) (a, b standbySite) {
	a, b = standbySite{process.Up(t, t.TempDir()), t}, standbySite{process.Up(t, t.TempDir()), t}
	a.Command(append([]string{"store", "add", "offsite", url}, flags...)...)
	b.Command(append([]string{"store", "add", "offsite", url}, flags...)...)
	a.Command("volume", "create", "db", "64M")
	a.write("db", "-P 1 0 12M")
	a.Command("volume", "set", "db", "backup=offsite", "every=1d")
	a.Command("volume", "backup", "db")
	b.Command("volume", "follow", "offsite", "db")
	return a, b
}

// write returns when the gateway has seen its client leave.
func (s standbySite) write(volume, what string) {
	s.t.Helper()
	process.Run(s.t, "qemu-io", "-f", "raw", "-c", "write "+what, s.URI(volume))
	s.says("clients here 0", "volume", "show", volume)
}

func (s standbySite) read(volume, what string) {
	s.t.Helper()
	process.Run(s.t, "qemu-io", "-r", "-f", "raw", "-c", "read "+what, s.URI(volume))
}

func (s standbySite) equals(other standbySite) {
	s.t.Helper()
	process.Run(s.t, "qemu-img", "compare", "-f", "raw", "-F", "raw", s.URI("db"), other.URI("db"))
}

func (s standbySite) refuses(text string, args ...string) {
	s.t.Helper()
	r := process.Try(s.t, process.Firn, append(args, "--api", s.API)...)
	if r.Exit == 0 || !strings.Contains(r.Stderr, text) {
		s.t.Fatalf("%v: exit %d, %s", args, r.Exit, r.Stderr)
	}
	s.t.Log(r.Stderr)
}

// says waits until a command prints text.
func (s standbySite) says(text string, args ...string) {
	s.t.Helper()
	process.Until(s.t, text, func() bool {
		out := process.Try(s.t, process.Firn, append(args, "--api", s.API)...).Stdout
		return strings.Contains(strings.Join(strings.Fields(out), " "), text)
	})
}

// TestStandby makes a planned switch to a second site, and then a failover with writes at both.
func TestStandby(t *testing.T) {
	t.Parallel()
	a, b := twoSites(t, "file://"+t.TempDir())
	b.equals(a)
	if r := process.Try(t, "qemu-io", "-f", "raw", "-c", "write 0 4k", b.URI("db")); r.Exit == 0 {
		t.Error("a standby took a write")
	}
	libnbd(t, b.URI("db@standby"), "assert h.is_read_only() and not h.can_multi_conn()")
	b.refuses("is a standby", "volume", "resize", "db", "1G")
	b.refuses("is a standby", "volume", "set", "db", "read-only=off")
	b.refuses("is a standby", "volume", "revert", "db@standby")
	b.refuses("is a standby", "snapshot", "create", "db@mine")
	b.refuses("has applied", "snapshot", "rm", "db@*")
	b.refuses("the standby db", "store", "rm", "offsite")
	b.refuses("still writable", "volume", "promote", "db")
	b.Command("volume", "clone", "db", "rehearsal")
	b.write("rehearsal", "-P 9 0 4k")

	a.Command("volume", "resize", "db", "96M")
	a.write("db", "-P 2 80M 4k")
	a.write("db", "-z 1M 5M")
	a.Command("volume", "demote", "db")
	b.Command("volume", "promote", "db")
	b.read("db", "-P 2 80M 4k")
	b.equals(a)
	b.read("rehearsal", "-P 1 1M 5M")
	a.refuses("was promoted in cluster", "volume", "promote", "db")

	b.write("db", "-P 3 8M 4k")
	b.Command("volume", "backup", "db")
	a.Command("volume", "promote", "db", "--force")
	a.read("db", "-P 3 8M 4k")
	b.write("db", "-P 4 11M 2M")
	a.write("db", "-P 5 9M 4k")
	a.Command("volume", "backup", "db")
	b.refuses("both sites were written", "volume", "follow", "offsite", "db")
	out := b.Command("volume", "follow", "offsite", "db", "--force", "--json")
	b.equals(a)
	_, kept, _ := strings.Cut(out, `"db@`)
	kept, _, _ = strings.Cut(kept, `"`)
	b.read("db@"+kept, "-P 4 11M 2M")
}

// TestStandbyByItself checks what the gateways do without a command: follow after a kill, and warn at both sites.
func TestStandbyByItself(t *testing.T) {
	process.LeftToLong(t)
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
	process.LeftToLong(t)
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
