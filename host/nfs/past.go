package nfs

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/host/overlay"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/nbd/attach"
	nbdserver "firn.io/firn/nbd/server"
)

const (
	// SnapshotDir is where hosts find the snapshots, at the top of the file system.
	SnapshotDir = ".snapshots"
	// pastID is the fsid of that folder. The file system has 0, and snapshots have firstSnapshotID or
	// more. File handles hold these numbers, so all servers must choose the same.
	pastID          = 1
	firstSnapshotID = 1 << 30
	// retryTime is how long a snapshot that could not be mounted is left alone.
	retryTime = time.Minute
	// parallelReads is how many reads of one snapshot are in flight at most.
	parallelReads = 8
)

// snapshotMounts exposes the snapshots of a volume in SnapshotDir, read-only, during one run of the NFS
// server. That folder is a tmpfs, and each snapshot is an export of its own below it:
//
//	nfsd ── XFS ── nbd ── overlay ── reader ── gateway
//	(kernel)              (this process)
//
// One goroutine calls its methods.
type snapshotMounts struct {
	log      *slog.Logger
	mountDir mountDir
	nfs      *nfsd
	// volume is the id of the volume that is served.
	volume   string
	gateways *snapshotOpener

	shown  map[string]*mountedSnapshot // by the snapshot's id
	failed map[string]time.Time        // when the mount last failed, by the snapshot's id
}

// mountedSnapshot is a snapshot that is mounted, or was about to be.
type mountedSnapshot struct {
	path string
	fsid uint32
	// stop ends the tasks that serve its device.
	stop    context.CancelFunc
	tasks   sync.WaitGroup
	overlay *overlay.Disk
}

func (s *mountedSnapshot) note() string { return fmt.Sprintf("%s.%d", deviceNote, s.fsid) }

func (p *snapshotMounts) top() string { return filepath.Join(p.mountDir.data(), SnapshotDir) }

// open mounts an empty tmpfs on SnapshotDir. It must be called before any host connects, because a host could
// replace the folder with a symbolic link.
func (p *snapshotMounts) open() error {
	p.shown, p.failed = map[string]*mountedSnapshot{}, map[string]time.Time{}
	if st, err := os.Lstat(p.top()); err == nil {
		names, _ := os.ReadDir(p.top()) // if that fails, so does the mount
		if !st.IsDir() || len(names) > 0 {
			return block.Errorf(block.Exists, "%s is in the way: rename it, and restart this server", SnapshotDir)
		}
	}
	if err := mount("firn", p.top(), "tmpfs", 0, "mode=755,size=1m"); err != nil {
		return err
	}
	if err := p.nfs.export(p.top(), pastID); err != nil {
		return errors.Join(err, unmount(p.top()))
	}
	return nil
}

// follow keeps the mounted snapshots in step with the snapshot list in each of the gateway's answers. When ctx
// ends, it unmounts everything.
func (p *snapshotMounts) follow(ctx context.Context, answers <-chan *api.ReportFileServerResponse) {
	for ctx.Err() == nil {
		select {
		case answer := <-answers:
			if answer.FileSystem.GetVolumeId() == p.volume { // another volume may have had the name
				p.match(ctx, answer.Snapshots)
			}
		case <-ctx.Done():
		}
	}
	p.match(ctx, nil)
	if err := unmount(p.top()); err != nil {
		p.log.Warn("cannot unmount a snapshot", "folder", p.top(), "err", err)
	}
}

func (p *snapshotMounts) match(ctx context.Context, list []*api.Snapshot) {
	for id, s := range p.shown {
		if !slices.ContainsFunc(list, func(one *api.Snapshot) bool { return one.Id == id }) {
			p.hide(s)
			delete(p.shown, id)
		}
	}
	for id, at := range p.failed {
		if time.Since(at) >= retryTime {
			delete(p.failed, id)
		}
	}
	known := []uint32{0, pastID}
	for _, one := range list {
		known = append(known, fsidOf(one))
	}
	// Hosts may have files open in snapshots that were removed while an earlier server ran. Until this server
	// refuses those file handles, the hosts reclaim nothing else, and so risk losing their locks.
	refuse := func() {
		if err := p.nfs.refuseOthers(known); err != nil {
			p.log.Warn("cannot refuse the files of removed snapshots", "folder", p.top(), "err", err)
		}
	}
	refuse()
	for _, one := range slices.Backward(list) { // the newest first
		if _, failed := p.failed[one.Id]; failed || p.shown[one.Id] != nil || ctx.Err() != nil {
			continue
		}
		if err := p.show(ctx, one); err != nil && ctx.Err() == nil {
			p.failed[one.Id] = time.Now()
			p.log.Warn("cannot show a snapshot in the file system", "volume", one.Volume+"@"+one.Name, "err", err)
		}
		refuse()
	}
}

func fsidOf(one *api.Snapshot) uint32 {
	id, _ := block.ParseUUID(one.Id) // no gateway would open one with a bad id
	return firstSnapshotID | binary.BigEndian.Uint32(id[:])%firstSnapshotID
}

