//go:build e2e || system || long

package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/test/process"
)

// TestLogSaysWhoDeletedAVolume: the server's log and `firn audit` name the certificate.
func TestLogSaysWhoDeletedAVolume(t *testing.T) {
	t.Parallel()
	a := newAuthority(t)
	host7 := tlsFlags(a.dir("server", "host7"))
	s := process.Up(t, t.TempDir(),
		append(tlsFlags(a.dir("server", "gw")), "--volume", "payroll=16M", "--log-level", "info")...)
	s.Command(append([]string{"volume", "rm", "payroll", "--now", "--yes"}, host7...)...)
	process.Until(t, "a line of JSON that names the caller", func() bool {
		for line := range strings.Lines(s.Stderr.String()) {
			var e api.AuditEntry
			if json.Unmarshal([]byte(line), &e) == nil && e.Who == "host7" && e.Volume == "payroll" &&
				e.Result == "ok" && strings.Contains(e.Action, "RemoveVolume") && e.From != "" {
				return true
			}
		}
		return false
	})
	audit := func(flags string) string { return s.Command(append(strings.Fields("audit "+flags), host7...)...) }
	process.Until(t, "the entry", func() bool {
		return strings.Contains(audit("--who host7 --volume Pay* --kind change --since 1d"), "RemoveVolume")
	})
	for _, flags := range []string{"--who host8", "--volume pay", "--kind refusal"} {
		if out := audit(flags); strings.Contains(out, "RemoveVolume") {
			t.Errorf("%s shows\n%s", flags, out)
		}
	}
}

func TestPlainUpPrintsNoAuditLog(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir())
	s.Command("volume", "create", "v", "16M")
	s.Command("volume", "rename", "v", "w")
	awaitOutput(t, s, "audit --volume v", 0, "CreateVolume", "RenameVolume")
	if err := s.Stop(); err != nil || strings.Contains(s.Stderr.String(), "CreateVolume") {
		t.Error(err, s.Stderr.String())
	}
}

// TestTeamAtTwoGateways creates volumes at both at once. The quota holds, and either shows the other's entries.
func TestTeamAtTwoGateways(t *testing.T) {
	t.Parallel()
	const fit = 10
	dir := t.TempDir()
	_, etcd := process.Etcd(t, filepath.Join(dir, "etcd"))
	process.Node(t, etcd, 1, "--disk", dir+"/node=10G")
	file := filepath.Join(dir, "audit.log")
	one, two := process.Gateway(t, etcd, dir, "gw1", "--audit-file", file), process.Gateway(t, etcd, dir, "gw2")
	if out := one.Command("quota", "set", "team-*", fmt.Sprint(fit*16, "M")); !strings.Contains(out, "no volume matches") {
		t.Error(out)
	}
	var creating sync.WaitGroup
	var made atomic.Int32
	for g, gateway := range []*process.Role{one, two} {
		c, err := client.New(client.Config{Gateways: []string{gateway.API}, Timeout: process.Patience})
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		for i := range 2 * fit {
			creating.Go(func() { // other errors mean that the volume is there, and waits for the node
				if _, err := c.Admin.CreateVolume(t.Context(), &api.CreateVolumeRequest{
					Name: fmt.Sprint("team-", g, "-", i), SizeBytes: 16 << 20}); !errors.Is(err, client.ErrNoSpace) {
					made.Add(1)
				}
			})
		}
	}
	creating.Wait()
	if out := strings.Join(strings.Fields(two.Command("quota", "ls")), " "); made.Load() < fit ||
		!strings.HasSuffix(out, "team-* 160M 160M 0 0 10") {
		t.Errorf("%d volumes were made: %s", made.Load(), out)
	}
	image(t, dir+"/image", 4<<20, 1)
	r := process.Try(t, process.Firn, "volume", "import", dir+"/image", "team-x", "--api", two.API)
	if r.Exit != 7 || !strings.Contains(r.Stderr, "firn quota set") {
		t.Errorf("an import: %+v", r)
	}
	one.Command("quota", "rm", "team-*")
	awaitOutput(t, two, "audit --kind change", 0, "SetQuota", "RemoveQuota", "team-*")
	process.Until(t, "the entry in the file", func() bool {
		lines, _ := os.ReadFile(file)
		return strings.Contains(string(lines), "RemoveQuota")
	})
}
