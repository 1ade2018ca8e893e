package node_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"firn.io/firn/cluster/node"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

// mounts is the machine's file system, with one folder that the test can make a mount point.
type mounts struct {
	vfs.FS
	dir     string
	mounted atomic.Bool
}

func (m *mounts) Stat(name string) (vfs.Info, error) {
	info, err := m.FS.Stat(name)
	if filepath.Clean(name) == m.dir && m.mounted.Load() {
		info.Device++
	}
	return info, err
}

// TestUnmountedDiskIsNotFormatted: a disk was mounted at a folder that is now empty. The folder is
// left alone while nothing is mounted there. The node uses the disk once it is mounted again. It
// also accepts another, empty disk mounted in its place, or the folder itself after the operator
// has removed the note beside it.
func TestUnmountedDiskIsNotFormatted(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "disk")
	if err := os.Mkdir(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	fs := &mounts{FS: vfs.NewOS(), dir: dir}
	fs.mounted.Store(true)
	l := newLab(t, 0)
	l.add(1, func(m *stateMachine) { m.fs, m.dir, m.second = fs, dir, t.TempDir() })
	m := l.nodes[0]
	disk := m.diskAt(dir).ID
	away := dir + ".away"
	unmount := func() {
		t.Helper()
		m.stop()
		fs.mounted.Store(false)
		if err := os.Rename(dir, away); err != nil {
			t.Fatal(err)
		}
		if err := os.Mkdir(dir, 0o755); err != nil {
			t.Fatal(err)
		}
	}

	unmount()
	m.start()
	got := m.diskAt(dir)
	for _, part := range []string{"nothing is mounted there", disk.String(), "mount it",
		"remove the note " + dir + ".disk"} {
		if !strings.Contains(got.Failed, part) {
			t.Errorf("%q does not say %q", got.Failed, part)
		}
	}
	if _, err := os.Stat(filepath.Join(dir, "disk.json")); !os.IsNotExist(err) {
		t.Errorf("the folder was formatted: %v", err)
	}
	if s, _ := node.Snapshot(m.loop, m.node); len(s.Disks) != 2 {
		t.Errorf("%d disks", len(s.Disks))
	}

	m.stop() // the disk itself is mounted again
	if err := os.RemoveAll(dir); err != nil {
		t.Fatal(err)
	}
	if err := os.Rename(away, dir); err != nil {
		t.Fatal(err)
	}
	fs.mounted.Store(true)
	m.start()
	if got := m.diskAt(dir); got.Failed != "" || got.ID != disk {
		t.Errorf("%+v", got)
	}

	unmount() // another, empty disk is mounted in its place
	fs.mounted.Store(true)
	m.start()
	second := m.diskAt(dir)
	if second.Failed != "" || second.ID == disk || second.ID == (block.DiskID{}) {
		t.Errorf("%+v", second)
	}

	if err := os.RemoveAll(away); err != nil {
		t.Fatal(err)
	}
	unmount() // the folder itself is used, on purpose
	if err := os.Remove(dir + ".disk"); err != nil {
		t.Fatal(err)
	}
	m.start()
	if got := m.diskAt(dir); got.Failed != "" || got.ID == second.ID || got.ID == (block.DiskID{}) {
		t.Errorf("%+v", got)
	}
}

// TestExchangedDiskIsNotWritten: the folder of a disk in use is replaced by that of another disk.
// The node stops using the old disk, and writes none of its data to the other one.
func TestExchangedDiskIsNotWritten(t *testing.T) {
	t.Parallel()
	l := newPairs(t, 20*time.Millisecond) // so that the index creates files all the time
	d := &data{newClient(l).attach(l.volume("demo", 64<<20), 1), map[block.Chunk][]byte{}}
	d.write(0)
	m := l.nodes[1]
	m.stop()
	copied := filepath.Join(t.TempDir(), "copy")
	if err := os.CopyFS(copied, os.DirFS(m.dir)); err != nil {
		t.Fatal(err)
	}
	editSuperblock(t, copied, "disk", block.DiskID(block.NewUUID()).String())
	m.start()
	d.write(50)
	before := fingerprint(t, copied)
	var err error
	m.loop.Call(func() { // so that the node begins no check while there is no folder
		err = errors.Join(os.Rename(m.dir, m.dir+".away"), os.Rename(copied, m.dir))
	})
	if err != nil {
		t.Fatal(err)
	}
	seed := 100
	l.eventually("the disk is out", func() bool {
		d.write(seed)
		seed++
		return strings.Contains(m.diskAt(m.dir).Failed, "replaced while it was in use")
	})
	if names := changed(t, m.dir, before); len(names) > 0 {
		t.Errorf("written in the other disk's folder: %v", names)
	}
	d.check(t)
}
