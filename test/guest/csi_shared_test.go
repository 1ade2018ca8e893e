//go:build system || long

package guest

import (
	"fmt"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestCSIShared takes a ReadWriteMany claim through its life. Two staging paths stand for two nodes: each
// is an NFS client of its own.
func TestCSIShared(t *testing.T) {
	server := process.Up(t, t.TempDir())
	server.Command("fs", "create", "home", "320M", "--snapshots", "none")
	n := csiGuest(t, server, Config{MemoryMiB: 1024, Modules: []string{"nfsd", "nfsv4"},
		Programs: []string{"setpriv"}})
	api := " --insecure --api " + inGuest(server.API)
	restart := func(kill string) { // with both roles, since only the guest reaches its file server
		t.Helper()
		n.kill("$(cat /tmp/csi.pid) " + kill)
		n.startNode(" --controller" + api)
	}
	restart("")
	const use = `{"mount":{},"accessMode":{"mode":"MULTI_NODE_MULTI_WRITER"}}`
	create := `{"name":"pvc-1","parameters":{"shared":"home"},"volumeCapabilities":[` + use + `]}`
	refused := func(method, request, want string) {
		t.Helper()
		if out, exit := n.tryNode(method, request); exit == 0 || !strings.Contains(out, want) {
			t.Errorf("%s %s: %s", method, request, out)
		}
	}
	refused("Controller/CreateVolume", create, "Unavailable")
	refused("Controller/CreateVolume", strings.Replace(create, `"mount"`, `"block"`, 1), "volumeMode Filesystem")
	refused("Controller/CreateVolume", strings.Replace(create, `"shared":"home"`, "", 1), "needs a class with")
	refused("Controller/CreateVolume", strings.Replace(create, "MULTI_NODE", "SINGLE_NODE", 1), "lost node")
	n.Run("firn fs serve home --gateway " + inGuest(server.NBD) + api + " > /tmp/fs.log 2>&1 &")
	n.until("the claim", fmt.Sprintf("csicall /run/csi.sock Controller/CreateVolume '%s' | grep -q home/pvc-1", create))

	n.until("the capacity",
		`csicall /run/csi.sock Controller/GetCapacity '{"parameters":{"shared":"home"}}' | grep -q availableCapacity`)
	const id = `"volumeId":"home/pvc-1"`
	call := func(method string, node int, more string) {
		t.Helper()
		fields := map[string]string{
			"Stage": `"stagingTargetPath":"/run/csi.firn.io/%[1]d","volumeCapability":` + use,
			"Publish": `"stagingTargetPath":"/run/csi.firn.io/%[1]d","targetPath":"/run/pod/%[1]d","volumeCapability":` +
				use,
			"Unpublish": `"targetPath":"/run/pod/%[1]d"`, "Unstage": `"stagingTargetPath":"/run/csi.firn.io/%[1]d"`,
		}
		n.node("Node/Node"+method+"Volume", "{"+id+","+fmt.Sprintf(fields[method], node)+more+"}")
	}
	n.Run("mkdir -p /run/csi.firn.io/1 /run/csi.firn.io/2")
	for node, more := range map[int]string{1: "", 2: `,"readonly":true`} {
		n.node("Controller/ControllerPublishVolume",
			fmt.Sprintf(`{%s,"nodeId":"node-%d","volumeCapability":%s}`, id, node, use))
		call("Stage", node, "")
		call("Publish", node, more)
	}
	if got := n.Run("cd /run/pod; mkdir 1/d; echo one > 1/d/f; cat 2/d/f; ! touch 2/g 2> /dev/null"); got != "one" {
		t.Errorf("the second node reads %q", got)
	}
	if out := n.node("Node/NodeGetVolumeStats", `{`+id+`,"volumePath":"/run/pod/1"}`); !strings.Contains(out, "INODES") {
		t.Errorf("statistics: %s", out)
	}

	// The driver's container ends, and with it the relays.
	const relays = `$(ps -o pid,args | awk '/[f]s mount home/ {print $1}')`
	restart(relays)
	n.Run("cd /run/pod; echo > 1/h; cat 2/h")
	n.kill(relays) // the new ones die, too
	if got := n.Run("cd /run/pod; echo two > 1/g; cat 2/g"); got != "two" {
		t.Errorf("after a restart, the second node reads %q", got)
	}

	checkReadingHost(t, n)

	call("Unpublish", 1, "")
	call("Unpublish", 2, "")
	call("Unstage", 1, "")
	for range 2 {
		n.node("Controller/DeleteVolume", "{"+id+"}")
	}
	n.Run("[ \"$(ls /run/csi.firn.io/2)\" = '' ]")
	call("Unstage", 2, "")
	n.until("the end of the relays", "! ps -o args | grep -q '[f]s mount home'")
}

// checkReadingHost mounts through a proxy that runs as user 77, since root on the server's machine may do everything.
func checkReadingHost(t *testing.T, n *csiNode) {
	const server = " --server 127.0.0.1:7421"
	n.server.Command("access", "mode", "enforce", "--yes")
	n.server.Command("snapshot", "create", "home.fs@old")
	n.Run("mkdir /run/host; /bin/setpriv --reuid 77 busybox nc -ll -p 7421 -e busybox nc 127.0.0.1 7420 > /dev/null 2>&1 &")
	n.until("the refusal", "firn fs show home"+server+" 2>&1 | grep -q 'lacks the role'")
	n.server.Command("access", "grant", "user:77", "read", "home.fs")
	n.until("the mount", "firn fs mount home /run/host"+server)
	n.until("the snapshot", "grep -q two /run/host/.snapshots/old/pvc-1/g")
	for _, change := range []string{"mkdir new", "rm -f g", "echo more >> g", "chmod 600 g"} {
		if out, exit := n.Try("cd /run/host/pvc-1; grep two g; (" + change + ") 2>&1"); exit == 0 ||
			!strings.Contains(out, "Read-only") && !strings.Contains(out, "denied") {
			t.Errorf("%s with the role read: %s", change, out)
		}
	}
	n.server.Command("access", "grant", "user:77", "use", "home.fs")
	n.until("the right to write", "mkdir -p /run/host/pvc-1/new")
	n.Run("firn fs umount /run/host")
	process.Until(t, "the refusal in the audit log",
		func() bool { return strings.Contains(n.server.Command("audit", "--json"), `user:77\" lacks`) })
}
