package nfs

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"

	machine "firn.io/firn/host/attach"
	"firn.io/firn/host/remote"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/progress"
	"firn.io/firn/internal/textfmt"
)

const (
	// relayPort is the port of all relays; each has a loopback address of its own. Only root can listen
	// on it, so no user can stand in for a relay that has died.
	relayPort = 742
	// maxRelays limits the number of relays for one mount point. One serves the current mount. The others serve
	// earlier mounts that are still in use, for example through a bind mount.
	maxRelays = 64
	// firstUserPort is the first port that users can bind. The kernel's client uses one below it.
	firstUserPort = 1024
	// sourceEnd is appended to a file system's name to form the source that the mount table shows.
	sourceEnd = volumeEnd + ":/"
	// logDir holds the logs of relays.
	logDir = "/run/firn/fs"
	// readyEnv is set for a background process. It writes its outcome to its standard output.
	readyEnv = "FIRN_FS_READY"
	// goodbyeTime is how long the kernel may take to end its session after the last unmount.
	goodbyeTime = time.Minute
)

// MountOptions say what is mounted, and how.
type MountOptions struct {
	// Name is that of the file system, and Dir the mount point.
	Name, Dir string
	// Servers are the servers to contact first. If there are none, the cluster is asked.
	Servers []string
	// UseAPI allows asking the cluster for further servers although Servers names some.
	UseAPI   bool
	ReadOnly bool
	// Wait is how long to keep trying if no machine serves at first.
	Wait time.Duration
	// LogLevel is that of the background process.
	LogLevel string
}

// mountOp is a mount, in its relay or in the process that starts the relay.
type mountOp struct {
	log              *slog.Logger
	name, dir, level string
	servers          serverSet
	readOnly         bool
	wait             time.Duration
}

// Mounted is a mount as --json shows it. Fields may be added, but never renamed.
type Mounted struct {
	Name string `json:"name"`
	Path string `json:"path"`
	// PID is that of the relay, if this command has started it.
	PID int `json:"pid,omitzero"`
	// Warnings name what may keep a failover from working.
	Warnings []string `json:"warnings,omitzero"`
}

// startOutcome is what a background process tells the command that started it.
type startOutcome struct {
	View  Mounted
	Error string
	Kind  block.Kind
}

func newMounting(ctx context.Context, cluster remote.Cluster, o MountOptions,
	waits progress.Reporter) (m *mountOp, err error) {
	if err := cmp.Or(CheckName(o.Name), needRoot("mount")); err != nil {
		return nil, err
	}
	m = &mountOp{name: o.Name, level: o.LogLevel, readOnly: o.ReadOnly, wait: o.Wait,
		servers: serverSet{api: cluster, addrs: slices.Clone(o.Servers), useAPI: o.UseAPI, waits: waits}}
	if m.dir, err = resolve(o.Dir); err != nil {
		return nil, err
	}
	return m, m.servers.open(ctx, m.name, m.wait)
}

// Mount mounts a file system, or starts a new relay for an existing mount. It passes the relay's process id to
// started. A caller that goes on running must reap that process.
func Mount(ctx context.Context, cluster remote.Cluster, o MountOptions, waits progress.Reporter,
	started func(pid int)) (Mounted, error) {
	c, err := PlanMount(ctx, cluster, o, waits)
	if err != nil {
		return Mounted{}, err
	}
	return c.Start(ctx, waits, started)
}

// Relay is like Mount, but runs the relay in this process, and unmounts when ctx ends. It calls ready once the file
// system is mounted, unless Mount has started this process and gets the outcome instead. Relay executes the program
// again, as attach.Armor does.
func Relay(ctx context.Context, cluster remote.Cluster, o MountOptions, waits progress.Reporter, log *slog.Logger,
	ready func(Mounted) error) error {
	m, err := newMounting(ctx, cluster, o, waits)
	if err != nil {
		return err
	}
	m.log, m.servers.useAPI = log, m.servers.useAPI || os.Getenv(useAPIEnv) != ""
	if os.Getenv(readyEnv) == "" {
		return m.keep(ctx, ready)
	}
	// Report only once: the parent stops reading after the first outcome, so a second write would raise SIGPIPE.
	var once sync.Once
	report := func(o startOutcome) { once.Do(func() { _ = json.NewEncoder(os.Stdout).Encode(o) }) }
	err = m.keep(ctx, func(v Mounted) error { report(startOutcome{View: v}); return nil })
	if err != nil {
		report(startOutcome{Error: err.Error(), Kind: block.KindOf(err)})
	}
	return err
}

