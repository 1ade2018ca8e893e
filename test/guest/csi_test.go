//go:build system || long

package guest

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"firn.io/firn/test/process"
)

// csiNode is a guest in which the node role of `firn csi` runs, and a controller on the host.
type csiNode struct {
	*Guest
	server *process.Role
	client string // csicall on the host
	socket string // of the controller
}

// csiGuest boots a guest with what the node role needs, and starts both roles. The guest also gets
// what cfg names, and the Go programs of these packages.
func csiGuest(t *testing.T, server *process.Role, cfg Config, programs ...string) *csiNode {
	t.Helper()
	dir, err := os.MkdirTemp("", "csi") // a socket's path has at most 107 bytes
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	n := &csiNode{server: server, client: filepath.Join(dir, "csicall"), socket: filepath.Join(dir, "s")}
	programs = append(programs, "firn.io/firn/test/guest/csicall")
	if cfg.Files == nil {
		cfg.Files = map[string]string{}
	}
	for _, p := range programs {
		cfg.Files["/bin/"+filepath.Base(p)] = filepath.Join(dir, filepath.Base(p))
	}
	build := process.Online("go", append([]string{"build", "-o", dir}, programs...)...)
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("build %v: %v\n%s", programs, err, out)
	}
	controller := process.Launch(t, process.Firn, "csi", "--controller", "--endpoint", "unix://"+n.socket,
		"--api", server.API, "--gateway", server.NBD)
	cfg.Programs = append(cfg.Programs, "blkid", "fsck", "fsck.ext4", "mount", "umount")
	cfg.Modules = append(cfg.Modules, "loop")
	n.Guest = storageGuest(t, cfg)
	n.Run("hostname node-a")
	controller.Await(controller.Stderr, "the CSI driver is ready")
	n.startNode("")
	return n
}

// startNode starts the node role, and returns when it answers.
func (n *csiNode) startNode(more string) {
	n.t.Helper()
	n.Run("firn csi --node --endpoint unix:///run/csi.sock --gateway " + inGuest(n.server.NBD) + more +
		" >> /tmp/csi.log 2>&1 & echo $! > /tmp/csi.pid")
	n.node("Identity/Probe", "{}")
}

// node calls the node role, and returns its answer.
func (n *csiNode) node(method, request string) string {
	n.t.Helper()
	out, exit := n.tryNode(method, request)
	if exit != 0 {
		log, _ := n.Try("tail -n 20 /tmp/csi.log /run/firn/attach/*.log; dmesg | tail -n 20")
		n.t.Fatalf("%s %s: %s\n%s", method, request, out, log)
	}
	return out
}

func (n *csiNode) tryNode(method, request string) (string, int) {
	n.t.Helper()
	return n.Try(fmt.Sprintf("csicall /run/csi.sock %s '%s'", method, request))
}

// controller calls the controller, and decodes its answer.
func (n *csiNode) controller(method, request string, answer any) {
	n.t.Helper()
	out, err := exec.Command(n.client, n.socket, "Controller/"+method, request).CombinedOutput()
	if err != nil {
		n.t.Fatalf("%s %s: %v\n%s", method, request, err, out)
	}
	if err := json.Unmarshal(out, answer); err != nil {
		n.t.Fatalf("%s: %v\n%s", method, err, out)
	}
}

const (
	mounted = `"volumeCapability":{"mount":{"fsType":"ext4"},"accessMode":{"mode":"SINGLE_NODE_SINGLE_WRITER"}}`
	rawUse  = `"volumeCapability":{"block":{},"accessMode":{"mode":"SINGLE_NODE_WRITER"}}`
)

// create creates a volume and returns its id.
func (n *csiNode) create(name, use string) string {
	n.t.Helper()
	var created struct{ Volume struct{ VolumeID string } }
	n.controller("CreateVolume", fmt.Sprintf(`{"name":%q,"capacityRange":{"requiredBytes":"67108864"},%s]}`, name,
		strings.Replace(use, `"volumeCapability":`, `"volumeCapabilities":[`, 1)), &created)
	return created.Volume.VolumeID
}

