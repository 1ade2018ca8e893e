//go:build system || long

package guest

import (
	"cmp"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net"
	"strings"
	"testing"
	"time"

	"firn.io/firn/test/faultproxy"
	"firn.io/firn/test/process"
)

// fileServer is a `firn fs serve` in namespaces of its own, with its own way to the gateway.
type fileServer struct {
	name, addr string
	link       *faultproxy.Proxy
	// gateway is that of link, and tls is fileTLS, unless a test changes them.
	gateway, tls string
}

// fileGuest is a guest with two file servers, and with /mnt/1 and /mnt/2 as two clients: each mount is
// an NFS client of its own.
type fileGuest struct {
	*Guest
	a, b *fileServer
}

const (
	fileTLS     = " --tls-cert /etc/fs.pem --tls-key /etc/fs.pem --tls-ca /etc/fs.pem"
	fileServers = " --server 127.0.0.1:7421,127.0.0.1:7422" + fileTLS
)

// fileWriter is client $1. In each round it writes a file, and raises a shared counter under a lock.
// /tmp/done.$1 has the last round that was confirmed.
const fileWriter = `set -e
cd /mnt/$1
n=0
until [ -e /tmp/stop ]; do
	n=$((n+1))
	{ echo $1.$n; cat /tmp/seed; } | dd of=file.$1.$n bs=64k conv=fsync status=none
	/bin/flock lock sh -ec 'n=$(cat counter); echo $((n+1)) > counter'
	echo $n > /tmp/next.$1; mv /tmp/next.$1 /tmp/done.$1
	echo .
	sleep 1
done`

// fileHolder keeps a lock and a deleted file until the end. A write fails if its lock was lost.
const fileHolder = `set -e
exec 8> /mnt/1/held; /bin/flock 8
echo gone > /mnt/1/deleted; exec 7< /mnt/1/deleted; rm /mnt/1/deleted
echo holding
until [ -e /tmp/stop ]; do sleep 1; echo .; done
echo kept | dd conv=fsync status=none >&8
[ "$(cat <&7)" = gone ]`

// blockedTasks prints where in the kernel the threads wait that cannot be interrupted.
const blockedTasks = `for status in $(grep -ls '^State:.D' /proc/[0-9]*/task/*/status); do
	echo $status $(cat ${status%/*}/comm) $(cut -d ' ' -f 2 ${status%/*}/stack)
done`

// selfSigned returns a certificate for 127.0.0.1 that is its own authority, with its key.
func selfSigned(t *testing.T) string {
	public, key, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}
	template := &x509.Certificate{IPAddresses: []net.IP{{127, 0, 0, 1}}, IsCA: true, BasicConstraintsValid: true,
		NotBefore: time.Now().AddDate(0, 0, -2), NotAfter: time.Now().AddDate(1, 0, 0)}
	cert, err := x509.CreateCertificate(rand.Reader, template, template, public, key)
	if err != nil {
		t.Fatal(err)
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		t.Fatal(err)
	}
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert})) +
		string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}))
}

// bootFileGuest adds what servers and clients need to cfg, whose Texts must not be nil.
func bootFileGuest(t *testing.T, cluster *process.Role, cfg Config) *fileGuest {
	cfg.MemoryMiB = cmp.Or(cfg.MemoryMiB, 1280)
	cfg.Modules = append(cfg.Modules, "nfsd", "nfsv4")
	cfg.Programs = append(cfg.Programs, "unshare", "nsenter")
	cfg.Texts["/etc/fs.pem"] = selfSigned(t)
	g := &fileGuest{Guest: storageGuest(t, cfg), a: &fileServer{name: "a", addr: "127.0.0.1:7421"},
		b: &fileServer{name: "b", addr: "127.0.0.1:7422"}}
	t.Cleanup(func() {
		if t.Failed() || testing.Verbose() {
			logs, _ := g.Try("tail -n 40 /tmp/*.log /run/firn/fs/*.log; dmesg | tail -n 40; ps | grep -v ']$'\n" +
				blockedTasks)
			t.Log(logs)
		}
	})
	for _, s := range []*fileServer{g.a, g.b} {
		var err error
		if s.link, err = faultproxy.New(cluster.NBD); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(s.link.Close)
		s.gateway, s.tls = inGuest(s.link.Addr()), fileTLS
		g.Run(fmt.Sprintf("/bin/unshare -m -u sh -c 'hostname %[1]s; echo $$ > /tmp/%[1]s.machine; exec sleep 1d' &"+
			" until [ -s /tmp/%[1]s.machine ]; do usleep 50000; done", s.name))
	}
	return g
}

// on returns a command that runs on the machine of s.
func (s *fileServer) on(command string) string {
	return fmt.Sprintf("/bin/nsenter -m -u -t $(cat /tmp/%s.machine) %s", s.name, command)
}

func (s *fileServer) serve(name string) string {
	return s.on(fmt.Sprintf("firn fs serve %s --listen %s --gateway %s --run-dir /run/%s%s", name, s.addr,
		s.gateway, s.name, s.tls))
}

