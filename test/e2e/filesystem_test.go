//go:build e2e || system || long

package e2e

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"firn.io/firn/test/process"
)

// mountVolume exposes the volume at uri as a file, using nbdfuse, and mounts the file system on it
// through a loop device. unmount removes both, even after the server has died.
func mountVolume(t testing.TB, uri, dir string, mkfs ...string) (root string, unmount func()) {
	t.Helper()
	fuse, root := filepath.Join(dir, "fuse"), filepath.Join(dir, "mnt")
	for _, d := range []string{fuse, root} {
		if err := os.MkdirAll(d, 0o755); err != nil {
			t.Fatal(err)
		}
	}
	disk := exposeVolume(t, uri, fuse)
	if len(mkfs) > 0 {
		process.Run(t, mkfs[0], append(mkfs[1:], disk)...)
	}
	process.Run(t, "mount", "-o", "loop", disk, root)
	var done bool
	unmount = func() {
		if done {
			return
		}
		done = true
		if r := process.Try(t, "umount", root); r.Exit != 0 {
			process.Try(t, "umount", "-l", root)
		}
		concealVolume(t, fuse)
	}
	t.Cleanup(unmount)
	return root, unmount
}

// exposeVolume exposes the volume at uri as the file disk in dir.
func exposeVolume(t testing.TB, uri, dir string) string {
	t.Helper()
	pidfile := dir + ".pid"
	os.Remove(pidfile)
	p := process.Launch(t, "nbdfuse", "-P", pidfile, dir+"/disk", uri)
	awaitFile(t, p, pidfile)
	t.Cleanup(func() { concealVolume(t, dir) })
	return dir + "/disk"
}

func concealVolume(t testing.TB, dir string) {
	if r := process.Try(t, "fusermount3", "-u", dir); r.Exit != 0 {
		process.Try(t, "fusermount3", "-uz", dir)
	}
}

// content returns the content of file i.
func content(i int) []byte {
	p := make([]byte, 1000+i*7919%60000)
	rand.NewChaCha8([32]byte{byte(i), byte(i >> 8), 7}).Read(p)
	return p
}

// writeSynced writes file i, and syncs the file and its folder.
func writeSynced(dir string, i int) error {
	f, err := os.Create(filepath.Join(dir, fmt.Sprint(i)))
	if err != nil {
		return err
	}
	defer f.Close()
	if _, err := f.Write(content(i)); err != nil {
		return err
	}
	if err := f.Sync(); err != nil {
		return err
	}
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	defer d.Close()
	return d.Sync()
}

func TestFileSystemsSurviveKill(t *testing.T) {
	for _, fs := range []struct {
		name        string
		mkfs, check []string
		fine        string // exit codes of check that mean the file system is sound
	}{
		{"ext4", []string{"mkfs.ext4", "-q", "-F"}, []string{"e2fsck", "-f", "-p"}, " 0 1 "},
		{"xfs", []string{"mkfs.xfs", "-q", "-f"}, []string{"xfs_repair", "-n"}, " 0 "},
	} {
		t.Run(fs.name, func(t *testing.T) {
			dir := t.TempDir()
			s := process.Up(t, dir+"/data", "--nodes", "3", "--volume", "fs=512M")
			root, unmount := mountVolume(t, s.URI("fs"), dir+"/first", fs.mkfs...)

			// Files are written and synced until the server dies.
			synced := make(chan int)
			go func() {
				defer close(synced)
				for i := 0; writeSynced(root, i) == nil; i++ {
					synced <- i
				}
			}()
			last := -1
			for i := range synced {
				last = i
				if i == 60 {
					s.Kill()
				}
			}
			if last < 60 {
				t.Fatalf("only %d files could be written", last+1)
			}
			unmount()
			s = s.Again()

			if fs.name == "xfs" {
				// xfs_repair needs a replayed log. Mounting replays it.
				_, unmount := mountVolume(t, s.URI("fs"), dir+"/replay")
				unmount()
			}
			fuse := dir + "/check"
			if err := os.MkdirAll(fuse, 0o755); err != nil {
				t.Fatal(err)
			}
			disk := exposeVolume(t, s.URI("fs"), fuse)
			r := process.Try(t, fs.check[0], append(fs.check[1:], disk)...)
			if !strings.Contains(fs.fine, fmt.Sprintf(" %d ", r.Exit)) {
				t.Errorf("%v: exit %d\n%s%s", fs.check, r.Exit, r.Stdout, r.Stderr)
			}
			concealVolume(t, fuse)

			root, unmount = mountVolume(t, s.URI("fs"), dir+"/second")
			for i := 0; i <= last; i++ {
				got, err := os.ReadFile(filepath.Join(root, fmt.Sprint(i)))
				if err != nil || !bytes.Equal(got, content(i)) {
					t.Errorf("synced file %d: %d bytes, %v", i, len(got), err)
				}
			}
			unmount()
			process.Measured(t, "%s: %d synced files found after kill -9", fs.name, last+1)
			if err := s.Stop(); err != nil {
				t.Errorf("stop: %v\n%s", err, s.Stderr)
			}
		})
	}
}

// awaitFile waits until path exists.
func awaitFile(t testing.TB, p *process.Process, path string) {
	t.Helper()
	// It watches the folder with inotify instead of polling.
	fd, err := syscall.InotifyInit1(syscall.IN_CLOEXEC | syscall.IN_NONBLOCK)
	if err != nil {
		t.Fatal(err)
	}
	watch := os.NewFile(uintptr(fd), "inotify")
	defer watch.Close()
	if _, err := syscall.InotifyAddWatch(fd, filepath.Dir(path),
		syscall.IN_CREATE|syscall.IN_CLOSE_WRITE|syscall.IN_MOVED_TO); err != nil {
		t.Fatal(err)
	}
	go func() {
		<-p.Ended()
		watch.Close()
	}()
	buf := make([]byte, 4096)
	for {
		if info, err := os.Stat(path); err == nil && info.Size() > 0 {
			return
		}
		if _, err := watch.Read(buf); err != nil {
			t.Fatalf("it ended before it made %s: %s%s", path, p.Stdout, p.Stderr)
		}
	}
}