// useAPIEnv tells the relay that it may ask the cluster, although it gets no --api.
const useAPIEnv = "FIRN_FS_ASKS_CLUSTER"

// keep mounts the file system, or takes over a mount whose relay has died. It then runs the relay until the kernel
// no longer needs it. When ctx ends, keep unmounts the file system.
func (m *mountOp) keep(ctx context.Context, ready func(Mounted) error) error {
	if err := cmp.Or(needModule("nfsv4", "nfs4"), checkReservedPorts()); err != nil {
		return err
	}
	machine.Armor(m.log)
	m.servers.certificates.LogTo(m.log)
	defer m.servers.api.Follow(ctx, machine.DefaultRunDir, m.log)()
	host, err := os.Hostname()
	if err != nil {
		return err
	}
	r := &relay{log: m.log, servers: &m.servers, name: m.name, host: host, readOnly: m.readOnly, trusts: fromKernel}
	name, ip, err := mountedAt(m.dir)
	fresh := name == ""
	var warnings []string
	switch {
	case err != nil:
		return err
	case fresh:
		if warnings, err = m.find(ctx, r); err != nil {
			return err
		}
	case !strings.EqualFold(name, m.name):
		return block.Errorf(block.Busy, "file system %s is mounted on %s: unmount it, or choose another folder",
			name, m.dir)
	}
	ips := []netip.Addr{ip}
	if fresh {
		ips = m.relayAddrs(r.best.ID)
	}
	var l net.Listener
	for _, ip = range ips {
		if l, err = net.Listen("tcp4", netip.AddrPortFrom(ip, relayPort).String()); !errors.Is(err, unix.EADDRINUSE) {
			break
		}
	}
	if !fresh && errors.Is(err, unix.EADDRINUSE) {
		return ready(Mounted{Name: m.name, Path: m.dir})
	}
	if err != nil {
		return block.Wrap(block.Busy, err,
			"the relay needs port %d on loopback: another program has it, or %d relays of earlier mounts still run",
			relayPort, maxRelays)
	}
	relaying, stop := context.WithCancel(context.WithoutCancel(ctx))
	var tasks sync.WaitGroup
	defer tasks.Wait()
	defer stop()
	tasks.Go(func() { r.run(relaying, l) })
	if fresh {
		if err := m.mount(host, ip); err != nil {
			return err
		}
	}
	if err := machine.NotifySystemd("READY=1"); err != nil {
		m.log.Warn("cannot report that the file system is mounted", "err", err)
	}
	if err := ready(Mounted{m.name, m.dir, os.Getpid(), warnings}); err != nil {
		m.log.Warn("cannot report that the file system is mounted", "err", err)
	}
	pause(ctx, checkEvery) // let udev set its readahead first, or it would overwrite ours
	m.raiseReadahead(ip)
	for inUse(ip) && pause(ctx, checkEvery) {
	}
	m.unmountIdle(relaying, ip)
	for inUse(ip) && pause(relaying, checkEvery) {
	}
	for left := goodbyeTime; left > 0 && pause(relaying, seekEvery) && !r.idle(); {
		left -= seekEvery
	}
	return nil
}

// relayAddrs returns the candidate loopback addresses for the relay of a new mount. A bind mount or a container
// can outlast a mount and its relay, and then hangs until a relay listens on the old address again. So the
// candidates are the same each time, and those that the kernel still uses come first. They are derived from the
// volume's UUID, not its name. Otherwise programs left over from an old mount could write into a backup that was
// restored under the same name.
func (m *mountOp) relayAddrs(volume string) []netip.Addr {
	var used, others []netip.Addr
	for i := range maxRelays {
		sum := sha256.Sum256(fmt.Appendf(nil, "%d %s %t %s", i, volume, m.readOnly, m.dir))
		if ip := netip.AddrFrom4([4]byte{127, 64 | sum[0]&63, sum[1], sum[2]}); inUse(ip) {
			used = append(used, ip)
		} else {
			others = append(others, ip)
		}
	}
	return append(used, others...)
}