// showTime limits how long mounting one snapshot may take. The snapshot may have been removed meanwhile, and the
// other snapshots are waiting for their turn.
const showTime = 2 * time.Minute

func (p *snapshotMounts) show(ctx context.Context, one *api.Snapshot) (err error) {
	if err := meta.CheckSnapshotName(one.Name); err != nil { // the name becomes part of a path
		return err
	}
	s := &mountedSnapshot{path: filepath.Join(p.top(), one.Name), fsid: fsidOf(one)}
	for _, other := range p.shown {
		if other.fsid == s.fsid {
			return block.Errorf(block.Exists, "its id begins like that of %s", other.path)
		}
	}
	ctx, s.stop = context.WithCancel(ctx)
	defer func() {
		if err != nil {
			p.hide(s)
		}
	}()
	defer time.AfterFunc(showTime, s.stop).Stop()
	device, err := p.attach(ctx, s, one)
	if err != nil {
		return err
	}
	// Hosts see only the snapshot's dataDir, just as in the live file system.
	whole := p.mountDir.staging()
	if err := mount(device, whole, "xfs", unix.MS_RDONLY, "nouuid"); err != nil {
		return err
	}
	data := filepath.Join(whole, dataDir)
	if _, err = os.Stat(data); errors.Is(err, fs.ErrNotExist) { // the snapshot predates the first server
		err = errors.Join(os.Mkdir(s.path, 0o755), os.Chmod(s.path, 0o755)) // whatever the umask is
	} else if err = mount(data, s.path, "", unix.MS_BIND, ""); err == nil {
		err = p.nfs.export(s.path, s.fsid)
	}
	// Updating the modification time makes hosts drop what they cached of the folder before the mount.
	if err = errors.Join(err, unmount(whole), os.Chtimes(p.top(), time.Now(), time.Now())); err == nil {
		p.shown[one.Id] = s
	}
	return err
}

// attach puts an overlay on a snapshot, and serves the result as an NBD device until ctx ends. It returns the
// device's path.
func (p *snapshotMounts) attach(ctx context.Context, s *mountedSnapshot, one *api.Snapshot) (_ string, err error) {
	r := &snapshotReader{gateways: p.gateways, id: one.Id}
	s.overlay, err = overlay.New(one.SizeBytes, func(p []byte, off int64) error { return r.read(ctx, p, off) })
	if err != nil {
		return "", err
	}
	// The path of a socket is limited to 107 bytes, so refer to the folder by its file descriptor.
	dir, err := os.Open(string(p.mountDir))
	if err != nil {
		return "", err
	}
	defer dir.Close()
	socket := fmt.Sprintf("/proc/self/fd/%d/socket", dir.Fd())
	_ = os.Remove(socket) // a server that was killed may have left it
	l, err := net.ListenUnix("unix", &net.UnixAddr{Name: socket})
	if err != nil {
		return "", err
	}
	l.SetUnlinkOnClose(false)
	defer os.Remove(socket)
	export := &nbdserver.Export{Name: fmt.Sprintf("%016x", daemon.RandomNumber()), Backend: s.overlay}
	s.tasks.Go(func() { r.linger(ctx) })
	s.tasks.Go(func() {
		serveEach(ctx, l, p.log, attach.MaxConnections, func(conn net.Conn) {
			// After an error the device waits, until hide disconnects it.
			_ = nbdserver.HandleContext(ctx, conn, []*nbdserver.Export{export},
				&nbdserver.Options{MinimumBlockSize: block.Size, Parallel: parallelReads})
		})
	})
	d, err := attach.Attach(ctx, attach.Config{Export: export.Name, Gateways: []string{"unix:" + socket}, Index: -1,
		BlockBytes: block.Size})
	if err != nil {
		return "", err
	}
	if err := p.mountDir.noteDevice(s.note(), d.Status().Index); err != nil {
		return "", errors.Join(err, attach.Disconnect(d.Status().Index), d.Close())
	}
	// Disconnect the device when ctx ends. Nothing serves it after that, so a mount or a thread of the NFS server
	// would otherwise wait for it forever.
	s.tasks.Go(func() {
		<-ctx.Done()
		if err := p.mountDir.disconnect(s.note()); err != nil {
			p.log.Warn("cannot disconnect the device of the file system", "device", d.Path(), "err", err)
		}
	})
	return d.Path(), d.Close()
}

// hide undoes a call of show, even one that failed halfway. Programs that have the snapshot's files open get
// errors.
func (p *snapshotMounts) hide(s *mountedSnapshot) {
	err := errors.Join(p.nfs.unexport(s.path, s.fsid), unmount(s.path))
	s.stop()
	s.tasks.Wait()
	if s.overlay != nil {
		err = errors.Join(err, s.overlay.Close())
	}
	if gone := os.Remove(s.path); !errors.Is(gone, fs.ErrNotExist) {
		err = errors.Join(err, gone)
	}
	if err != nil {
		p.log.Warn("cannot unmount a snapshot", "folder", s.path, "err", err)
	}
}
