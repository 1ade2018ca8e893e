//go:build system || long

package guest

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/internal/testtag"
	"firn.io/firn/test/process"
)

// TestMain builds firn without cgo, so that it also runs in the guest.
func TestMain(m *testing.M) { os.Exit(process.Main(m)) }

// long reports whether the long variants run.
var long = testtag.Long

// inGuest translates an address on the host's loopback to the one that the guest uses.
func inGuest(addr string) string { return HostAddr + addr[strings.LastIndex(addr, ":"):] }

// gateways starts an etcd, nodes and two gateways on the host. flags returns the flags of gateway
// i.
func gateways(t testing.TB, nodes int, flags func(i int) []string) (both [2]*process.Role) {
	t.Helper()
	dir := t.TempDir()
	_, etcd := process.Etcd(t, filepath.Join(dir, "etcd"))
	for i := range nodes {
		process.Node(t, etcd, i+1, "--disk", fmt.Sprintf("%s/node%d=20G", dir, i+1))
	}
	for i := range both {
		both[i] = process.Gateway(t, etcd, dir, fmt.Sprint("gw", i+1), flags(i)...)
	}
	return both
}

// until repeats a script until it succeeds. It prints while it waits, so that it does not count as
// a command without progress.
func (g *Guest) until(what, script string) {
	g.t.Helper()
	out, exit := g.Try(fmt.Sprintf(`now() { cut -d . -f 1 /proc/uptime; }
end=$(($(now)+%d))
until { %s; }; do
	[ $(now) -gt $end ] && exit 1
	echo waiting
	usleep 200000
done`, int(process.Patience.Seconds()), script))
	if exit != 0 {
		state, _ := g.Try("exec 2> /dev/null; firn attach ls; systemctl --no-pager --failed; systemctl --no-pager list-jobs; multipathd show paths; multipath -ll; iscsiadm -m session -P 1; dmesg | tail -n 40")
		g.t.Fatalf("waited in vain for %s\n%s\n%s", what, out, state)
	}
}

// kill sends SIGKILL to the processes that the shell expands pids to, and waits for their end. There must
// be at least one. A process may be listed twice, or end by itself meanwhile.
func (g *Guest) kill(pids string) {
	g.t.Helper()
	list := g.Run("echo " + pids)
	if list == "" {
		g.t.Fatalf("no process to kill: %s", pids)
	}
	g.Try("kill -KILL " + list)
	g.until("the end of "+pids,
		"(for p in "+list+"; do ! grep -qs '^State:.[^Z]' /proc/$p/task/*/status || exit 1; done)")
}

// storageGuest boots a guest with the programs and modules that the NBD tests need.
func storageGuest(t testing.TB, cfg Config) *Guest {
	t.Helper()
	cfg.Programs = append(cfg.Programs, "nbd-client", "mkfs.ext4", "e2fsck", "resize2fs", "mkfs.xfs", "xfs_repair",
		"xfs_growfs", "fio", "blkdiscard", "fstrim", "findmnt")
	if cfg.Files == nil {
		cfg.Files = map[string]string{}
	}
	cfg.Files["/bin/firn"] = process.Firn
	cfg.Modules = append(cfg.Modules, "nbd", "xfs")
	g := Boot(t, cfg)
	g.Run("modprobe xfs")
	return g
}
