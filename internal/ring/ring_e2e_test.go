//go:build e2e || system || long

package ring

import (
	"errors"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/vfs"
)

func openPool(t *testing.T) *Pool {
	p, err := Open()
	must(t, err)
	t.Cleanup(p.Close)
	return p
}

// The pool of files closes each descriptor as soon as it may, so their numbers are reused all the time.
func TestMoreReadsThanARingHolds(t *testing.T) {
	p, fs := openPool(t), vfs.NewPool(vfs.NewOS(), 0)
	var workers sync.WaitGroup
	for range 4 {
		f := numbered(t, fs)
		workers.Go(func() {
			for _, direct := range []bool{true, false, false} {
				f.Bypass(direct)
				if n := len(filledBy(t, p, readsOf(f, rand.Perm(fileBlocks)...))); n != fileBlocks {
					t.Errorf("%d reads were filled", n)
				}
			}
		})
	}
	workers.Wait()
	const want = 4 * 3 * fileBlocks
	if c := fs.Counts(vfs.ClassLog); p.Filled() != want || c.ReadBytes != want*vfs.Align || fs.OpenFiles() != 0 {
		t.Errorf("%d filled, %d bytes counted, %d files open", p.Filled(), c.ReadBytes, fs.OpenFiles())
	}
}

func TestOnlyWholeReadsAreFilled(t *testing.T) {
	f, closed := numbered(t, vfs.NewOS()), numbered(t, vfs.NewOS())
	must(t, errors.Join(closed.Close(), f.Truncate(10*vfs.Align+512)))
	reads := slices.Concat(readsOf(f, 9, 10, 11), readsOf(closed, 0), readsOf(struct{ vfs.File }{f}, 0),
		readsOf(descriptor{fd: -1}, 0))
	if got := filledBy(t, openPool(t), reads); !slices.Equal(got, []int{0}) {
		t.Errorf("filled %v", got)
	}
}

func TestForbidden(t *testing.T) {
	for _, call := range []uint32{unix.SYS_IO_URING_SETUP, unix.SYS_IO_URING_ENTER} {
		forbidding(t, call, func() {
			if _, err := Open(); err == nil || !strings.Contains(err.Error(), "forbidden") {
				t.Errorf("without call %d: %v", call, err)
			}
		})
	}
}

func TestRefusedReadsAreWithdrawn(t *testing.T) {
	p, f := openPool(t), numbered(t, vfs.NewOS())
	refused := readsOf(f, 1, 2, 3)
	forbidding(t, unix.SYS_IO_URING_ENTER, func() {
		if got := filledBy(t, p, refused); got != nil {
			t.Errorf("filled %v", got)
		}
	})
	if got := filledBy(t, p, readsOf(f, 4, 5)); len(got) != 2 || slices.ContainsFunc(refused, Read.right) {
		t.Errorf("the ring's next user has filled %v, or buffers of the one before", got)
	}
}

// An empty pipe stands for a disk that hangs.
func TestAReadThatHangs(t *testing.T) {
	out, in, err := os.Pipe()
	must(t, err)
	defer out.Close()
	defer in.Close()
	p, l := openPool(t), loop.NewSystem(clock.System{}, loop.DefaultLimits)
	q := NewQueue(l, &paced{Reader: p})
	hung, well := newJob(readsOf(descriptor{fd: int(out.Fd())}, 0)), newJob(readsOf(numbered(t, vfs.NewOS()), 7))
	l.Call(func() { q.Add(hung, 1); q.Add(well, 1) })
	<-well.done
	p.Close()
	var stop sync.WaitGroup
	stop.Go(l.Stop)
	for l.Call(func() {}) {
	}
	_, err = in.Write(content(0))
	must(t, err)
	stop.Wait()
	if hung.steps != "PC" || well.steps != "PCD" || len(p.idle) != 0 {
		t.Errorf("steps %q and %q, %d rings are left", hung.steps, well.steps, len(p.idle))
	}
}
