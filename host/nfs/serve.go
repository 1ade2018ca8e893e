package nfs

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"firn.io/firn/api"
	machine "firn.io/firn/host/attach"
	"firn.io/firn/host/locate"
	"firn.io/firn/host/remote"
	"firn.io/firn/internal/accept"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/nbd/attach"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
)

const (
	// tryEvery is how often a standby asks for the volume.
	tryEvery = time.Second
	// yieldTime is how long a server that has failed leaves the volume to the others.
	yieldTime = 5 * time.Second
	// checkEvery is how often a server looks at its file system.
	checkEvery = 2 * time.Second
	// unmountTime is how long a server that stops waits for its device. Then it disconnects the device,
	// which loses nothing that was confirmed to a client.
	unmountTime = 10 * time.Second
)

// fileServer serves one file system, or stands by.
type fileServer struct {
	log      *slog.Logger
	name     string
	machine  *machine.Machine
	growfs   string // the path of xfs_growfs
	mountDir mountDir
	proxy    *serverProxy
	// announcer's fields api, apis and addr are set before the server runs.
	announcer announcer
}

// DefaultListen is the default of ServeOptions.Listen.
const DefaultListen = "127.0.0.1:" + defaultPort

// ServeOptions say how a file system is served.
type ServeOptions struct {
	// Listen is the address for hosts. Advertise is where they reach it, if not at its host or this machine's name.
	Listen, Advertise string
	Machine           machine.MachineOptions
	// Stderr is the standard error of the sweeper.
	Stderr io.Writer
}

// Serve serves a file system, or stands by while another machine does, until ctx ends. It executes the program
// again, as attach.Armor does.
func Serve(ctx context.Context, cluster remote.Cluster, name string, o ServeOptions, log *slog.Logger) error {
	certificates, errTLS := cluster.TLS.Open()
	m, errMachine := machine.NewMachine(o.Machine, log)
	errGuard := cluster.TLS.Guard("--listen", o.Listen)
	if issued, host := locate.ServerCertificates(cluster.Found); errGuard != nil && issued != nil {
		certificates, o.Advertise, errGuard = issued, cmp.Or(o.Advertise, host), nil
	}
	if err := cmp.Or(CheckName(name), cluster.Unusable, errTLS, address.Check("--listen", o.Listen),
		errGuard, errMachine, needRoot("serve")); err != nil {
		return err
	}
	addr, err := advertised(o.Advertise, o.Listen)
	if err != nil {
		return err
	}
	s := fileServer{log: log, name: name, machine: m,
		announcer: announcer{api: cluster, addr: addr, apis: firstAPIs(cluster.API, o.Machine.Gateways)}}
	certificates.LogTo(log)
	return s.run(ctx, o.Listen, certificates, o.Stderr)
}

// advertised returns the address under which a server reports itself.
func advertised(flag, listen string) (string, error) {
	host, port, err := net.SplitHostPort(listen)
	if ip := net.ParseIP(host); flag == "" && err == nil && (host == "" || ip.IsUnspecified()) {
		host, err = os.Hostname()
	}
	addr := withPort(cmp.Or(flag, host), port)
	return addr, cmp.Or(err, address.Check("--advertise", addr))
}

