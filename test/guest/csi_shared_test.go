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
	process.LeftToLong(t, "host/csi", "host/nfs")
	server := process.Up(t, t.TempDir())
	server.Command("fs", "create", "home", "320M", "--snapshots", "none")
	n := csiGuest(t, server, Config{MemoryMiB: 1024, Modules: []string{"nfsd", "nfsv4"}})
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
