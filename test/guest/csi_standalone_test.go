//go:build system || long

package guest

import (
	"flag"
	"fmt"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

const standaloneKeeper = "csi keeper /run/firn/attach --standalone"

// container runs firn as process 1 of new pid and mount namespaces, so that all its children die with it. Its id is
// in /tmp/NAME.pid. container returns once its log has the text ready.
func (n *csiNode) container(name, args, ready string) {
	n.t.Helper()
	n.Run(fmt.Sprintf(`mount --make-shared /run; : > /tmp/%[1]s.log
		/bin/unshare -p -f -m --propagation unchanged sh -c 'read pid rest < /proc/self/stat; echo $pid > /tmp/%[1]s.pid
			mount -t proc proc /proc; exec firn %[2]s' >> /tmp/%[1]s.log 2>&1 &`, name, args))
	n.t.Log("started firn", args)
	n.t.Cleanup(func() {
		if n.t.Failed() {
			n.t.Log(n.Try("tail -n 15 /tmp/" + name + ".log /run/firn/fs/*.log"))
		}
	})
	n.until(ready, fmt.Sprintf("grep -q '%s' /tmp/%s.log", ready, name))
}

// replaceDriver kills the driver, and starts another one in a container.
func (n *csiNode) replaceDriver(flags string) {
	n.t.Helper()
	n.kill("$(cat /tmp/csi.pid)")
	n.container("csi", "csi --node --endpoint unix:///run/csi.sock "+flags, "driver is ready")
}

// TestCSIStandaloneKeeper checks that I/O over TLS and to shared files does not depend on the driver's container.
func TestCSIStandaloneKeeper(t *testing.T) {
	files := process.Up(t, t.TempDir())
	files.Command("fs", "create", "home", "320M", "--snapshots", "none")
	n := csiGuest(t, files, Config{MemoryMiB: 1024, Modules: []string{"nfsd", "nfsv4"},
		Programs: []string{"unshare"}})
	secured := securedServer(t, n.Guest, "--volume", "old=8M", "--volume", "new=8M")
	api := " --insecure --api " + inGuest(files.API)
	n.Run("firn fs serve home --gateway " + inGuest(files.NBD) + api + " > /tmp/fs.log 2>&1 &")
	flags := "--nbd-tls-ca /etc/cert.pem --nbd-tls-cert /etc/cert.pem --nbd-tls-key /etc/key.pem --gateway " +
		inGuest(secured.NBD) + api
	const (
		external    = " --external-keeper"
		folder      = `"volumeId":"home/'$v'","stagingTargetPath":"/run/csi.firn.io/'$v'"`
		stageFolder = `mkdir -p /run/csi.firn.io/$v; csicall /run/csi.sock Node/NodeStageVolume '{` + folder +
			`,"volumeCapability":{"mount":{},"accessMode":{"mode":"MULTI_NODE_MULTI_WRITER"}}}'`
		use         = useEach + "; dd if=/tmp/data of=/run/csi.firn.io/$v/f bs=512k conv=fsync; cmp /tmp/data /run/csi.firn.io/$v/f"
		relays      = `ps -o pid,args | grep '[f]s mount home'`
		connections = relays + `; grep -E '"(incarnation|reconnects)"' /run/firn/attach/*.json`
	)
	both := []string{"old", "new"}

	// An upgrade from a driver that has the keeper in its own container.
	n.replaceDriver(flags)
	n.until("the shared folder", "v=old; "+stageFolder)
	n.each(both[:1], stageEach)
	n.container("keeper", standaloneKeeper, "another keeper runs")
	n.replaceDriver(flags + external)
	n.until("the keeper", "grep -q 'keeper is ready' /tmp/keeper.log")
	n.each(both[1:], stageEach+"; "+stageFolder)
	n.each(both, use)

	n.theKeeper(2)
	for _, pid := range strings.Fields(n.Run("cat /tmp/keeper.pid; " + relays + " | awk '{print $1}'")) {
		n.Run("grep -A 30 ' r-xp .*firn' /proc/" + pid + "/smaps | grep -m 1 VmFlags | grep -w lo") // locked
	}
	before := n.Run(connections)
	n.kill("$(cat /tmp/csi.pid)")
	n.each(both, use)
	secured.Command("volume", "resize", "new", "16M")
	n.until("growth without a driver", "[ $(blockdev --getsize64 /dev/firn/new) = 16777216 ]")
	n.replaceDriver(flags + external)
	n.each(both, stageEach+"; "+use)
	n.prints(connections, before)

	// Without a keeper, I/O waits, and nothing is unmounted.
	n.Run("kill $(cat /tmp/keeper.pid)")
	n.until("the keeper's end", "[ ! -e /proc/$(cat /tmp/keeper.pid) ]")
	waiting := n.Start("set -e; v=old; " + use)
	n.refused("v=new; "+stageEach, "check the node's firn-csi-keeper pod")
	n.container("keeper", standaloneKeeper, "keeper is ready")
	waiting.OK()
	n.each(both, "grep -q /run/csi.firn.io/$v /proc/mounts; "+use)

	// If the keeper stays away, the driver starts one.
	n.kill("$(cat /tmp/keeper.pid)")
	n.until("the driver's own keeper", "grep -q 'has started a keeper' /tmp/csi.log")
	n.each(both, use)

	n.each(both, unstageEach+"; csicall /run/csi.sock Node/NodeUnstageVolume '{"+folder+"}'")
	n.prints("firn attach ls --json", "[]")
	n.until("the end of the relays", "! "+relays)
}

var nodeVolumes = flag.Int("volumes", 500, "how many volumes TestCSIMemory stages")

// TestCSIMemory checks what the driver and the keeper take on a node that has joined a cluster, and so uses TLS.
func TestCSIMemory(t *testing.T) {
	cluster := newNeighbours(t)
	n := csiGuest(t, process.Up(t, t.TempDir()), Config{MemoryMiB: 3072, Programs: []string{"unshare"}, Args: []string{
		"-netdev", "tap,id=cluster,script=no,downscript=no,ifname=" + cluster.name,
		"-device", "virtio-net-pci,netdev=cluster,romfile=,mac=" + clusterCard}})
	cluster.plug(n.Guest)
	cluster.up("--nbd-connections 2048")
	n.Run("card=$(grep -l " + clusterCard + ` /sys/class/net/*/address | cut -d / -f 5)
		ip address add 10.77.0.1/24 dev $card; ip link set $card up`)
	n.Run("firn join --profile /profile " + cluster.run("invite --client --admin --address 10.77.0.2"))
	n.container("keeper", standaloneKeeper, "keeper is ready")
	n.replaceDriver("--profile /profile --external-keeper")
	var volumes []string
	for i := range *nodeVolumes {
		volumes = append(volumes, fmt.Sprint("v", i))
		cluster.run("volume create " + volumes[i] + " 8M")
	}
	all := "for v in " + strings.Join(volumes, " ") + "; do "
	measure := func(when string) {
		t.Helper()
		keeper, driver := n.usageOf("$(cat /tmp/keeper.pid)"), n.usageOf("$(cat /tmp/csi.pid)")
		var sum int // Pss counts the pages that both use once
		out := n.Run(`for p in keeper csi; do cat /proc/$(cat /tmp/$p.pid)/smaps_rollup; done |
			awk '/^Pss:/ {sum += $2} END {print sum}'`)
		if _, err := fmt.Sscan(out, &sum); err != nil {
			t.Fatalf("%q: %v", out, err)
		}
		process.Measured(t, "%d volumes with TLS, %s: %.1f MiB (keeper %.1f with %d threads, driver %.1f, program %.1f)",
			len(volumes), when, float64(sum)/1024, float64(keeper.own)/1024, keeper.threads, float64(driver.own)/1024,
			float64(sum-keeper.own-driver.own)/1024)
		if sum > 100<<10 {
			t.Errorf("%s: %d KiB", when, sum)
		}
	}
	atOnce := func(script string) {
		t.Helper()
		n.Run(all + "{ " + script + `; echo $v; } & jobs="$jobs $!"; done; for j in $jobs; do wait $j; done`)
	}
	const read = "dd if=/dev/firn/$v bs=256k count=1 iflag=direct status=none | cmp - /tmp/data"
	measure("before any is staged")
	for some := range slices.Chunk(volumes, 10) { // a busy guest may time out, so repeat as kubelet does
		n.until("staging", "csicall /run/csi.sock Node/NodeStageVolume $(for v in "+strings.Join(some, " ")+
			`; do echo '{"volumeId":"'$v'","stagingTargetPath":"/run/raw",`+rawUse+`}'; done)`)
	}
	n.prints(`grep -l '"tls": true' /run/firn/attach/*.json | wc -l`, fmt.Sprint(len(volumes)))
	measure("staged")
	n.Run("head -c 262144 /dev/urandom > /tmp/data")
	atOnce("dd if=/tmp/data of=/dev/firn/$v bs=256k oflag=direct status=none; " + read)
	measure("after I/O on all at once")
	n.kill("$(cat /tmp/keeper.pid)")
	n.container("keeper", standaloneKeeper, "keeper is ready")
	atOnce(read)
	measure("after a new keeper has taken them over")
}