// TestCSI takes a volume through its life with real devices and mounts: a file system, growth while in
// use, restarts of the driver, raw block volumes, the loss of the node, and many devices.
func TestCSI(t *testing.T) {
	server := process.Up(t, t.TempDir())
	var programs []string
	if long {
		programs = append(programs, "github.com/kubernetes-csi/csi-test/v5/cmd/csi-sanity")
	}
	n := csiGuest(t, server, Config{Programs: []string{"strace", "debugfs"}}, programs...)
	begin := time.Now()
	id := n.create("pvc-1", mounted)
	stage := fmt.Sprintf(`"volumeId":%q,"stagingTargetPath":"/run/stage"`, id)
	publish := stage + `,"targetPath":"/run/pod/1/mount",` + mounted
	n.Run("mkdir /run/stage")
	n.node("Node/NodeStageVolume", "{"+stage+","+mounted+"}")
	n.node("Node/NodePublishVolume", "{"+publish+"}")
	process.Measured(t, "from a claim to a mounted volume, with mkfs, in an emulated machine: %.1f s",
		time.Since(begin).Seconds())
	n.node("Node/NodePublishVolume", "{"+publish+"}")
	if out, exit := n.tryNode("Node/NodePublishVolume", "{"+strings.Replace(publish, "/1/", "/2/", 1)+"}"); exit == 0 ||
		!strings.Contains(out, "FailedPrecondition: the volume is for one pod only") {
		t.Errorf("a second pod: %s", out)
	}

	// The driver's container ends, with all processes in it, and another one starts.
	n.Run("echo kept > /run/pod/1/mount/f; sync")
	n.kill("$(cat /tmp/csi.pid) $(pidof firn)")
	n.Run("echo meanwhile > /run/pod/1/mount/g; sync")
	n.startNode("")
	n.smallKeeper()

	size := fmt.Sprintf(`"volumeId":%q,"capacityRange":{"requiredBytes":"134217728"}`, id)
	n.controller("ControllerExpandVolume", "{"+size+"}", &struct{}{})
	n.node("Node/NodeExpandVolume", `{"volumePath":"/run/pod/1/mount",`+size+"}")
	if kib := n.Run("df -k /run/pod/1/mount | tail -n 1 | awk '{print $2}'"); len(kib) < 6 {
		t.Errorf("the file system has %s KiB after its growth to 128 MiB", kib)
	}
	where := fmt.Sprintf(`{"volumeId":%q,"volumePath":"/run/pod/1/mount"}`, id)
	if out := n.node("Node/NodeGetVolumeStats", where); !strings.Contains(out, "INODES") {
		t.Errorf("stats: %s", out)
	}
	if out := n.node("Node/NodeGetVolumeHealth", fmt.Sprintf(`{"volumeId":%q}`, id)); strings.Contains(out, "reason") {
		t.Errorf("health: %s", out)
	}

	// A monitoring pod has private copies of all mounts.
	n.Run("unshare -m --propagation private sh -c 'echo $$ > /tmp/agent.pid; exec sleep 1000000' > /dev/null 2>&1 &")
	n.until("the copy of the mount", "grep -q /run/stage /proc/$(cat /tmp/agent.pid)/mounts && [ -s /tmp/agent.pid ]")
	n.node("Node/NodeUnpublishVolume", fmt.Sprintf(`{"volumeId":%q,"targetPath":"/run/pod/1/mount"}`, id))
	n.node("Node/NodeUnstageVolume", "{"+stage+"}")
	n.kill("$(cat /tmp/agent.pid)")
	if left := n.Run("ls -d /run/stage /run/pod/1; ls /run/pod/1; firn attach ls --json"); left !=
		"/run/pod/1\n/run/stage\n[]" {
		t.Errorf("after the volume was unstaged: %s", left)
	}

	// Read-only, and with the data of before.
	n.node("Node/NodeStageVolume", "{"+stage+","+mounted+"}")
	n.node("Node/NodePublishVolume", `{"readonly":true,`+publish+"}")
	if out, exit := n.Try("cat /run/pod/1/mount/f /run/pod/1/mount/g; touch /run/pod/1/mount/h"); exit == 0 ||
		!strings.HasPrefix(out, "kept\nmeanwhile\n") {
		t.Errorf("read-only: exit %d, %s", exit, out)
	}

	n.clone(id)
	n.interruptedMkfs("ext4")
	n.interruptedMkfs("xfs")
	n.rawVolume()
	n.rawReaders()
	n.lost(id)
	n.cleanMove()
	n.manyDevices()
	if long {
		n.sanity()
	}
}

