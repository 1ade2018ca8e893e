package vfs

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// access returns the owner, group and permissions of a file.
func access(t *testing.T, name string) string {
	t.Helper()
	var st unix.Stat_t
	check(t, unix.Stat(name, &st))
	return fmt.Sprintf("%d:%d %o", st.Uid, st.Gid, st.Mode&0o777)
}

func TestNothingForOthers(t *testing.T) {
	defer unix.Umask(unix.Umask(0))
	top, me := t.TempDir(), fmt.Sprintf("%d:%d ", os.Geteuid(), os.Getegid())
	check(t, os.Chmod(top, 0o777))
	for name, fs := range map[string]FS{"plain": NewOS(), "shared": NewShared(top)} {
		dir := filepath.Join(top, name)
		check(t, fs.MkdirAll(dir+"/new"))
		check(t, WriteFileAtomic(fs, dir+"/file", nil))
		check(t, os.Mkdir(dir+"/old", 0o755))
		check(t, Conceal(fs, dir+"/old"))
		check(t, Conceal(fs, dir+"/missing"))
		for file, want := range map[string]string{"": "700", "/new": "700", "/file": "600", "/old": "700", "/..": "777"} {
			if got := access(t, dir+file); got != me+want {
				t.Errorf("%s%s: %s, want %s", name, file, got, me+want)
			}
		}
	}
}

func TestHeirs(t *testing.T) {
	for name, c := range map[string]struct {
		folder                 unix.Stat_t
		uid, gid, owner, group int
	}{
		"one's own folder":         {unix.Stat_t{Uid: 7, Gid: 7, Mode: 0o775}, 7, 7, -1, -1},
		"root in a user's folder":  {unix.Stat_t{Uid: 7, Gid: 7, Mode: 0o755}, 0, 0, 7, -1},
		"root in a group's folder": {unix.Stat_t{Gid: 7, Mode: 0o770}, 0, 0, -1, 7},
		"a folder with setgid":     {unix.Stat_t{Gid: 7, Mode: 0o2770}, 7, 7, -1, 7},
		"everybody's folder":       {unix.Stat_t{Mode: 0o1777}, 7, 7, -1, -1},
	} {
		if owner, group := heirs(&c.folder, c.uid, c.gid); owner != c.owner || group != c.group {
			t.Errorf("%s: %d:%d", name, owner, group)
		}
	}
}

// TestSharedFolder gives a folder to a group and, under root, to another user.
func TestSharedFolder(t *testing.T) {
	top, uid, gid := t.TempDir(), os.Geteuid(), os.Getegid()
	outside := filepath.Join(t.TempDir(), "outside")
	check(t, os.WriteFile(outside, nil, 0o600))
	before := access(t, outside)
	if uid == 0 {
		uid, gid = 65534, 65533
	}
	check(t, os.Mkdir(top+"/old", 0o755))
	check(t, os.Chown(top, uid, gid))
	check(t, unix.Chmod(top, 0o2770))
	fs, theirs := NewShared(top), fmt.Sprintf("%d:%d ", uid, gid)
	check(t, fs.MkdirAll(top+"/a/b"))
	check(t, WriteFileAtomic(fs, top+"/a/b/file", []byte("x")))
	check(t, Conceal(fs, top+"/old"))
	for name, want := range map[string]string{"/a": "770", "/a/b": "770", "/a/b/file": "660", "/old": "770"} {
		if got := access(t, top+name); got != theirs+want {
			t.Errorf("%s: %s, want %s", name, got, theirs+want)
		}
	}
	check(t, os.Symlink(outside, top+"/link"))
	f, err := fs.Open(top+"/link", Create, ClassOther)
	check(t, err)
	check(t, f.Close())
	if got := access(t, outside); got != before {
		t.Errorf("the file behind a link was given away: %s", got)
	}
}