func (s *fileServer) run(ctx context.Context, listen string, certificates *certs.Certificates, stderr io.Writer) error {
	// A standby must not find out only at a failover that it lacks something.
	var err error
	s.growfs, err = findProgram("xfs_growfs")
	if err = cmp.Or(needModule("nfsd", "nfsd"), needModule("xfs", "xfs"), err); err != nil {
		return err
	}
	machine.Armor(s.log)
	dir, err := filepath.Abs(filepath.Join(s.machine.RunDir(), strings.ToLower(s.name)+volumeEnd))
	if err != nil {
		return err
	}
	s.mountDir = mountDir(dir)
	lock, err := s.mountDir.lock(ctx)
	if err != nil {
		return err
	}
	defer lock.Close()
	defer s.announcer.api.Follow(ctx, s.machine.RunDir(), s.log)()
	if err := s.mountDir.sweep(); err != nil {
		return err
	}
	host, err := os.Hostname()
	if err != nil {
		return err
	}
	l, err := accept.Listen(ctx, listen)
	if err != nil {
		return block.Wrap(block.Busy, err, "--listen %s; each file system needs a port of its own", listen)
	}
	defer l.Close()
	stopSweeper, err := s.mountDir.startSweeper(lock, stderr)
	if err != nil {
		return err
	}
	s.proxy = newProxy(s.log, certificates.Listening(), s.name, host)
	if recognize := locate.Recognizer(s.announcer.api.Found); recognize != nil {
		s.proxy.gate.guard.Recognize(recognize)
	}
	s.proxy.update(func(r *serverReport) { r.Advertised = s.announcer.addr })
	ctx, cancel := context.WithCancel(ctx)
	var answering sync.WaitGroup
	answering.Go(func() { s.proxy.serve(ctx, l) })
	a := &s.announcer
	a.log, a.proxy, a.volume, a.responses = s.log, s.proxy, s.name+volumeEnd,
		make(chan *api.ReportFileServerResponse, 1)
	answering.Go(func() { a.run(ctx) })
	err = s.compete(ctx)
	cancel()
	answering.Wait()
	a.leave(ctx)
	return errors.Join(err, stopSweeper())
}

// compete asks for the volume until ctx ends, and serves whenever it gets it.
func (s *fileServer) compete(ctx context.Context) error {
	volume, logged := s.name+volumeEnd, ""
	for first, wait := true, time.Duration(0); pause(ctx, wait); first = false {
		cfg, err := s.machine.Config(volume)
		var d *attach.Device
		if err == nil {
			// The suffix makes this server's host name differ from the machine's. So `firn volume admit NAME HOST`
			// cannot let a second server in beside the first.
			cfg.Changed, cfg.Host = s.proxy.changed, cfg.Host+" (firn fs)"
			cfg.WriteThrough = true
			if found := s.announcer.api.Found; found != nil && cfg.RenewedTLS == nil {
				cfg.Directory = found
			}
			d, err = attach.Attach(ctx, cfg)
		}
		wait = tryEvery
		switch {
		case err == nil:
			err, wait, logged = s.hold(ctx, d, cfg), yieldTime, ""
			if ctx.Err() != nil {
				return nil
			}
			if kind := block.KindOf(err); kind == block.Invalid || kind == block.Unsupported {
				return err
			}
			s.proxy.idle(waiting, err.Error())
			s.log.Warn("this machine no longer serves the file system", "volume", volume, "err", err)
		case ctx.Err() != nil:
		case errors.Is(err, block.Unsupported), first && block.KindOf(err) == block.NotFound:
			return noSuch(s.name, err)
		case taken(err):
			s.proxy.idle(standby, "")
			if logged != standby {
				s.log.Info("standing by", "volume", volume, "err", err)
			}
			logged = standby
		default:
			s.proxy.idle(waiting, noSuch(s.name, err).Error())
			if logged != waiting {
				s.log.Warn("cannot ask for the volume of the file system; still trying", "volume", volume, "err", err)
			}
			logged = waiting
		}
	}
	return nil
}

// taken reports whether a gateway has refused the volume because another server has it. A refusal by an access rule
// has the same reply code, so only the message text distinguishes the two.
func taken(err error) bool {
	var refusal *client.OptionError
	return errors.As(err, &refusal) && refusal.Reply == wire.RepErrPolicy &&
		strings.Contains(refusal.Text, "exclusively")
}

