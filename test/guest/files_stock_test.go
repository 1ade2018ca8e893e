//go:build suites

package guest

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// stockStart starts Debian's NFS server with its daemons, on an XFS like Firn's. Each of /mnt/stock1 and
// /mnt/stock2 is a client of its own, because it has its own host name and address of the server.
const stockStart = `set -e
modprobe nfsd; modprobe nfsv4
mkfs.xfs -q -K -s size=4096 /dev/vda
mkdir -p /srv /var/lib/nfs/rpc_pipefs /var/lib/nfs/nfsdcld; touch /var/lib/nfs/etab /var/lib/nfs/rmtab
mount /dev/vda /srv
mount -t nfsd nfsd /proc/fs/nfsd
mount -t rpc_pipefs sunrpc /var/lib/nfs/rpc_pipefs
nfsdcld
exportfs -i -o rw,sync,no_root_squash,no_subtree_check,fsid=0 127.0.0.0/8:/srv
rpc.mountd -N 3
rpc.nfsd -N 3 8
for c in 1 2; do
	mkdir /mnt/stock$c
	/bin/unshare -u sh -ec "hostname stock$c
		/gnu/mount -t nfs4 -o nosuid,nodev,vers=4.2,addr=127.0.0.$c,clientaddr=127.0.0.1 stock:/ /mnt/stock$c"
done`

// bootBesideStock creates the file system home, and boots a guest that has the stock NFS server's on
// /mnt/stock1 and /mnt/stock2. That server's package is unpacked and not installed, because that would start
// it on the host.
func bootBesideStock(t *testing.T, cfg Config) (*fileGuest, *process.Role) {
	const gib = 8
	needPackages(t, "libevent-core-2.1-7", "libsqlite3-0", "libtirpc3", "libwrap0", "netbase", "xfsprogs")
	root, err := findPackage("nfs-kernel-server")
	if err != nil {
		t.Fatal(err)
	}
	for _, program := range []string{"exportfs", "rpc.mountd", "rpc.nfsd", "nfsdcld"} {
		cfg.Files["/bin/"+program] = filepath.Join(root, "usr/sbin", program)
	}
	cfg.Files["/gnu/mount"] = "/bin/mount"
	for _, file := range []string{"/etc/netconfig", "/etc/services", "/etc/protocols"} {
		cfg.Files[file] = file
	}
	disk := filepath.Join(t.TempDir(), "disk")
	if err := os.WriteFile(disk, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Truncate(disk, gib<<30); err != nil {
		t.Fatal(err)
	}
	cluster := process.Up(t, t.TempDir())
	cluster.Command("fs", "create", "home", fmt.Sprint(gib, "G"))
	cfg.CPUs, cfg.MemoryMiB, cfg.Disks = 1, 2048, []string{disk}
	cfg.Texts["/stock"] = stockStart
	g := bootFileGuest(t, cluster, cfg)
	g.Run("sh /stock")
	return g, cluster
}

// needPackages fails the test unless the host has these Debian packages.
func needPackages(t *testing.T, names ...string) {
	t.Helper()
	lack := slices.DeleteFunc(slices.Clone(names), func(name string) bool {
		return strings.Contains(process.Try(t, "dpkg-query", "-W", "-f", "${Status}", name).Stdout, "ok installed")
	})
	if len(lack) > 0 {
		t.Fatalf("packages are missing: apt-get install %s", strings.Join(lack, " "))
	}
}
