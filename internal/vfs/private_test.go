package vfs

import (
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"testing"
	"unsafe"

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
		dir                    unix.Stat_t
		uid, gid, owner, group int
	}{
		"one's own folder":         {unix.Stat_t{Uid: 7, Gid: 7, Mode: 0o775}, 7, 7, -1, -1},
		"root in a user's folder":  {unix.Stat_t{Uid: 7, Gid: 7, Mode: 0o755}, 0, 0, 7, -1},
		"root in a group's folder": {unix.Stat_t{Gid: 7, Mode: 0o770}, 0, 0, -1, 7},
		"a folder with setgid":     {unix.Stat_t{Gid: 7, Mode: 0o2770}, 7, 7, -1, 7},
		"everybody's folder":       {unix.Stat_t{Mode: 0o1777}, 7, 7, -1, -1},
	} {
		if owner, group := inheritedOwner(&c.dir, c.uid, c.gid); owner != c.owner || group != c.group {
			t.Errorf("%s: %d:%d", name, owner, group)
		}
	}
}

func TestSharedFolder(t *testing.T) { checkSharedFolder(t, os.Geteuid(), os.Getegid()) }

// checkSharedFolder gives a folder to a user and a group, who must get all that is made in it.
func checkSharedFolder(t *testing.T, uid, gid int) {
	top := t.TempDir()
	outside := filepath.Join(t.TempDir(), "outside")
	check(t, os.WriteFile(outside, nil, 0o600))
	before := access(t, outside)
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

// restrictSetgid makes chmod refuse the setgid bit in this goroutine, as RestrictSUIDSGID= does in Firn's units.
func restrictSetgid(t *testing.T) {
	runtime.LockOSThread() // the thread ends with the goroutine
	const (
		load, equal = unix.BPF_LD | unix.BPF_W | unix.BPF_ABS, unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K
		second      = 24 // offset of that argument
	)
	filter := []unix.SockFilter{
		{Code: load},
		{Code: equal, K: unix.SYS_FCHMOD, Jf: 2},
		{Code: load, K: second},
		{Code: unix.BPF_JMP | unix.BPF_JA, K: 2},
		{Code: equal, K: unix.SYS_FCHMODAT, Jf: 3},
		{Code: load, K: second + 8},
		{Code: unix.BPF_JMP | unix.BPF_JSET | unix.BPF_K, K: unix.S_ISGID, Jf: 1},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ERRNO | uint32(unix.EPERM)},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW},
	}
	check(t, unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
	if _, _, errno := unix.Syscall(unix.SYS_PRCTL, unix.PR_SET_SECCOMP, unix.SECCOMP_MODE_FILTER,
		uintptr(unsafe.Pointer(&unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}))); errno != 0 {
		t.Fatal(errno)
	}
}

// TestSharedByService checks that a service that may not set the setgid bit still shares and conceals.
func TestSharedByService(t *testing.T) {
	top, me := t.TempDir(), fmt.Sprintf("%d:%d ", os.Geteuid(), os.Getegid())
	check(t, unix.Chmod(top, 0o2770))
	check(t, os.Mkdir(top+"/old", 0o755))
	check(t, os.Mkdir(top+"/private", 0o755))
	restrictSetgid(t)
	fs := NewShared(top)
	check(t, fs.MkdirAll(top+"/a/b"))
	check(t, WriteFileAtomic(fs, top+"/a/b/file", []byte("x")))
	check(t, Conceal(fs, top+"/old"))
	check(t, Conceal(NewOS(), top+"/private"))
	for name, want := range map[string]string{"/a": "770", "/a/b": "770", "/a/b/file": "660", "/old": "770",
		"/private": "700"} {
		if got := access(t, top+name); got != me+want {
			t.Errorf("%s: %s, want %s", name, got, me+want)
		}
	}
}
