//go:build system || long

package guest

import (
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// onRoCE begins a script whose programs use only soft RoCE. UCX would drop its packets without the last setting.
const onRoCE = "export UCX_TLS=rc UCX_NET_DEVICES=rxe0:1 UCX_UD_VERBS_ETH_DGID_CHECK=n; "

// roceGuest boots a guest with UCX, and with soft RoCE on the interface "fabric", which leads nowhere else.
func roceGuest(t *testing.T, cfg Config) *Guest {
	t.Helper()
	const libs = "/usr/lib/x86_64-linux-gnu/"
	providers, _ := filepath.Glob(libs + "libibverbs/librxe-*.so")
	for _, lib := range append(providers, libs+"ucx/libuct_ib.so.0") { // ldd does not show these
		cfg.Files[lib], cfg.Files[strings.TrimPrefix(lib, "/usr")] = lib, lib
	}
	cfg.Files["/etc/libibverbs.d/rxe.driver"] = "/etc/libibverbs.d/rxe.driver"
	cfg.Kernel, cfg.Programs = fullKernel, append(cfg.Programs, "rdma")
	cfg.Modules = []string{"crc32_generic", "dummy", "ib_uverbs", "rdma_rxe"}
	g := Boot(t, cfg)
	g.Run("for m in " + strings.Join(cfg.Modules, " ") + `; do modprobe $m; done
ip link add fabric type dummy; ip link set fabric mtu 4200 up; ip addr add 192.0.2.1/24 dev fabric
rdma link add rxe0 type rxe netdev fabric`)
	g.until("soft RoCE", "rdma link | grep ACTIVE")
	return g
}

// TestSoftRoCE runs the tests of UCX, among them the suite of all transports and the test of Go's heap.
func TestSoftRoCE(t *testing.T) {
	program := filepath.Join(t.TempDir(), "rdma.test")
	process.Run(t, "env", "CGO_ENABLED=1", "go", "test", "-vet=off", "-tags", "ucx", "-c", "-o", program,
		"firn.io/firn/cluster/transport/rdma")
	g := roceGuest(t, Config{Files: map[string]string{"/bin/rdma.test": program}})
	out := g.Run(onRoCE + "rdma.test -fabric rc -test.v -test.failfast -test.run UCX")
	if t.Log(out); !strings.Contains(out, "--- PASS: TestUCXReturnedPages") {
		t.Error("the test of the heap has not run")
	}
}
