package nfs

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"strings"
	"syscall"

	"github.com/moby/sys/mountinfo"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/host/remote"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
)

// Dir is a top-level folder of a file system. The CSI driver gives one to each PersistentVolumeClaim. The file
// server creates and removes it, so the driver's controller does not have to mount the file system.
type Dir struct{ FileSystem, Name string }

// Check returns an error of kind Invalid if the names cannot be those of a Dir.
func (f Dir) Check() error { return cmp.Or(CheckName(f.FileSystem), meta.CheckVolumeName(f.Name)) }

// Make creates the folder durably, unless it exists. Every user may write to it.
func (f Dir) Make(ctx context.Context, cluster remote.Cluster) error {
	return f.request(ctx, cluster, controlRequest{Make: f.Name})
}

// Remove deletes the folder and its contents, if it exists. If that takes more than a few seconds, the error has
// kind Unavailable; the server continues deleting, and a later call succeeds.
func (f Dir) Remove(ctx context.Context, cluster remote.Cluster) error {
	return f.request(ctx, cluster, controlRequest{Remove: f.Name})
}

func (f Dir) request(ctx context.Context, cluster remote.Cluster, req controlRequest) error {
	s := serverSet{api: cluster, waits: progress.Discard}
	if err := cmp.Or(f.Check(), s.open(ctx, f.FileSystem, 0)); err != nil {
		return err
	}
	v := s.survey(ctx, f.FileSystem, controlRequest{})
	if err := v.unserved(); err != nil {
		return err
	}
	r, err := s.call(ctx, v.Server, req)
	if err == nil && r.Role == refusing {
		return block.Errorf(block.Denied, "folder %s of %s: %s", f.Name, f.FileSystem, r.Problem)
	}
	if err == nil && !r.Done {
		err = errors.New(cmp.Or(r.Problem, "it no longer serves, or is of an older release"))
	}
	if err != nil {
		return block.Wrap(block.Unavailable, err, "folder %s of %s: server %s has not finished", f.Name, f.FileSystem,
			v.Server)
	}
	return nil
}

// changeDir carries out a request's Make or Remove durably.
func (r *nfsdRun) changeDir(req controlRequest) error {
	if req.Make == "" { // callers repeat a removal that takes long
		if !r.removing.TryLock() {
			return errors.New("it is deleting a folder")
		}
		defer r.removing.Unlock()
	}
	name := cmp.Or(req.Make, req.Remove)
	if err := meta.CheckVolumeName(name); err != nil { // rules out paths and SnapshotDir
		return err
	}
	root, err := os.OpenRoot(r.top) // hosts may have put links there
	if err != nil {
		return err
	}
	defer root.Close()
	if req.Make == "" {
		err = root.RemoveAll(name)
	} else if err = root.Mkdir(name, 0o777); err == nil {
		err = root.Chmod(name, 0o777) // whatever the umask is
	} else if st, _ := root.Lstat(name); errors.Is(err, fs.ErrExist) && st != nil && st.IsDir() {
		err = nil
	}
	if err != nil {
		return err
	}
	// XFS writes its log in order, so syncing the last change also makes the earlier ones durable.
	dir, err := root.Open(cmp.Or(req.Make, "."))
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}

// Mounts returns the Firn file systems that are mounted on this machine, as a map from mount point to name.
func Mounts() (map[string]string, error) {
	all, err := mountinfo.GetMounts(mountinfo.FSTypeFilter("nfs4"))
	out := map[string]string{}
	for _, one := range all {
		if name, ours := strings.CutSuffix(one.Source, sourceEnd); ours {
			out[one.Mountpoint] = name
		}
	}
	return out, err
}

// LacksRelay reports whether a file system is mounted on dir, and its relay has ended.
func LacksRelay(dir string) bool {
	name, ip, _ := mountedAt(dir) // the name is empty after an error
	if name == "" {
		return false
	}
	conn, err := net.DialTimeout("tcp4", netip.AddrPortFrom(ip, relayPort).String(), greetTime)
	if err == nil {
		conn.Close()
	}
	return errors.Is(err, syscall.ECONNREFUSED)
}
