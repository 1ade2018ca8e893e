package node

import (
	"cmp"
	"errors"
	"io"
	"path"
	"strings"
	"time"

	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/vfs"
)

// openDisks opens all disks. Recovery takes long and touches only its own disk, so the disks do it side by side.
// All else happens in the order of the configuration, which decides between twins (see addTwin).
func (n *Node) openDisks() error {
	for _, cfg := range n.cfg.Disks {
		d, err := openDisk(n, cfg)
		if err != nil {
			return err
		}
		n.disks = append(n.disks, d)
	}
	n.eachDisk(func(d *disk) {
		if d.failed != nil {
			return
		}
		if err := d.recover(); err != nil {
			d.leaveOut(err)
		}
	})
	for _, d := range n.disks {
		if d.failed == nil {
			d.addReplicas()
		}
	}
	return nil
}

// openDisk prepares a disk for recovery: it locks the folder, and formats it if it is new.
// A disk that cannot be used is returned with failed set, so that the node's other disks
// keep working. openDisk returns an error, of kind Busy, only if another process uses the disk.
func openDisk(n *Node, cfg DiskConfig) (*disk, error) {
	d := &disk{node: n, loop: n.cfg.DiskLoop(), cfg: cfg, counters: &n.counters}
	d.initMaintenance()
	err := d.open()
	switch {
	case err == nil:
	case d.lock == nil && block.KindOf(err) == block.Busy:
		d.abandon()
		return nil, err
	case d.failed == nil:
		d.leaveOut(err)
	}
	return d, nil
}

func (d *disk) open() error {
	fs, dir := d.node.cfg.FS, d.cfg.Dir
	if err := mustNotBeGone(fs, dir); err != nil {
		return err
	}
	if m := vfs.MountOf(fs, dir); m != nil {
		d.device = rawDevice{fs: m.FS, limit: d.cfg.CapacityBytes}
	}
	lock, err := d.seize()
	if err != nil && block.KindOf(err) != block.Busy {
		return block.Wrap(block.KindOf(err), err,
			"%s cannot be used: check that it is a folder on a file system that is mounted for writing", dir)
	}
	if err != nil {
		return err
	}
	d.lock = lock
	if err := d.identify(); err != nil {
		return err
	}
	if err := errors.Join(seglog.Conceal(fs, dir), vfs.Conceal(fs, path.Join(dir, indexDir))); err != nil {
		d.logger().Warn("other users of this machine may be able to read the data", "folder", dir, "err", err)
	}
	return nil
}

// seize locks the folder for this process and keeps it open. If another folder later appears at the same
// path, the disk keeps reading and writing its files in the original folder.
func (d *disk) seize() (lock io.Closer, err error) {
	fs, dir := d.node.cfg.FS, d.cfg.Dir
	if err := fs.MkdirAll(dir); err != nil {
		return nil, err
	}
	if d.dir, err = fs.Hold(dir); err != nil {
		return nil, err
	}
	return vfs.Lock(fs, dir)
}

// leaveOut sets aside a disk that could not be opened. After a failed sync, the disk has failed for
// good. Any other error (damage, a read-only file system, too few file descriptors, a failed read)
// counts for this start only: the disk is treated as absent, and a later start that can open it
// uses it.
func (d *disk) leaveOut(err error) {
	n := d.node
	err = d.locate(err)
	d.failed = err
	d.absent = true
	d.logger().Error("the disk is left out until the node starts again", "err", err)
	if errors.Is(err, vfs.ErrSync) && !d.id.IsZero() {
		d.absent = false
		if merr := seglog.MarkFailed(n.cfg.FS, d.cfg.Dir, d.sb, err.Error()); merr != nil {
			d.logger().Warn("cannot mark the disk as failed", "err", merr)
		}
	}
	if cerr := d.closeIndex(); cerr != nil {
		d.logger().Warn("cannot close the index of the disk", "err", cerr)
	}
}

