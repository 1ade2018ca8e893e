package etcd

import (
	"context"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
	"firn.io/firn/internal/vfs"
)

// Etcd ends the whole process if one of its writes finds no space. To prevent that:
//   - Its folder is overwritten in place, even if the file system would otherwise copy on write.
//   - Its log is allocated in whole files, one ahead. Etcd does that by itself.
//   - Its database file is kept larger than its content.
//   - Space for one more log file is held in reserve, because each start creates the last file of
//     the log again.
const (
	// etcdLogBytes is the size of one file of etcd's log.
	etcdLogBytes = 64 << 20
	// etcdAhead is how much the database may grow between two checks.
	etcdAhead     = 16 << 20
	etcdPollEvery = 5 * time.Second
	// NewBytes is the space that a new etcd takes.
	NewBytes = 3*etcdLogBytes + 2*etcdAhead
)

// checkRoom refuses to create a member where etcd would end the process for lack of space.
func checkRoom(disk vfs.FS, dir string) error {
	const needed = NewBytes - etcdLogBytes // it can do without the reserve
	sp, err := disk.Space(dir)
	if err == nil && sp.FreeBytes < needed {
		return block.Errorf(block.NoSpace, "the file system of %s has %s free, and a new etcd takes %s: make room there",
			dir, units.FormatSize(sp.FreeBytes), units.FormatSize(needed))
	}
	return err
}

// etcdReserve returns the name of the file that reserves space for the next start.
func etcdReserve(dir string) string { return filepath.Join(dir, vfs.ReserveName) }

// freeUpSpace makes space for the start of etcd, if there is too little. It removes the reserve, and
// the log files that a killed process had allocated ahead.
func freeUpSpace(disk vfs.FS, dir string) error {
	sp, err := disk.Space(dir)
	if err != nil || sp.FreeBytes >= etcdLogBytes {
		return err
	}
	for _, name := range []string{etcdReserve(dir), filepath.Join(dir, "member", "wal", "0.tmp"),
		filepath.Join(dir, "member", "wal", "1.tmp")} {
		if err := disk.Remove(name); err != nil && block.KindOf(err) != block.NotFound {
			return err
		}
	}
	// The freed space is available only once the removals are on disk.
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	defer d.Close()
	return unix.Syncfs(int(d.Fd()))
}

// etcdSpaceGuard keeps etcd below its quota, and allocates space before etcd needs it.
type etcdSpaceGuard struct {
	etcd *Server
	dir  string
	disk vfs.FS
	// claimed is the allocated size of the database file. held is true once the reserve file is allocated.
	claimed int64
	held    bool
	// crowded is true while etcd is near its quota and no room can be made. full is true while the file system
	// is full. Both keep the condition from being logged more than once.
	crowded, full bool
}

// keep periodically makes room in etcd and reserves disk space for it, until ctx ends.
func (r *etcdSpaceGuard) keep(ctx context.Context) {
	tick := time.NewTicker(etcdPollEvery)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			r.poll(ctx, false)
		case <-ctx.Done():
			return
		}
	}
}

// poll makes room and reserves space once. An etcd that is starting and refuses writes cannot wait for the next poll.
func (r *etcdSpaceGuard) poll(ctx context.Context, starting bool) {
	var shrunk bool
	var err error
	s := r.etcd.etcd.Server
	if u := (meta.Usage{Bytes: s.Backend().Size(), QuotaBytes: s.Cfg.QuotaBackendBytes}); u.Alarm() ||
		len(s.Alarms()) > 0 {
		err = whileMember(func() (err error) {
			shrunk, err = r.etcd.store.FreeUpSpace(ctx, starting && r.overQuota(), s.Backend().Defrag)
			return err
		})
	}
	if err != nil && !r.crowded && ctx.Err() == nil {
		r.etcd.log.Warn("cannot make room in the embedded etcd, which nears its quota: trying again",
			"folder", r.dir, "err", err)
	}
	r.crowded = err != nil
	if shrunk {
		r.claimed = 0 // the database is in a new file
	}

	err = nil
	if used := r.etcd.etcd.Server.Backend().Size(); used+etcdAhead/2 > r.claimed {
		if err = claim(r.disk, filepath.Join(r.dir, "member", "snap", "db"), 0, used+etcdAhead); err == nil {
			r.claimed = used + etcdAhead
		}
	}
	if !r.held && err == nil {
		err = claim(r.disk, etcdReserve(r.dir), vfs.Create, etcdLogBytes)
		r.held = err == nil
	}
	if err != nil && !r.full {
		r.etcd.log.Error("the file system is full: make room, or the embedded etcd may stop and not start again",
			"folder", r.dir, "err", err)
	}
	r.full = err != nil
}

// overQuota reports whether this member has raised the alarm that stops all writes.
func (r *etcdSpaceGuard) overQuota() bool {
	s := r.etcd.etcd.Server
	for _, a := range s.Alarms() {
		if a.MemberID == uint64(s.MemberID()) && a.Alarm.String() == meta.AlarmNoSpace {
			return true
		}
	}
	return false
}

func claim(disk vfs.FS, name string, flags vfs.Flags, size int64) error {
	f, err := disk.Open(name, flags, vfs.ClassOther)
	if err != nil {
		return err
	}
	defer f.Close()
	return f.Allocate(0, size)
}