// smallKeeper waits for a keeper of the only device. It must take little memory of its own. All of its code
// must be in memory nevertheless.
func (n *csiNode) smallKeeper() {
	// Until the keeper has written the device's state, that names the previous process.
	n.until("a process that keeps the device",
		`[ -e "/proc/$(firn attach ls --json | awk '/"pid":/ {print $2 + 0}')/exe" ]`)
	var private, code, resident int
	out := n.Run(fmt.Sprintf(`cd /proc/%d; awk '/^RssAnon/ {print $2}' status
		awk '/ r-xp .*firn/ {on = 1} on && /^(Size|Rss):/ {print $2} /^VmFlags/ {on = 0}' smaps`, n.theAttached().PID))
	if _, err := fmt.Sscan(out, &private, &code, &resident); err != nil || private > 24<<10 || resident != code {
		n.t.Errorf("the keeper has %d KiB of its own, and %d of %d KiB of its code: %v", private, resident, code, err)
	}
	process.Measured(n.t, "with one device, the keeper has %.1f MiB of its own", float64(private)/1024)
}

// clone mounts a larger copy of a mounted volume beside it, on the same node.
func (n *csiNode) clone(id string) {
	var taken struct{ Snapshot struct{ SnapshotID string } }
	n.controller("CreateSnapshot", fmt.Sprintf(`{"name":"snapshot-1","sourceVolumeId":%q}`, id), &taken)
	var created struct{ Volume struct{ VolumeID string } }
	n.controller("CreateVolume", fmt.Sprintf(`{"name":"pvc-clone","capacityRange":{"requiredBytes":"268435456"},
		"volumeContentSource":{"snapshot":{"snapshotId":%q}},%s]}`, taken.Snapshot.SnapshotID,
		strings.Replace(mounted, `"volumeCapability":`, `"volumeCapabilities":[`, 1)), &created)
	stage := fmt.Sprintf(`"volumeId":%q,"stagingTargetPath":"/run/clone"`, created.Volume.VolumeID)
	n.node("Node/NodeStageVolume", "{"+stage+","+mounted+"}")
	out := n.Run("cat /run/clone/f; df -k /run/clone | tail -n 1 | awk '{print ($2 > 200000)}'")
	if out != "kept\n1" {
		n.t.Errorf("the clone has %q", out)
	}
	n.node("Node/NodeUnstageVolume", "{"+stage+"}")
	n.controller("DeleteVolume", fmt.Sprintf(`{"volumeId":%q}`, created.Volume.VolumeID), &struct{}{})
	n.controller("DeleteSnapshot", fmt.Sprintf(`{"snapshotId":%q}`, taken.Snapshot.SnapshotID), &struct{}{})
}

// interruptedMkfs kills the first mkfs of a volume. The next call repeats it, and no later one does.
func (n *csiNode) interruptedMkfs(fileSystem string) {
	use := strings.Replace(mounted, "ext4", fileSystem, 1)
	stage := fmt.Sprintf(`"volumeId":%q,"stagingTargetPath":"/run/new"`, n.create("pvc-"+fileSystem, use))
	mkfs := n.Run("which mkfs." + fileSystem)
	aside := "/tmp/" + filepath.Base(mkfs)
	n.Run(fmt.Sprintf(`cp %[1]s %[2]s; rm %[1]s
		printf '#!/bin/sh\nexec strace -o /dev/null -e inject=pwrite64:when=30:signal=KILL %[2]s "$@"' > %[1]s
		chmod +x %[1]s`, mkfs, aside))
	if out, exit := n.tryNode("Node/NodeStageVolume", "{"+stage+","+use+"}"); exit == 0 ||
		!strings.Contains(out, "killed") {
		n.t.Fatalf("mkfs was not killed: %s", out)
	}
	n.Run("mv " + aside + " " + mkfs)
	for _, lines := range []string{"1", "2"} {
		n.node("Node/NodeStageVolume", "{"+stage+","+use+"}")
		n.prints("echo kept >> /run/new/f; wc -l < /run/new/f", lines)
		n.node("Node/NodeUnstageVolume", "{"+stage+"}")
	}
}

