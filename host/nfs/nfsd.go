package nfs

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/daemon"
)

const (
	// leaseTime is how long the locks of a silent client last.
	leaseTime = 15 * time.Second
	// graceTime is how long a new server waits for clients to reclaim their locks. The wait ends early once all
	// have done so. It is longer than the lease, because an idle client notices the new server only when it renews
	// its lease.
	graceTime = 2 * leaseTime
	// nfsThreads is how many requests are in flight at most.
	nfsThreads = 32
	// nfsBlockBytes is the largest read or write. It must be the same on all servers, because clients keep the
	// limit that their first server gave them. The kernel's default would depend on the machine's memory.
	// The kernel has one value for all its servers.
	nfsBlockBytes = 1 << 20
	// nfsAddr is where the NFS server listens, in a network namespace that has nothing but loopback.
	nfsAddr = "127.0.0.1:2049"
	// exportFlags are insecure, no_subtree_check and fsid (include/uapi/linux/nfsd/export.h). Without
	// async, a request is durable before its reply.
	exportFlags  = 0x2 | 0x400 | 0x2000
	readOnlyFlag = 0x1
	// caches is the folder of the kernel's RPC caches, in which the server looks up what is exported, and to whom.
	caches = "/proc/thread-self/net/rpc/"
)

// exportDomain is a class of clients, which the kernel knows by their address. Each has its own exports, so it is the
// kernel that refuses the changes of a host that may only read.
type exportDomain struct {
	name, from string
	flags      int
}

var (
	writers       = exportDomain{"firn", "127.0.0.1", 0}
	readers       = exportDomain{"firn-read", "127.0.0.2", readOnlyFlag}
	exportDomains = []exportDomain{writers, readers}
)

// namespaceThread is a thread with namespaces of its own.
type namespaceThread struct {
	calls chan func()
	over  chan struct{} // closed by close
	ended sync.WaitGroup
}

// newThread starts a thread with its own host name, and with the further namespaces in flags.
func newThread(host string, flags int) (*namespaceThread, error) {
	t := &namespaceThread{calls: make(chan func()), over: make(chan struct{})}
	t.ended.Go(t.run)
	err := t.do(func() error {
		if err := unix.Unshare(unix.CLONE_NEWUTS | flags); err != nil {
			return err
		}
		return unix.Sethostname([]byte(host))
	})
	if err != nil {
		t.close()
		return nil, fmt.Errorf("create a namespace, which needs CAP_SYS_ADMIN: %w", err)
	}
	return t, nil
}

func (t *namespaceThread) run() {
	runtime.LockOSThread() // for good, so that the thread ends with this goroutine
	if unix.Gettid() == unix.Getpid() {
		// The main thread never ends, so it would keep the namespaces alive. Keep it locked, which forces the
		// new goroutine onto another thread.
		defer runtime.UnlockOSThread()
		var other sync.WaitGroup
		other.Go(t.run)
		other.Wait()
		return
	}
	for {
		select {
		case call := <-t.calls:
			call()
		case <-t.over:
			return
		}
	}
}

func (t *namespaceThread) do(call func() error) error {
	done := make(chan error, 1)
	select {
	case t.calls <- func() { done <- call() }:
		return <-done
	case <-t.over:
		return net.ErrClosed
	}
}

func (t *namespaceThread) close() {
	close(t.over)
	t.ended.Wait()
}

// nfsd is an instance of the kernel's NFS server. It needs none of the usual daemons: its exports are written
// straight into the kernel's caches, and the track method maintains its list of clients.
type nfsd struct {
	mountDir mountDir
	thread   *namespaceThread
	list     *lockClients

	stopTracking context.CancelFunc
	tracking     sync.WaitGroup
	// tracked is true once the kernel has read the list of clients.
	tracked atomic.Bool
}

// startNFS exports the file system that is mounted in p. volume is the volume's UUID. If the list of clients cannot
// be updated, fail is called before the kernel is told of the error. For mayForget, see lockClients.mayForget.
func startNFS(p mountDir, volume string, fail func(error), mayForget func() bool) (*nfsd, error) {
	list, err := openClients(p.state(), volume)
	if err != nil {
		return nil, fmt.Errorf("open the list of clients: %w", err)
	}
	list.mayForget = mayForget
	// Clients reclaim their locks only from a server with the same name.
	t, err := newThread("firn-"+volume, unix.CLONE_NEWNET)
	if err != nil {
		return nil, errors.Join(err, list.file.Close())
	}
	ctx, cancel := context.WithCancel(context.Background())
	n := &nfsd{mountDir: p, thread: t, list: list, stopTracking: cancel}
	if err = t.do(n.configure); err == nil {
		n.tracking.Go(func() {
			if err := n.track(ctx, fail); ctx.Err() == nil {
				fail(fmt.Errorf("keep the list of clients: %w", err))
			}
		})
		err = t.do(func() error { return notify(p.control("threads"), nfsThreads) })
	}
	if err == nil && !n.tracked.Load() {
		err = errors.New("the kernel has not asked for the list of clients, so locks would be lost")
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("start the kernel's NFS server: %w", err), n.stop())
	}
	return n, nil
}