// identify reads the superblock, or formats an empty folder.
func (d *disk) identify() error {
	n, fs, dir := d.node, d.node.cfg.FS, d.cfg.Dir
	sb, err := seglog.Load(fs, dir)
	if err != nil && block.KindOf(err) == block.NotFound {
		if err := mustBeEmpty(fs, dir); err != nil {
			return err
		}
		if err := mustBeMounted(fs, dir); err != nil {
			return err
		}
		if _, err := fs.OverwritesInPlace(dir, true); err != nil {
			n.cfg.Log.Info("cannot turn copy-on-write off; `firn health` warns if it is in use",
				"folder", dir, "err", err)
		}
		sb = seglog.Superblock{Cluster: n.cfg.Cluster, Disk: n.cfg.NewDiskID(), Node: n.cfg.ID,
			SegmentBytes: n.cfg.Pace.SegmentBytes, Created: n.cfg.Created}
		if err = seglog.Format(fs, dir, sb); err == nil && d.device.fs != nil {
			n.cfg.Log.Info("a blank device becomes a new disk", "disk", sb.Disk, "folder", dir)
		} else if err == nil {
			n.cfg.Log.Info("an empty folder becomes a new disk; if another disk belongs there, stop this node and mount it",
				"disk", sb.Disk, "folder", dir)
		}
	}
	switch {
	case err != nil:
		return err
	case sb.Cluster != n.cfg.Cluster && d.device.fs != nil:
		return block.Errorf(block.Denied,
			"%s holds a disk of another cluster (%v; this is %v), and was not changed: give another device or the right metadata store, or destroy all that it holds with `firn disk wipe`",
			dir, sb.Cluster, n.cfg.Cluster)
	case sb.Node != n.cfg.ID && d.device.fs != nil:
		return block.Errorf(block.Denied,
			"%s holds a disk of node %d, and was not changed: start with --id %d, or give node %d another device",
			dir, sb.Node, sb.Node, n.cfg.ID)
	case sb.Cluster != n.cfg.Cluster:
		return block.Errorf(block.Denied,
			"%s is a disk of cluster %v, this is cluster %v: give another folder, or the right metadata store",
			dir, sb.Cluster, n.cfg.Cluster)
	case sb.Node != n.cfg.ID:
		return block.Errorf(block.Denied,
			"%s is a disk of node %d, this is node %d: start it with --id %d, or give this node another folder with --disk; a folder that never held data of the cluster can be emptied and used",
			dir, sb.Node, n.cfg.ID, sb.Node)
	}
	d.sb, d.id = sb, sb.Disk
	if err := remember(fs, dir, sb.Disk); err != nil {
		d.logger().Warn("cannot note beside the folder that it holds a disk: if the disk is not mounted at the next start, "+
			"the empty folder will be taken for a new one", "err", err)
	}
	reason, failed, err := seglog.FailedReason(fs, dir, sb)
	if failed {
		reason = strings.TrimPrefix(reason, "disk "+d.id.String()+" failed: ")
		d.failed = block.Errorf(block.Unavailable, "disk %v failed before: %s; replace it", d.id, reason)
	}
	return err
}

// mustNotBeGone refuses a missing folder where a disk used to be. Creating a new folder would hide
// the old one if it comes back, as a mount or after being moved.
func mustNotBeGone(fs vfs.FS, dir string) error {
	if _, err := fs.Stat(dir); err == nil || block.KindOf(err) != block.NotFound {
		return err
	}
	if was, known := seglog.Remembered(fs, dir); known {
		return block.Errorf(block.NotFound,
			"the folder %s of disk %s is gone: mount the disk, or put the folder back, and start again; "+
				"to begin with an empty disk in its place, make an empty folder there", dir, was.Disk)
	}
	return nil
}

// mustBeMounted returns an error if a disk was mounted at the empty folder dir when it was last in use, but
// nothing is mounted there now. Data written to dir would then fill the parent's file system. An empty disk
// mounted at dir is accepted as the replacement of the old one.
func mustBeMounted(fs vfs.FS, dir string) error {
	was, known := seglog.Remembered(fs, dir)
	if !known || !was.Mounted {
		return nil
	}
	mounted, err := vfs.IsMount(fs, dir)
	if err != nil || mounted {
		return err
	}
	return block.Errorf(block.NotFound,
		"%s is empty and nothing is mounted there, where disk %s was mounted when it was last in use: mount it, or the disk that "+
			"replaces it, and start again; to begin with an empty disk in this folder, on the file system of %s, remove the note %s.disk",
		dir, was.Disk, path.Dir(path.Clean(dir)), path.Clean(dir))
}

// remember records which disk a folder holds, in a note next to the folder.
func remember(fs vfs.FS, dir string, id block.DiskID) error {
	if vfs.MountOf(fs, dir) != nil {
		return nil // whoever has found the device remembers it
	}
	mounted, err := vfs.IsMount(fs, dir)
	if err != nil {
		return err
	}
	return seglog.Remember(fs, dir, seglog.Note{Disk: id, Mounted: mounted})
}

