//go:build e2e || system || long

package e2e

import (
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
	process.UntilSeen(s.t, text, func() (any, bool) {
		out := process.Try(s.t, process.Firn, append(args, "--api", s.API)...).Stdout
		return out, strings.Contains(strings.Join(strings.Fields(out), " "), text)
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