// notify writes a line to a file of the kernel.
func notify(path string, line any) error {
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = fmt.Fprintln(f, line)
	return errors.Join(err, f.Close())
}

// configure mounts the NFS server's control files, and sets its options, socket and root export. It must run in the
// server's namespace.
func (n *nfsd) configure() error {
	p := n.mountDir
	if err := loopbackUp(); err != nil {
		return fmt.Errorf("bring up loopback: %w", err)
	}
	if err := mount("nfsd", p.control(""), "nfsd", 0, ""); err != nil {
		return err
	}
	if err := mount("sunrpc", p.pipes(), "rpc_pipefs", 0, ""); err != nil {
		return err
	}
	var plain net.ListenConfig
	plain.SetMultipathTCP(false) // Go's default, which the NFS server refuses
	l, err := plain.Listen(context.Background(), "tcp4", nfsAddr)
	if err != nil {
		return err
	}
	defer l.Close()
	socket, err := l.(*net.TCPListener).File()
	if err != nil {
		return err
	}
	defer socket.Close()
	// Up to Linux 6.13, the server otherwise closes its oldest connection beyond (threads + 3) * 20. Later
	// kernels have neither that limit nor this file.
	if err := notify(p.control("max_connections"), maxConnections); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	for _, setting := range []struct {
		path string
		line any
	}{
		{p.control("versions"), "-2 -3 +4 -4.0 +4.1 +4.2"},
		{p.control("nfsv4leasetime"), int(leaseTime.Seconds())},
		{p.control("nfsv4gracetime"), int(graceTime.Seconds())},
		{p.control("max_block_size"), nfsBlockBytes},
		{cache("auth.unix.ip"), fmt.Sprintf("nfsd %s %d %s", writers.from, never(), writers.name)},
		{cache("auth.unix.ip"), fmt.Sprintf("nfsd %s %d %s", readers.from, never(), readers.name)},
		{p.control("portlist"), socket.Fd()},
	} {
		if err := notify(setting.path, setting.line); err != nil {
			return err
		}
	}
	return addExport(p.data(), 0, exportFlags) // with fsid 0, this is the root
}

func cache(name string) string { return caches + name + "/channel" }

// never returns the expiry time, in Unix seconds, for cache entries that must not expire. Older kernels accept only
// 32 bits, so it is the largest such value until two years before that date. By then those kernels will be out of
// use.
func never() int64 {
	if soon := time.Now().AddDate(2, 0, 0); soon.Unix() > math.MaxInt32 {
		return soon.AddDate(100, 0, 0).Unix()
	}
	return math.MaxInt32
}

// addExport exports path. It must run in the server's namespace. File handles identify the export by fsid, so they
// do not depend on the device.
func addExport(path string, fsid uint32, flags int) (err error) {
	for _, d := range exportDomains {
		err = errors.Join(err, notify(cache("nfsd.export"),
			fmt.Sprintf(`%s \x%x %d %d 65534 65534 %d`, d.name, path, never(), flags|d.flags, fsid)),
			notify(cache("nfsd.fh"), fmt.Sprintf(`%s %d \x%x`, d.handleKey(fsid), never(), path)))
	}
	return err
}

func (d exportDomain) handleKey(fsid uint32) string {
	return fmt.Sprintf(`%s 1 \x%x`, d.name, binary.NativeEndian.AppendUint32(nil, fsid))
}

// export lets clients read what is mounted at path, below the root.
func (n *nfsd) export(path string, fsid uint32) error {
	return n.thread.do(func() error { return addExport(path, fsid, exportFlags|readOnlyFlag) })
}

// staleTime is how long the kernel remembers that an export has ended, and so refuses its file handles at once. A
// client that uses a handle of an unknown export is kept waiting for up to 30 s instead.
const staleTime = 24 * time.Hour

// unexport makes the handles of an export stale. The kernel lets go of the mount within a minute.
func (n *nfsd) unexport(path string, fsid uint32) error {
	return n.thread.do(func() (all error) {
		for _, d := range exportDomains {
			err := notify(cache("nfsd.export"), fmt.Sprintf(`%s \x%x %d`, d.name, path, time.Now().Unix()))
			if errors.Is(err, fs.ErrNotExist) { // it was never mounted
				err = nil
			}
			all = errors.Join(all, err, refuseHandles(d.handleKey(fsid)))
		}
		return all
	})
}