// unmountIdle unmounts the file system once no program uses it. It avoids a lazy unmount (MNT_DETACH): if this
// process were killed after one, no new relay could find the mount, and what programs have written would be lost.
func (m *mountOp) unmountIdle(ctx context.Context, ip netip.Addr) {
	for told := false; ; told = true {
		if _, at, err := mountedAt(m.dir); err != nil || at != ip {
			return
		}
		err := unix.Unmount(m.dir, 0)
		if err != nil && !told {
			m.log.Warn("cannot unmount the file system", "folder", m.dir, "err", err)
		}
		if !errors.Is(err, unix.EBUSY) || !pause(ctx, checkEvery) {
			return
		}
	}
}

// checkReservedPorts returns an error if users may bind the ports that fromKernel trusts.
func checkReservedPorts() error {
	if first, ok := readNumber("/proc/sys/net/ipv4/ip_unprivileged_port_start"); ok && first < firstUserPort {
		return block.Errorf(block.Denied,
			"users of this machine may bind ports from %d on, so any of them could be root on the file system: set the sysctl net.ipv4.ip_unprivileged_port_start to %d",
			first, firstUserPort)
	}
	return nil
}

// fromKernel reports whether a connection comes from a privileged port on loopback, which only root or the kernel
// can use. NFS trusts the user id that a client sends, so a user who could talk to the relay could impersonate
// anybody.
func fromKernel(addr net.Addr) bool {
	tcp, ok := addr.(*net.TCPAddr)
	return ok && tcp.IP.IsLoopback() && tcp.Port < firstUserPort
}

// find waits until a machine serves the file system, and passes that server's address to the relay r.
func (m *mountOp) find(ctx context.Context, r *relay) (warnings []string, err error) {
	if st, err := os.Stat(m.dir); err != nil || !st.IsDir() {
		return nil, block.Errorf(block.Invalid, "%s is not a folder", m.dir)
	}
	for end := time.Now().Add(m.wait); ; {
		v := m.servers.survey(ctx, m.name, controlRequest{WillMount: true})
		if v.Server != "" {
			r.learn(v.Server, v.best)
			return v.Warnings, nil
		}
		if time.Now().After(end) || !pause(ctx, tryEvery) {
			return nil, v.unserved()
		}
	}
}

// mount mounts the file system through the relay at ip. The kernel derives the NFS client's name from the host
// name, which causes two problems. The server drops a client's locks when another client arrives with the same
// name, and the kernel would send two mounts with the same client name through the same relay. So each mount is
// made under a unique host name. If the kernel still has an NFS client for ip, the mount joins that client
// instead.
func (m *mountOp) mount(host string, ip netip.Addr) error {
	t, err := newThread(fmt.Sprintf("%.40s-%016x", host, daemon.RandomNumber()), 0)
	if err != nil {
		return err
	}
	defer t.close()
	flags := uintptr(unix.MS_NOSUID | unix.MS_NODEV)
	if m.readOnly {
		flags |= unix.MS_RDONLY
	}
	// lookupcache: otherwise a host that has looked for a file in vain would not find it for up to a minute
	// after another host has made it.
	options := fmt.Sprintf("vers=4.2,hard,proto=tcp,sec=sys,lookupcache=positive,addr=%s,port=%d,clientaddr=127.0.0.1",
		ip, relayPort)
	if err := t.do(func() error { return unix.Mount(m.name+sourceEnd, m.dir, "nfs4", flags, options) }); err != nil {
		return fmt.Errorf("mount %s on %s: %w; `dmesg` may say why", m.name, m.dir, err)
	}
	return nil
}

// raiseReadahead lets the mount read ahead by at least one whole request. With the kernel's default, a program
// that reads a large file waits for a round trip every 128 KiB. Much more would slow down mapped files, because
// each page fault reads that amount. It does not touch the file system, which may hang.
func (m *mountOp) raiseReadahead(ip netip.Addr) {
	const wantKiB = nfsBlockBytes >> 10
	top, _ := topMount(m.dir)
	if _, at := ownerOf(top); at != ip {
		return
	}
	path := fmt.Sprintf("/sys/class/bdi/%d:%d/read_ahead_kb", top.Major, top.Minor)
	if kib, ok := readNumber(path); ok && kib >= wantKiB {
		return
	}
	if err := notify(path, wantKiB); err != nil {
		m.log.Warn("cannot raise the mount's readahead, so large files are read more slowly", "err", err)
	}
}