// mustBeEmpty refuses to format a folder that holds something else.
func mustBeEmpty(fs vfs.FS, dir string) error {
	names, err := fs.List(dir)
	if err != nil {
		return err
	}
	for _, name := range names {
		if name != vfs.LockName && name != "lost+found" && !vfs.IsTemp(name) {
			return block.Errorf(block.Denied,
				"%s is not empty and not a disk of Firn (it holds %q, and no disk.json): give an empty folder; "+
					"if it was a disk, put its disk.json back", dir, name)
		}
	}
	return nil
}

const (
	// maxOpenSegments bounds how many files of a disk's segments are open at once, not counting
	// those being written.
	maxOpenSegments = 2048
	// watchInterval is how often a disk's folder is checked.
	watchInterval = 2 * time.Second
	// The reserve (see vfs.Reserve) takes 1/reservePart of the disk, within the two bounds below.
	reservePart     = 64
	minReserveBytes = 1 << 20
	maxReserveBytes = 64 << 20
)

// watch fails the disk if its folder is gone or has been replaced by another one. Writes to open
// files would still succeed, but no later start would find them.
func (d *disk) watch(now clock.Instant) {
	n := d.node
	if d.watching || now.Sub(d.watched) < watchInterval {
		return
	}
	d.watching = true
	d.maintainDevice(now)
	fs, dir, folder := n.cfg.FS, d.cfg.Dir, d.dir
	var sb seglog.Superblock
	var moved bool
	var err error
	free, keeps := d.free, d.keeps
	d.aside(loop.DiskRead, func() {
		if sp, err := fs.Space(dir); err == nil {
			free = sp.FreeBytes
		}
		if moved, err = folder.Moved(); err == nil {
			sb, err = seglog.Load(fs, dir)
		}
		if inPlace, err := seglog.InPlace(fs, dir); err == nil {
			keeps = !inPlace
		}
	}, func() {
		d.watching, d.watched, d.free, d.keeps = false, n.loop.Now(), free, keeps
		switch {
		case d.failed != nil || n.stopped:
		case err != nil && block.KindOf(err) == block.NotFound:
			d.fail(err)
		case err == nil && (moved || sb.Disk != d.id):
			d.fail(block.Errorf(block.Unavailable,
				"its folder %s was replaced while it was in use: start the node again to use the new one; nothing of this disk was written there", dir))
		case !n.stopping:
			d.regrow()
		}
	})
}

func (d *disk) openReserve() (*vfs.Reserve, error) {
	fs, dir := d.node.cfg.FS, d.cfg.Dir
	sp, err := fs.Space(dir)
	if err != nil {
		return nil, err
	}
	size := sp.TotalBytes
	if c := d.cfg.CapacityBytes; c > 0 {
		size = min(size, c)
	}
	return vfs.OpenReserve(fs, dir, min(maxReserveBytes, max(minReserveBytes, size/reservePart)))
}

// freeUpSpace lets operations that wait for room try again, and refills the reserve when the file system
// has room. It logs when the file system becomes full, and when it has room again.
func (d *disk) freeUpSpace() {
	if short := d.reserve.Short(); short != d.short {
		d.short = short
		if short {
			d.logger().Error("the file system is full, and writes are refused unless other replicas take them: make room")
		} else {
			d.logger().Info("the file system has room again")
		}
	}
	if d.filling || d.reserve.Complete() && !d.reserve.Stuck() {
		return
	}
	d.filling = true
	d.aside(loop.DiskWrite, d.reserve.Retry, func() { d.filling = false })
}

// EraseDisk deletes all that a node has stored in a folder, and nothing else. The folder can then become a new disk.
func EraseDisk(fs vfs.FS, dir string) error {
	lock, err := vfs.Lock(fs, dir)
	if err != nil {
		return err
	}
	defer lock.Close()
	return seglog.Erase(fs, dir, indexDir, agesName, quarantineName, rescueName, roomName, scrubName)
}

// CheckNewDisk returns an error unless dir is missing, or can become a new disk.
func CheckNewDisk(fs vfs.FS, dir string) error {
	if _, err := fs.Stat(dir); err != nil && block.KindOf(err) == block.NotFound {
		return mustNotBeGone(fs, dir)
	}
	return cmp.Or(mustBeEmpty(fs, dir), mustBeMounted(fs, dir))
}
