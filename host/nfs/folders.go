package nfs

import (
	"cmp"
	"context"
	"errors"
	"io"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"strings"
	"syscall"

	"github.com/moby/sys/mountinfo"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
)

// Folder is a top-level folder of a file system. The CSI driver gives one to each PersistentVolumeClaim. The file
// server creates and removes it, so the driver's controller does not have to mount the file system.
type Folder struct{ FileSystem, Name string }

// Check returns an error of kind Invalid if the names cannot be those of a Folder.
func (f Folder) Check() error { return cmp.Or(checkName(f.FileSystem), meta.CheckVolumeName(f.Name)) }

// Make creates the folder durably, unless it exists. Every user may write to it.
func (f Folder) Make(ctx context.Context, api *console.Remote) error {
	return f.order(ctx, api, request{Make: f.Name})
}

// Remove deletes the folder and its contents, if it exists. If that takes more than a few seconds, the error has
// kind Unavailable; the server continues deleting, and a later call succeeds.
func (f Folder) Remove(ctx context.Context, api *console.Remote) error {
	return f.order(ctx, api, request{Remove: f.Name})
}

func (f Folder) order(ctx context.Context, api *console.Remote, req request) error {
	s := servers{api: api}
	if err := cmp.Or(f.Check(), s.open(ctx, f.FileSystem, 0)); err != nil {
		return err
	}
	v := s.survey(ctx, f.FileSystem, request{})
	if err := v.unserved(); err != nil {
		return err
	}
	r, err := s.ask(ctx, v.Server, req)
	if err == nil && !r.Done {
		err = errors.New(cmp.Or(r.Problem, "it no longer serves, or is of an older release"))
	}
	if err != nil {
		return block.Wrap(block.Unavailable, err, "folder %s of %s: server %s has not finished", f.Name, f.FileSystem,
			v.Server)
	}
	return nil
}

// changeFolder carries out a request's Make or Remove durably.
func (r *run) changeFolder(req request) error {
	if req.Make == "" { // callers repeat a removal that takes long
		if !r.removing.TryLock() {
			return errors.New("it is deleting a folder")
		}
		defer r.removing.Unlock()
	}
	name := cmp.Or(req.Make, req.Remove)
	if err := meta.CheckVolumeName(name); err != nil { // rules out paths and pastFolder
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

// Mount does the work of `firn fs mount` for other commands: it mounts a file system on dir, or starts a new relay
// for an existing mount there. It passes the relay's process id to the callback "started". The caller must reap
// that process.
func Mount(ctx context.Context, api *console.Remote, name, dir string, started func(pid int)) (err error) {
	m := mounting{Console: &console.Console{Out: io.Discard, Err: io.Discard}, name: name, level: "info",
		servers: servers{api: api}}
	if m.dir, err = resolve(dir); err != nil {
		return err
	}
	if err := m.servers.open(ctx, name, 0); err != nil {
		return err
	}
	return m.background(ctx, started)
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
