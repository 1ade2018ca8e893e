//go:build system || long

package guest

import (
	"fmt"
	"net"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestClusterOnRoCE runs three nodes on NVMe drives, and a gateway, with soft RoCE between them. fio verifies its
// writes while each node is killed, and while the fabric goes down. etcd and fio run on the host.
func TestClusterOnRoCE(t *testing.T) {
	dir := t.TempDir()
	firn, err := process.InstallUCX(process.Firn, dir)
	if err != nil {
		t.Fatal(err)
	}
	_, etcd := process.Etcd(t, dir+"/etcd")
	nbd := process.Addr(t)
	_, port, _ := net.SplitHostPort(nbd)
	drives := []string{dir + "/1", dir + "/2", dir + "/3"}
	process.Run(t, "truncate", append([]string{"-s", "2G"}, drives...)...)
	g := roceGuest(t, Config{MemoryMiB: 3072, NVMe: drives, Ports: []string{port},
		Files: map[string]string{"/bin/firn": firn, "/bin/firn-ucx": firn + "-ucx"}})
	t.Cleanup(func() {
		if t.Failed() {
			log, _ := g.Try("tail -n 40 /run/*.log; firn status; dmesg | tail")
			t.Log(log)
		}
	})

	// Process 0 is the gateway.
	roles := []string{"gateway --id a --data /run/a --memory 0 --api 0.0.0.0:7400 --iscsi '' --nbd 0.0.0.0:" + port}
	for i := range drives {
		roles = append(roles, fmt.Sprintf("node --id %[1]d --listen 0.0.0.0:750%[1]d --disk %s", i+1, g.NVMe(i)))
	}
	running := make([]*Running, len(roles))
	start := func(i int) {
		running[i] = g.Start(onRoCE + fmt.Sprintf("ulimit -l unlimited; echo $$ > /run/%[1]d.pid; "+
			"exec firn %[2]s --json --http 127.0.0.1:760%[1]d --etcd http://%[3]s --insecure --rdma "+
			"--rdma-memory 32M 2>> /run/%[1]d.log", i, roles[i], inGuest(strings.TrimPrefix(etcd, "http://"))))
		running[i].Await(`"ready"`)
	}
	for _, i := range []int{1, 2, 3, 0} {
		start(i)
	}
	g.Run("firn volume create v 4M --replicas 3")

	// sum adds up a metric of the gateway.
	sum := func(metric string) string {
		return "$(wget -qO- http://127.0.0.1:7600/metrics | awk '/^" + metric + `/ {n += $NF} END {printf "%d", n}')`
	}
	sent := sum(`firn_rdma_bytes_total.what="sent"`)
	round := 0
	fio := func(args ...string) []string {
		return append([]string{"--name=job", "--ioengine=nbd", "--uri=nbd://" + nbd + "/v", "--rw=randwrite",
			"--bs=512k", "--iodepth=2", "--verify=pattern", fmt.Sprintf("--verify_pattern=0x%02x%%o", round),
			"--verify_fatal=1", "--verify_state_save=0"}, args...)
	}
	overRDMA := func() {
		t.Helper()
		before := g.Run("echo " + sent)
		process.Until(t, "writes over RDMA", func() bool {
			round++
			process.Run(t, "fio", fio()...)
			return g.Run("echo "+sent) != before
		})
	}
	underLoad := func(fault string) {
		t.Helper()
		overRDMA()
		injected := g.Start("n=" + sent + "; echo armed; while [ " + sent + " = $n ]; do :; done; " + fault)
		injected.Await("armed")
		process.Until(t, fault, func() bool {
			last := injected.Ended()
			round++
			process.Run(t, "fio", fio()...)
			return last
		})
		injected.OK()
		t.Log("verified during", fault)
	}
	recovered := func() {
		t.Helper()
		g.until("a healthy cluster", "firn health")
		process.Run(t, "fio", fio("--verify_only")...)
	}
	for i := 1; i < len(roles); i++ {
		underLoad(fmt.Sprintf("kill -KILL $(cat /run/%d.pid)", i))
		running[i].Wait()
		start(i)
		recovered()
	}
	underLoad("ip link set fabric down")
	g.until("the fallback", "firn status | grep 'gateway a .* tcp: '")
	g.Run("ip link set fabric up")
	recovered()
	overRDMA()
	for i, r := range running {
		if r.Ended() {
			t.Errorf("firn %s has ended", roles[i])
		}
	}
}
