//go:build system || long

package e2e

import (
	"crypto/rand"
	"os"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestCommandsFindTheirCluster runs commands without addresses on clients and on a member, after the death of the
// server that has invited them.
func TestCommandsFindTheirCluster(t *testing.T) {
	lab := newServerLab(t)
	first, host := lab.machine().up(), lab.machine()
	const admin, attach = "--profile=admin", "--profile=attach"
	token := first.firn("invite", "--client", "--admin")
	host.firn("join", token, admin)
	host.firn("join", token, admin)
	host.refuses("invitation", "join", token, attach)
	host.firn("join", first.firn("invite", "--client"), attach)
	host.refuses("may only attach", "volume", "ls", attach)
	host.refuses("on a server", "invite", admin)
	host.refuses("may be of another cluster", "volume", "ls", "--api", "127.0.0.1:7400", admin)
	if text := host.up(admin, "--volume", "db=16M").server.Stdout.String(); strings.Contains(text, "mkfs") {
		t.Errorf("a server on a client suggests commands that reach the other cluster:\n%s", text)
	}
	host.server.Kill()

	others := first.grow(2)
	first.awaitEtcd(3, 0)
	image := make([]byte, 1<<20)
	rand.Read(image)
	if err := os.WriteFile(host.dir+"/image", image, 0o600); err != nil {
		t.Fatal(err)
	}
	host.firn("volume", "import", "image", "db", "--format", "raw", "--replicas", "3", admin)
	process.Until(t, "the volume in the completion of attach", func() bool {
		return strings.HasPrefix(host.firn("__complete", "attach", attach, ""), "db\n")
	})

	const team = "--profile=team"
	host.firn("join", first.firn("invite", "--client", "--name", "web1", "--role", "read", "--pattern", "d*"), team)
	host.eventually("volume", "show", "db", team)
	host.refuses("lacks the role owner", "volume", "resize", "db", "1G", team)
	first.firn("access", "revoke", "web1")
	process.Until(t, "the client to be revoked", func() bool {
		return strings.Contains(host.try("volume", "show", "db", team).Stderr, "revoked") &&
			strings.Contains(first.firn("access", "clients"), "revoked")
	})

	first.server.Kill()
	store := "file://" + t.TempDir()
	first.eventually("backup", "db", store, "--profile=")
	host.firn("restore", store, "db", "--name", "copy", admin)
	host.firn("volume", "show", "copy", "--api", others[0].ip+":7441", admin)
	process.Until(t, "the copy to be free", func() bool {
		return process.Try(t, "ip", others[0].line("qemu-img", "convert", "nbd://127.0.0.1/copy", "copy")...).Exit == 0
	})
	process.Run(t, "cmp", host.dir+"/image", others[0].dir+"/copy")
	process.Until(t, "the volume in the completion on a dead server", func() bool {
		return strings.Contains(first.firn("__complete", "attach", "--profile=", ""), "db\n")
	})
	first.refuses("none answers there", "leave", "--yes", "--profile=")

	first.up("--data", "other")
	first.refuses("db", "volume", "show", "db", "--profile=")
	host.refuses("another cluster", "join", first.firn("invite", "--client"), admin)
	host.firn("leave", "--yes", admin)
	host.refuses("has no cluster.json", "volume", "ls", admin)
}