func (s *fileServer) cutOff() {
	s.link.Set(faultproxy.Refuse, 0)
	s.link.Cut()
}

func (s *fileServer) rejoin() { s.link.Set(faultproxy.Pass, 0) }

// start starts a server, and waits until it has a role.
func (g *fileGuest) start(s *fileServer, role string) {
	g.t.Helper()
	g.Run(fmt.Sprintf("%s >> /tmp/%[2]s.log 2>&1 & echo $! > /tmp/%[2]s.pid", s.serve("home"), s.name))
	g.awaitRole(s, role)
}

func (g *fileGuest) awaitRole(s *fileServer, role string) {
	g.t.Helper()
	g.until(s.name+" as "+role, fmt.Sprintf(
		`firn fs status home --json --server %s%s 2>&1 | grep -q '"role": "%s"' || ! sleep 1`, s.addr, s.tls, role))
}

func (g *fileGuest) signal(s *fileServer, signal string) {
	g.t.Helper()
	g.Run(fmt.Sprintf("kill -%s $(cat /tmp/%s.pid)", signal, s.name))
}

// sweeper returns a command that prints the id of a server's second process.
func (s *fileServer) sweeper() string {
	return fmt.Sprintf(`$(ps -o pid,args | awk '/fs sweep \/run\/%s/ {print $1}')`, s.name)
}

// hideDevice hides the device of from on the machine of to, which shares its kernel. That lasts as long
// as the device.
func (g *fileGuest) hideDevice(from, to *fileServer) {
	g.t.Helper()
	g.Run(to.on("mount --bind /dev/null /sys/block/nbd$(cut -d ' ' -f 1 /run/" + from.name + "/home.fs/device)/backend"))
}

// standBy starts s while the other server has the volume.
func (g *fileGuest) standBy(s, other *fileServer) {
	g.t.Helper()
	g.hideDevice(other, s)
	g.start(s, "standby")
}

func (g *fileGuest) refused(command, want string) {
	g.t.Helper()
	if out, exit := g.Try(command); exit == 0 || !strings.Contains(out, want) {
		g.t.Errorf("%s: exit %d, and no %q in: %s", command, exit, want, out)
	}
}

