//go:build system || long

package e2e

import (
	"encoding/json"
	"os"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestConsoleServers invites a server, drains and removes it, and removes a dead one. It also gives a store its keys.
func TestConsoleServers(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--volume", "db=16M")
	p := pageTour{openConsole(t, s), s}
	p.visit("servers")
	p.begin("Drain server-1")
	p.refused("", "the only server")
	p.press("Cancel")
	address := ownLoopback(t)
	p.begin("Invite", "Address", address)
	p.submit()
	invitation := firnCalls(p.checkCommands())[0][1]
	p.shot("invitation")
	p.press("Close")
	process.Up(t, t.TempDir(), "--join", invitation, "--address", ownLoopback(t))
	wantAllOf(t, p.do("Invite", "It joins as", "attach", "Name", "web", "Role", "use", "Volumes", "d*",
		"Address", address), "--client --name web --role use --pattern 'd*'")
	p.sees("2 of 2")
	p.sees("learner")
	p.shot("servers")
	p.advises("Safe to stop? server-1", "only vote")
	p.do("Drain server-2")
	p.do("Stop draining server-2")
	p.do("Drain server-2")
	p.sees("server-2 up drained")
	p.destroy("Remove server-2", "server-2")
	p.sees("1 of 1")

	dead := process.Up(t, t.TempDir(), "--join", strings.TrimSpace(s.Command("invite")), "--address", ownLoopback(t))
	p.sees("2 of 2")
	dead.Kill()
	p.sees("server-3 down")
	process.Until(t, "its lease to end", func() bool {
		return strings.Contains(s.Command("node", "ls", "--json"), `"alive": false`)
	})
	p.destroy("Remove server-3", "server-3", "Also if volumes lose data", "true")
	p.sees("1 of 1")

	s3 := process.S3(t, t.TempDir())
	access, secret := os.Getenv("AWS_ACCESS_KEY_ID"), os.Getenv("AWS_SECRET_ACCESS_KEY")
	p.visit("stores")
	p.begin("Add store", "Name", "far", "URL", s3.URL("kept", s3.Addr), "Access key", access, "Secret key", "wrong")
	p.refused("Secret key", "refuses the keys")
	p.fill("Secret key", secret)
	shown := p.finish() + p.do("Change far", "Replace its keys", "true", "Access key", access, "Secret key", secret)
	if strings.Contains(shown, secret) {
		t.Errorf("a command has the secret: %s", shown)
	}
}

// TestConsoleNodes drains and removes a separate node, and gives up a disk that has the only copy of a volume.
func TestConsoleNodes(t *testing.T) {
	t.Parallel()
	catalog, etcd := process.Etcd(t, t.TempDir())
	first := process.Node(t, etcd, 1, "--disk", t.TempDir()+"=4G")
	s := process.Gateway(t, etcd, t.TempDir(), "gw1")
	s.Command("volume", "create", "db", "16M")
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 7 0 16M", s.URI("db"))
	second := process.Node(t, etcd, 2, "--disk", t.TempDir()+"=4G", "--zone", markupName)
	var nodes []struct{ Disks []struct{ ID string } }
	if err := json.Unmarshal([]byte(s.Command("node", "ls", "--json")), &nodes); err != nil {
		t.Fatal(err)
	}
	disk := nodes[1].Disks[0].ID[:8]

	p := pageTour{openConsole(t, s), s}
	p.asViewer(map[string]string{"servers": markupName, "iscsi": "serves no iSCSI"})
	p.visit("servers")
	p.advises("Add a node", "firn node --id 3")
	p.do("Drain disk " + disk)
	p.do("Stop draining disk " + disk)
	p.do("Drain node 1")
	p.sees("Stop draining")
	p.shot("nodes")
	p.sees("node 1 up drained")
	if err := first.Stop(); err != nil {
		t.Fatal(err)
	}
	p.sees("node 1 down")
	p.destroy("Remove node 1", "node 1")
	p.lacks("node 1")

	second.Kill()
	p.sees("node 2 down")
	p.begin("Remove disk " + disk)
	p.sees("db loses data for good")
	p.confirm(disk)
	p.refused("", "--force")
	p.shot("disk-remove")
	p.fill("Also if volumes lose data", "true")
	p.confirm(disk)
	p.finish()
	p.lacks(disk)

	catalog.Kill()
	p.sees("nodes and disks are unknown")
	p.shot("nodes-without-etcd")
}