// hold mounts the device d and serves its file system until ctx ends or something fails, and returns the reason.
// When it returns, the device has been disconnected.
func (s *fileServer) hold(ctx context.Context, d *attach.Device, cfg attach.Config) error {
	s.proxy.idle(waiting, "it is mounting the file system")
	if err := s.mountDir.noteDevice(deviceNote, d.Status().Index); err != nil {
		return errors.Join(err, attach.Disconnect(d.Status().Index), d.Close())
	}
	// The end of ctx closes the clients' connections. Only after that may the device be disconnected.
	ctx, fail := context.WithCancelCause(ctx)
	keeping, letGo := context.WithCancel(context.WithoutCancel(ctx))
	var tasks sync.WaitGroup
	tasks.Go(func() {
		fail(cmp.Or(d.Run(keeping), errors.New("somebody has disconnected the device")))
		if err := s.mountDir.disconnect(deviceNote); err != nil {
			s.log.Warn("cannot disconnect the device of the file system", "device", d.Path(), "err", err)
		}
	})
	tasks.Go(func() {
		<-ctx.Done()
		pause(keeping, unmountTime)
		letGo()
	})
	bytes, err := s.mount(d)
	if err == nil {
		s.proxy.gate.recall(s.mountDir.state())
		tasks.Go(func() { fail(s.check(ctx, d, bytes)) })
		for err = errOutage; errors.Is(err, errOutage); {
			err = s.export(ctx, d, cfg)
		}
	}
	fail(err)
	// The kernel releases the NFS server's files a moment later. Only then is an unmount clean.
	_ = daemon.WhileBusy(keeping, func() error {
		if errors.Is(unix.Unmount(s.mountDir.root(), 0), unix.EBUSY) {
			return block.Busy
		}
		return nil
	})
	err = errors.Join(context.Cause(ctx), unmount(s.mountDir.root()))
	letGo()
	tasks.Wait()
	return errors.Join(err, d.Close())
}

// mount mounts the volume, and returns the size that its file system had at the last checkpoint.
func (s *fileServer) mount(d *attach.Device) (bytes int64, err error) {
	if others := d.Status().Others; others != "" { // after `firn volume admit`
		return 0, block.Errorf(block.Busy, "%s uses the volume, too, and two mounts would destroy it", others)
	}
	f, err := os.Open(d.Path())
	if err != nil {
		return 0, err
	}
	var head [512]byte
	_, err = io.ReadFull(f, head[:])
	if err = errors.Join(err, f.Close()); err != nil {
		return 0, err
	}
	if bytes, err = readSuperblock(s.name, head); err != nil {
		return 0, err
	}
	// nouuid: a clone has the same XFS UUID, and so does a leftover mount of an earlier device.
	// wsync: the kernel's NFS server does not commit changes to extended attributes, not even when a client calls
	// fsync.
	if err := mount(d.Path(), s.mountDir.root(), "xfs", 0, "nouuid,wsync"); err != nil {
		return 0, mountFailed(err, head)
	}
	if err := os.Mkdir(s.mountDir.data(), 0o755); err == nil {
		err = os.Chmod(s.mountDir.data(), 0o755) // whatever the umask is
		if err != nil {
			return 0, err
		}
	} else if !errors.Is(err, os.ErrExist) {
		return 0, err
	}
	return bytes, os.MkdirAll(s.mountDir.state(), 0o700)
}

// readSuperblock returns the size of a file system. It returns an error of kind Invalid if head is not the first
// sector of a file system made by `firn fs create`.
func readSuperblock(name string, head [512]byte) (bytes int64, err error) {
	const labelOffset, labelBytes = 108, 12
	if string(head[:4]) != "XFSB" || strings.TrimRight(string(head[labelOffset:][:labelBytes]), "\x00") != label {
		return 0, block.Errorf(block.Invalid,
			"volume %s was not made by `firn fs create`, and stays as it is: rename it (`firn volume rename`), or create the file system under another name",
			name+volumeEnd)
	}
	return int64(binary.BigEndian.Uint32(head[4:])) * int64(binary.BigEndian.Uint64(head[8:])), nil
}

