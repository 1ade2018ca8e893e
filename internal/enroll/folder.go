package enroll

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"syscall"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

const (
	// lockTime limits the wait for another process that writes the same profile.
	lockTime  = 10 * time.Second
	lockRetry = 10 * time.Millisecond
)

// folder is a client's profile, locked for writing. Root also writes into a folder of the package's user, so it
// follows no link that it finds there, and gives each file to the folder's owner.
type folder struct {
	root *os.Root
	dir  *os.File
}

// inFolder calls change while no other process writes the profile in dir.
func inFolder(ctx context.Context, dir string, change func(folder) error) (err error) {
	var f folder
	if f.root, err = os.OpenRoot(dir); err != nil {
		return unwritable(err, dir)
	}
	defer f.root.Close()
	if f.dir, err = f.root.Open("."); err != nil {
		return unwritable(err, dir)
	}
	defer f.dir.Close()
	ctx, cancel := context.WithTimeout(ctx, lockTime)
	defer cancel()
	for {
		if err := syscall.Flock(int(f.dir.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); err == nil {
			return change(f)
		} else if err != syscall.EWOULDBLOCK {
			return unwritable(err, dir)
		}
		select {
		case <-time.After(lockRetry):
		case <-ctx.Done():
			return block.Errorf(block.Busy, "another process is writing the profile in %s: try again", dir)
		}
	}
}

func unwritable(err error, dir string) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, fs.ErrPermission):
		return block.Errorf(block.Denied, "this user may not change the profile in %s: run this with sudo", dir)
	}
	return block.Wrap(block.Internal, err, "write the profile in %s", dir)
}

// write durably replaces a file.
func (f folder) write(name string, text []byte) (err error) {
	defer func() { err = unwritable(err, f.root.Name()) }()
	var owner syscall.Stat_t
	temp := name + vfs.TempSuffix
	if err := errors.Join(f.remove(temp), syscall.Fstat(int(f.dir.Fd()), &owner)); err != nil {
		return err
	}
	file, err := f.root.OpenFile(temp, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	if _, err = file.Write(text); err == nil && int(owner.Uid) != os.Geteuid() {
		err = file.Chown(int(owner.Uid), int(owner.Gid))
	}
	if err := errors.Join(err, file.Sync(), file.Close()); err != nil {
		return err
	}
	return errors.Join(f.root.Rename(temp, name), f.dir.Sync())
}

func (f folder) remove(name string) error {
	if err := f.root.Remove(name); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}