// readNumber returns the number in a file of the kernel, and reports whether there is one.
func readNumber(path string) (int, bool) {
	text, _ := os.ReadFile(path) // after an error the text is empty, and Atoi fails
	n, err := strconv.Atoi(strings.TrimSpace(string(text)))
	return n, err == nil
}

// inUse reports whether the kernel has an NFS client for the relay at ip. That client exists until its last mount,
// in any mount namespace, is gone and its last open file is closed.
func inUse(ip netip.Addr) bool {
	text, err := os.ReadFile("/proc/net/nfsfs/servers")
	return err != nil || slices.Contains(strings.Fields(string(text)), fmt.Sprintf("%x", ip.As4()))
}

// resolve returns the path of dir as it appears in the mount table. It does not touch a mounted file system, which
// may hang.
func resolve(dir string) (string, error) {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return "", err
	}
	parent, err := filepath.EvalSymlinks(filepath.Dir(dir))
	if err == nil {
		dir = filepath.Join(parent, filepath.Base(dir))
		if name, _, _ := mountedAt(dir); name != "" {
			return dir, nil
		}
		dir, err = filepath.EvalSymlinks(dir)
	}
	if err != nil {
		return "", block.Wrap(block.Invalid, err, "name a folder that exists")
	}
	return dir, nil
}

// topMount returns the uppermost mount on dir, or nil if there is none.
func topMount(dir string) (*mountinfo.Info, error) {
	all, err := mountinfo.GetMounts(func(i *mountinfo.Info) (skip, stop bool) { return i.Mountpoint != dir, false })
	if err != nil || len(all) == 0 {
		return nil, err
	}
	return all[len(all)-1], nil
}

// mountedAt returns the name of the Firn file system that is mounted on dir, and the address of its relay. The
// name is empty if the uppermost mount on dir is not a Firn file system, or if nothing is mounted there.
func mountedAt(dir string) (name string, ip netip.Addr, err error) {
	top, err := topMount(dir)
	name, ip = ownerOf(top)
	return name, ip, err
}

// ownerOf returns the file system's name and the relay's address for a mount. The name is empty if top is nil or
// not a Firn mount.
func ownerOf(top *mountinfo.Info) (name string, ip netip.Addr) {
	if top == nil {
		return "", ip
	}
	name, ours := strings.CutSuffix(top.Source, sourceEnd)
	for option := range strings.SplitSeq(top.VFSOptions, ",") {
		if text, ok := strings.CutPrefix(option, "addr="); ok {
			ip, _ = netip.ParseAddr(text) // an invalid address fails the loopback check below
		}
	}
	if !ours || top.FSType != "nfs4" || !ip.IsLoopback() {
		return "", netip.Addr{}
	}
	return name, ip
}

// Unmount unmounts the file system on dir, and returns what it was. With force, it does so even if the file system
// is in use, and unsynced data are lost. It then calls confirm first, whose error stops it.
func Unmount(ctx context.Context, dir string, force bool, confirm func(Mounted) error,
	waits progress.Reporter) (v Mounted, err error) {
	dir, err = resolve(dir)
	if err = cmp.Or(needRoot("umount"), err); err != nil {
		return v, err
	}
	name, _, err := mountedAt(dir)
	if err != nil {
		return v, err
	}
	if name == "" {
		return v, block.Errorf(block.NotFound, "`firn fs mount` has mounted nothing on %s", dir)
	}
	flags := 0
	if force {
		flags = unix.MNT_FORCE | unix.MNT_DETACH
		if err := confirm(Mounted{Name: name, Path: dir}); err != nil {
			return v, err
		}
	}
	err = waits.Waiting(ctx, "unmounting "+name,
		func(context.Context) error { return unix.Unmount(dir, flags) })
	if errors.Is(err, unix.EBUSY) {
		return v, block.Errorf(block.Busy, "%s is in use: end the programs that use it (`fuser -m %s`), or add --force, which loses what they have not yet written",
			dir, textfmt.Quote(dir))
	}
	if err != nil {
		return v, fmt.Errorf("unmount %s: %w", dir, err)
	}
	return Mounted{Name: name, Path: dir}, nil
}