// export runs the NFS server once, and returns why it has ended.
func (s *fileServer) export(ctx context.Context, d *attach.Device, cfg attach.Config) error {
	ctx, end := context.WithCancelCause(ctx)
	defer end(nil)
	if err := s.proxy.connected(ctx); err != nil {
		return err
	}
	n, err := startNFS(s.mountDir, d.Status().Backend, end, func() bool { return s.proxy.mayForget(ctx, end) })
	if err != nil {
		return err
	}
	var showing sync.WaitGroup
	snapshots := &snapshotMounts{log: s.log, mountDir: s.mountDir, nfs: n, volume: d.Status().Backend,
		gateways: &snapshotOpener{cfg: cfg, openTime: openTime,
			next: max(0, slices.Index(cfg.Servers(), d.Status().Gateway))}}
	if err := snapshots.open(); err != nil {
		s.log.Warn("cannot show a snapshot in the file system", "volume", s.name+volumeEnd, "err", err)
	} else {
		showing.Go(func() { snapshots.follow(ctx, s.announcer.responses) })
	}
	s.proxy.begin(&nfsdRun{ctx: ctx, end: end, id: daemon.RandomNumber(), dial: n.dial, openFiles: n.openFiles,
		top: s.mountDir.data()})
	s.log.Info("serving the file system", "volume", s.name+volumeEnd, "device", d.Path(), "epoch", d.Status().Tenure)
	<-ctx.Done()
	s.proxy.idle(waiting, "its NFS server is stopping")
	s.log.Info("stopping the NFS server", "volume", s.name+volumeEnd, "err", context.Cause(ctx))
	showing.Wait()
	return cmp.Or(n.stop(), context.Cause(ctx))
}

// check grows the file system with its device, and reports its space. It returns when XFS has shut down
// after an error, or ctx ends. bytes is the size of the file system.
func (s *fileServer) check(ctx context.Context, d *attach.Device, bytes int64) error {
	full, noted := false, true
	for ok := true; ok; ok = pause(ctx, checkEvery) {
		if size := d.Status().Bytes; size > bytes {
			bytes = size
			s.grow(size)
		}
		var st unix.Statfs_t
		if _, err := os.Stat(s.mountDir.data()); err != nil {
			return fmt.Errorf("XFS has shut down; see `dmesg` and `firn health`: %w", err)
		}
		if err := unix.Statfs(s.mountDir.root(), &st); err != nil {
			return err
		}
		size, free := int64(st.Blocks)*int64(st.Bsize), int64(st.Bavail)*int64(st.Bsize)
		s.proxy.update(func(r *serverReport) { r.SizeBytes, r.FreeBytes = size, free })
		err := s.proxy.gate.remember(s.mountDir.state())
		if err != nil && noted {
			s.log.Warn("cannot note in the file system whether it is closed", "volume", s.name+volumeEnd, "err", err)
		}
		noted = err == nil
		was := full
		if full = api.NearlyFull(size, free); full && !was {
			s.log.Warn("the file system is nearly full", "volume", s.name+volumeEnd, "room", free,
				"remedy", "delete files, or run `firn fs resize "+s.name+" SIZE`")
		}
	}
	return ctx.Err()
}

func (s *fileServer) grow(bytes int64) {
	problem := ""
	if out, err := exec.Command(s.growfs, "-d", s.mountDir.root()).CombinedOutput(); err != nil {
		problem = "xfs_growfs failed: " + strings.TrimSpace(string(out))
		s.log.Warn("cannot grow the file system with its volume", "volume", s.name+volumeEnd, "err", problem)
	} else {
		s.log.Info("the file system has the size of its volume", "volume", s.name+volumeEnd, "bytes", bytes)
	}
	s.proxy.update(func(r *serverReport) { r.Problem = problem })
}