func refuseHandles(key string) error {
	return notify(cache("nfsd.fh"), fmt.Sprintf("%s %d", key, time.Now().Add(staleTime).Unix()))
}

// maxQuestionBytes limits how much of the kernel's pending file handle lookups one call of refuseOthers reads.
const maxQuestionBytes = 64 << 10

// refuseOthers answers the kernel's pending file handle lookups, which clients are waiting for. It declares a
// handle stale unless its fsid is listed in known.
func (n *nfsd) refuseOthers(known []uint32) error {
	return n.thread.do(func() error {
		f, err := os.Open(cache("nfsd.fh"))
		if err != nil {
			return err
		}
		defer f.Close()
		questions, err := io.ReadAll(io.LimitReader(f, maxQuestionBytes))
		for line := range strings.Lines(string(questions)) {
			key := strings.TrimSpace(line)
			if strings.HasSuffix(line, "\n") && !slices.ContainsFunc(known,
				func(fsid uint32) bool { return writers.handleKey(fsid) == key || readers.handleKey(fsid) == key }) {
				err = errors.Join(err, refuseHandles(key))
			}
		}
		return err
	})
}

func loopbackUp() error {
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	req, err := unix.NewIfreq("lo")
	if err != nil {
		return err
	}
	req.SetUint16(unix.IFF_UP)
	return unix.IoctlIfreq(fd, unix.SIOCSIFFLAGS, req)
}

// track answers the kernel's messages about clients, which arrive on a pipe. The pipe appears while the server
// starts, and the kernel waits one second for a reader to open it. Once a message has been read, the kernel waits
// forever for the reply, so track keeps replying even if the list of clients cannot be written.
func (n *nfsd) track(ctx context.Context, fail func(error)) error {
	var pipe *os.File
	if err := daemon.AwaitReady(ctx, func(context.Context) (err error) {
		pipe, err = os.OpenFile(filepath.Join(n.mountDir.pipes(), "nfsd/cld"), os.O_RDWR, 0)
		return err
	}); err != nil {
		return err
	}
	defer pipe.Close()
	defer context.AfterFunc(ctx, func() { pipe.SetReadDeadline(time.Now()) })()
	raw, err := pipe.SyscallConn()
	if err != nil {
		return err
	}
	for {
		var call [upcallBytes]byte
		var readErr error
		err := raw.Read(func(fd uintptr) bool {
			var got int
			got, readErr = unix.Read(int(fd), call[:])
			return got != 0 // an empty pipe reads as 0 bytes
		})
		if err = errors.Join(err, readErr); err != nil {
			return err
		}
		replies, err := n.list.respond(call)
		if err != nil {
			fail(fmt.Errorf("write the list of clients: %w", err))
		}
		if call[1] == cldGraceStart {
			n.tracked.Store(true)
		}
		for _, reply := range replies {
			if _, err := pipe.Write(reply[:]); err != nil {
				fail(fmt.Errorf("answer the kernel about a client: %w", err))
			}
		}
	}
}

func (n *nfsd) dial(writable bool) (conn net.Conn, err error) {
	var d net.Dialer
	if !writable {
		d.LocalAddr = &net.TCPAddr{IP: net.ParseIP(readers.from)}
	}
	err = n.thread.do(func() (err error) {
		conn, err = d.Dial("tcp4", nfsAddr)
		return err
	})
	return conn, err
}

// openFiles counts the files that clients have open, once for each client and user.
func (n *nfsd) openFiles() (count int) {
	paths, _ := filepath.Glob(n.mountDir.control("clients/*/states")) // only a bad pattern fails
	for _, path := range paths {
		text, _ := os.ReadFile(path) // the client may have left
		count += bytes.Count(text, []byte("{ type: open,"))
	}
	return count
}

// stop stops the NFS server. It waits for the requests in flight, so it blocks while the device does not answer.
func (n *nfsd) stop() error {
	err := errors.Join(n.mountDir.stopThreads(), n.thread.do(func() error {
		// If the server never ran, its export would keep the file system mounted.
		return errors.Join(notify(caches+"nfsd.fh/flush", 1), notify(caches+"nfsd.export/flush", 1))
	}))
	n.stopTracking()
	n.tracking.Wait()
	n.thread.close()
	return errors.Join(err, n.list.file.Close(), unmount(n.mountDir.pipes()), unmount(n.mountDir.control("")))
}