// cleanMove unstages a volume with TLS. Its release is then not logged as a cut-off.
func (n *csiNode) cleanMove() {
	secured := &csiNode{Guest: n.Guest, server: securedServer(n.t, n.Guest, "--log-level", "info", "--volume", "v=8M")}
	n.kill("$(cat /tmp/csi.pid)")
	secured.startNode(" --nbd-tls-ca /etc/cert.pem --nbd-tls-cert /etc/cert.pem --nbd-tls-key /etc/key.pem")
	const stage = `"volumeId":"v","stagingTargetPath":"/run/raw"`
	process.Until(n.t, "a clean move in the log", func() bool { // the gateway notes a detach in the background
		n.node("Node/NodeStageVolume", "{"+stage+","+rawUse+"}")
		n.node("Node/NodeUnstageVolume", "{"+stage+"}")
		secured.server.Command("volume", "release", "v", "--yes")
		return strings.Contains(secured.server.Stderr.String(), "released after a clean detach")
	})
	n.kill("$(cat /tmp/csi.pid)")
	n.startNode("")
}

// sanity runs all tests of the CSI project, with real devices and mounts.
func (n *csiNode) sanity() {
	n.Run("kill $(cat /tmp/csi.pid)")
	n.until("the end of the driver", "! kill -0 $(cat /tmp/csi.pid) 2> /dev/null")
	n.startNode(" --controller --registered-only --insecure --api " + inGuest(n.server.API))
	for _, kind := range []string{"mount", "block"} {
		n.Run(`csi-sanity --csi.endpoint unix:/run/csi.sock --csi.testvolumesize 67108864 \
			--csi.testvolumeexpandsize 134217728 --csi.mountdir /run/sanity --csi.stagingdir /run/sanity-stage \
			--ginkgo.v --csi.testvolumeaccesstype ` + kind)
	}
}

// rawVolume publishes a raw block volume. What a pod wrote there is never replaced by a file system.
func (n *csiNode) rawVolume() {
	id := n.create("pvc-raw", rawUse)
	stage := fmt.Sprintf(`"volumeId":%q,"stagingTargetPath":"/run/raw"`, id)
	n.Run("mkdir /run/raw")
	n.node("Node/NodeStageVolume", "{"+stage+","+rawUse+"}")
	n.node("Node/NodePublishVolume", "{"+stage+`,"targetPath":"/run/pod/3/device",`+rawUse+"}")
	n.Run("[ -b /run/pod/3/device ]; echo data | dd of=/run/pod/3/device bs=4k conv=sync,fsync 2> /dev/null")
	n.node("Node/NodeUnpublishVolume", fmt.Sprintf(`{"volumeId":%q,"targetPath":"/run/pod/3/device"}`, id))
	n.node("Node/NodeUnstageVolume", "{"+stage+"}")
	if out, exit := n.tryNode("Node/NodeStageVolume", "{"+stage+","+mounted+"}"); exit == 0 ||
		!strings.Contains(out, "has data, but no file system") {
		n.t.Errorf("a file system on top of data: %s", out)
	}
	n.Run("! firn attach ls | grep " + id)
}

// loops counts the loop devices that are in use.
const loops = "ls -d /sys/block/loop*/loop 2> /dev/null | wc -l"