// TestSharedFiles lets two clients write and lock while their server is lost in every way. No program
// may see an error, no lock may be lost, and all that was confirmed must be there at the end.
func TestSharedFiles(t *testing.T) {
	cluster := process.Up(t, t.TempDir(), "--volume", "other.fs=64M", "--tier", "file://"+t.TempDir(), "--memory", "0")
	created := process.Try(t, process.Firn, "fs", "create", "home", "320M", "--quota", "200M", "--api", cluster.API)
	if created.Exit != 0 || !strings.Contains(created.Stderr, "`firn volume set home.fs quota=none`") {
		t.Fatalf("a quota below the size: %+v", created)
	}
	cluster.Command("volume", "set", "home.fs", "quota=none")
	g := bootFileGuest(t, cluster, Config{Programs: []string{"flock", "fallocate"},
		Texts: map[string]string{"/writer": fileWriter, "/holder": fileHolder}})
	a, b := g.a, g.b
	g.Run("mkdir /mnt/1 /mnt/2 /mnt/3; dd if=/dev/urandom of=/tmp/seed bs=64k count=3 status=none")
	g.refused(strings.TrimSuffix(a.serve("home"), fileTLS)+" --listen :7421", "use --tls-cert")
	g.Run("mv /lib/modules /lib/away")
	g.refused(a.serve("home"), "this kernel has no module nfsd")
	g.refused("firn fs mount home /mnt/1"+fileServers, "this kernel has no module nfsv4")
	g.Run("mv /lib/away /lib/modules")
	g.refused(a.serve("other"), "was not made by `firn fs create`")
	g.refused(a.serve("nothing"), "there is no file system nothing")
	g.refused("firn fs mount home /mnt/1"+fileServers, "no machine serves home")

	g.start(a, "serving")
	g.Run("firn fs mount home /mnt/1 --json" + fileServers + " > /tmp/mount.json; firn fs mount home /mnt/2" +
		fileServers + "; echo 0 > /mnt/1/counter")
	if out := g.Run("firn fs status home" + fileServers); !strings.Contains(out, "no server stands by") {
		t.Errorf("a single server: %s", out)
	}
	g.Run("grep -x 'write through' /sys/block/nbd$(cut -d ' ' -f 1 /run/a/home.fs/device)/queue/write_cache")
	g.until("more readahead", "grep -qx 1024 /sys/class/bdi/$(findmnt -no MAJ:MIN /mnt/1 | tr -d ' ')/read_ahead_kb")
	if ports := g.Run("netstat -ltn"); strings.Contains(ports, ":2049") {
		t.Errorf("an NFS port is open: %s", ports)
	}
	g.standBy(b, a)
	programs := []*Running{g.Start("sh /holder"), g.Start("sh /writer 1"), g.Start("sh /writer 2")}
	programs[0].Await("holding")
	// goOn waits for two more rounds of each writer, so that one of them has begun after the event.
	since := time.Now()
	goOn := func(event string) {
		t.Helper()
		for _, writer := range programs[1:] {
			writer.Await(writer.Output() + ".\n.\n")
		}
		if out, exit := g.Try("/bin/flock -n -E 9 /mnt/2/held true"); exit != 9 {
			t.Fatalf("after %s, the other client asks for the lock that is held: exit %d, %s", event, exit, out)
		}
		t.Logf("%s: over after %.0f s", event, time.Since(since).Seconds())
		since = time.Now()
	}
	goOn("the start")

	g.signal(a, "KILL")
	goOn("a killed process")
	g.awaitRole(b, "serving")
	g.standBy(a, b)

	// The hole begins and ends within blocks, which XFS zeroes only in its page cache.
	g.Run(`head -c 16384 /tmp/seed | dd of=/mnt/1/punched conv=fsync status=none
		/bin/fallocate -p -o 4000 -l 8388 /mnt/1/punched`)
	g.signal(b, "STOP")
	b.cutOff()
	goOn("a paused machine")
	g.Run("{ head -c 4000 /tmp/seed; head -c 8388 /dev/zero; head -c 16384 /tmp/seed | tail -c 3996; } | cmp - /mnt/2/punched")
	g.hideDevice(a, b)
	b.rejoin()
	g.signal(b, "CONT")
	g.awaitRole(b, "standby")
	g.Run("grep -q 'another host has taken the volume' /tmp/b.log")
	goOn("its return")

	a.cutOff()
	g.Run("kill -KILL " + a.sweeper() + " $(cat /tmp/a.pid)") // a thread may stay, waiting for the device
	goOn("a dead machine")
	a.rejoin()
	g.standBy(a, b)

	g.signal(b, "TERM")
	goOn("an orderly stop")
	g.until("the end of the server", "! kill -0 $(cat /tmp/b.pid) 2> /dev/null")
	g.Run("! " + b.on("grep /run/b/ /proc/mounts"))

	// Without a standby, the server keeps its place through an outage that is longer than a lease.
	a.cutOff()
	g.awaitRole(a, "waiting")
	g.Run("sleep 16")
	a.rejoin()
	goOn("an outage of the gateway")

	relay := g.Run(`awk '/"pid"/ {print $2+0}' /tmp/mount.json`)
	g.kill(relay)
	g.Run("firn fs mount home /mnt/1" + fileServers)
	goOn("a killed relay")

	var status struct {
		Servers []struct {
			Hosts     []string
			OpenFiles int `json:"open_files"`
		}
	}
	out := g.Run("firn fs status home --json" + fileServers)
	if err := json.Unmarshal([]byte(out), &status); err != nil || len(status.Servers[0].Hosts) != 1 ||
		status.Servers[0].OpenFiles < 2 {
		t.Errorf("status: %v, %s", err, out)
	}
	g.refused("firn fs umount /mnt/1", "is in use")
	g.Run("touch /tmp/stop")
	for _, p := range programs {
		p.OK()
	}

	// A full file system still changes its server, and grows.
	g.refused("/bin/fallocate -l 400M /mnt/1/large", "No space left")
	g.Run(`n=0; for size in 64M 8M 1M 64K 4K; do
		while /bin/fallocate -l $size /mnt/1/fill.$((n+=1)) 2> /dev/null; do echo .; done; done`)
	g.standBy(b, a)
	// The files go to the object store. The next server reads them from there.
	var tier struct {
		Cold int `json:"cold_bytes"`
	}
	out = cluster.Command("tier", "now", "home.fs", "--json")
	if err := json.Unmarshal([]byte(out), &tier); err != nil || tier.Cold < 2<<20 {
		t.Errorf("tier now: %v, %s", err, out)
	}
	g.signal(a, "TERM")
	g.Run("firn fs umount /mnt/1; umount /mnt/2; firn fs mount home /mnt/3 --wait 3m" + fileServers)
	g.until("a warning", "firn fs status home"+fileServers+" | grep -q 'firn fs resize'")
	cluster.Command("fs", "grow", "home", "800M")
	g.until("more space", "[ $(df -m /mnt/3 | awk 'END {print $4}') -gt 400 ]")

	// A new client of a new server has nothing in its cache.
	g.Run(`cd /mnt/3; /bin/fallocate -l 400M large
		[ $(cat counter) = $(($(cat /tmp/done.1) + $(cat /tmp/done.2))) ]; [ $(cat held) = kept ]
		for c in 1 2; do for n in $(seq $(cat /tmp/done.$c)); do
			{ echo $c.$n; cat /tmp/seed; } | cmp - file.$c.$n; echo .
		done; done`)
	if r := process.Try(t, process.Firn, "fs", "rm", "home", "--yes", "--api", cluster.API); r.Exit == 0 {
		t.Error("a file system that is served was removed")
	}
	g.Run("firn fs umount /mnt/3")
	g.signal(b, "TERM")
	g.until("the end of all servers and relays", "! pidof firn exe")
	g.Run("firn attach home.fs --gateway " + inGuest(cluster.NBD) + "; xfs_repair -n /dev/firn/home.fs; firn detach home.fs")
}