// rawReaders gives a raw block volume to pods that may only read it, beside one that writes.
func (n *csiNode) rawReaders() {
	id := n.create("pvc-readers", rawUse)
	stage := fmt.Sprintf(`"volumeId":%q,"stagingTargetPath":"/run/raw"`, id)
	publish := func(pod, mode, more string) string {
		return fmt.Sprintf(`csicall /run/csi.sock Node/NodePublishVolume '{%s,"targetPath":"/run/pod/%s",%s%s}'`,
			stage, pod, strings.Replace(rawUse, "SINGLE_NODE_WRITER", "SINGLE_NODE_"+mode, 1), more)
	}
	unpublish := func(pod string) {
		n.node("Node/NodeUnpublishVolume", fmt.Sprintf(`{"volumeId":%q,"targetPath":"/run/pod/%s"}`, id, pod))
	}
	write := func(pod, text string) string {
		return "echo " + text + " | dd of=/run/pod/" + pod + " bs=4k conv=sync,fsync,notrunc"
	}
	read := func(pod string) string { return "dd if=/run/pod/" + pod + " bs=4k count=1 2> /dev/null | head -n 1" }
	const readOnly = `,"readonly":true`
	n.node("Node/NodeStageVolume", "{"+stage+","+rawUse+"}")
	n.Run(publish("flag", "MULTI_WRITER", readOnly))
	n.refused(publish("alone", "SINGLE_WRITER", ""), "already in use at /run/pod/flag")
	n.Run(publish("flag", "MULTI_WRITER", readOnly))
	n.refused(publish("flag", "MULTI_WRITER", ""), "AlreadyExists")
	n.Run(publish("mode", "READER_ONLY", ""))
	n.Run(publish("writer", "MULTI_WRITER", ""))
	n.prints(loops, "2")
	n.Run(write("writer", "written"))
	for _, pod := range []string{"flag", "mode"} {
		n.refused(write(pod, "spoiled"), "")
		n.refused("blockdev --setrw /run/pod/"+pod+"; "+write(pod, "spoiled"), "")
		n.refused("blkdiscard -f /run/pod/"+pod, "")
		// Some kernels take such a write into the page cache, and fail it later.
		n.Try("fio --name=m --ioengine=mmap --rw=write --size=4k --end_fsync=1 --filename=/run/pod/" + pod)
		n.prints("sync; "+read("writer"), "written")
	}

	// The next driver knows the readers, too.
	n.kill("$(cat /tmp/csi.pid)")
	n.startNode("")
	size := fmt.Sprintf(`"volumeId":%q,"capacityRange":{"requiredBytes":"134217728"}`, id)
	n.controller("ControllerExpandVolume", "{"+size+"}", &struct{}{})
	n.node("Node/NodeExpandVolume", `{"volumePath":"/run/pod/writer",`+size+"}")
	n.prints("for pod in flag mode; do blockdev --getsize64 /run/pod/$pod; done", "134217728\n134217728")
	unpublish("flag")
	n.prints("blockdev --flushbufs /run/pod/mode; "+read("mode"), "written")
	unpublish("mode")
	unpublish("writer")
	n.until("the end of the loop devices", "[ $("+loops+") = 0 ]")
	n.node("Node/NodeUnstageVolume", "{"+stage+"}")
}

// lost unpublishes a volume from a node that still uses it, as after its loss. The node can write no
// more, and the volume is free.
func (n *csiNode) lost(id string) {
	n.controller("ControllerUnpublishVolume", fmt.Sprintf(`{"volumeId":%q,"nodeId":%q}`, id, n.Run("hostname")),
		&struct{}{})
	n.until("the end of the device", "! firn attach ls | grep -q "+id)
	if out, exit := n.Try("echo late > /run/stage/late && sync /run/stage/late"); exit == 0 {
		n.t.Errorf("a node that lost the volume writes on: %s", out)
	}
	n.node("Node/NodeUnpublishVolume", fmt.Sprintf(`{"volumeId":%q,"targetPath":"/run/pod/1/mount"}`, id))
	n.node("Node/NodeUnstageVolume", fmt.Sprintf(`{"volumeId":%q,"stagingTargetPath":"/run/stage"}`, id))
	n.controller("DeleteVolume", fmt.Sprintf(`{"volumeId":%q}`, id), &struct{}{})
}
