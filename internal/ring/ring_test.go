package ring

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
	"firn.io/firn/internal/vfs"
)

const fileBlocks = 250

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func openPool(t *testing.T) *Pool {
	p, err := Open()
	must(t, err)
	t.Cleanup(p.Close)
	return p
}

func content(block int) []byte { return bytes.Repeat([]byte{byte(block + 1)}, vfs.Align) }

// numbered returns a file whose blocks all differ.
func numbered(t *testing.T, fs vfs.FS) vfs.File {
	dir := t.TempDir()
	must(t, fs.MkdirAll(dir))
	f, err := fs.Open(filepath.Join(dir, "f"), vfs.Create|vfs.Direct, vfs.ClassLog)
	must(t, err)
	t.Cleanup(func() { f.Close() })
	var bufs [][]byte
	for i := range fileBlocks {
		bufs = append(bufs, payload.Copy(content(i)).Bytes())
	}
	must(t, vfs.WriteDurable(f, bufs, 0))
	return f
}

func readsOf(f vfs.File, blocks ...int) (reads []Read) {
	for _, b := range blocks {
		reads = append(reads, Read{f, int64(b) * vfs.Align, payload.New(vfs.Align).Bytes()})
	}
	return reads
}

func (r Read) right() bool { return bytes.Equal(r.Buf, content(int(r.Off/vfs.Align))) }

// filledBy returns the numbers of the reads that p fills, in order.
func filledBy(t *testing.T, p *Pool, reads []Read) (got []int) {
	p.Read(reads, func(i int) {
		if got = append(got, i); !reads[i].right() {
			t.Errorf("read %d has wrong bytes", i)
		}
	}, func() {})
	slices.Sort(got)
	return got
}

func TestSizesOfTheKernelsStructures(t *testing.T) {
	got := [3]uintptr{unsafe.Sizeof(parameters{}), unsafe.Sizeof(submission{}), unsafe.Sizeof(completion{})}
	if got != [3]uintptr{120, 64, 16} {
		t.Error(got)
	}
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

// descriptor is a file that lends any descriptor.
type descriptor struct {
	vfs.File
	fd int
}

func (d descriptor) Lend(int64, int) (int, int64, bool) { return d.fd, 0, true }
func (d descriptor) Return(int)                         {}

func TestOnlyWholeReadsAreFilled(t *testing.T) {
	f, closed := numbered(t, vfs.NewOS()), numbered(t, vfs.NewOS())
	must(t, errors.Join(closed.Close(), f.Truncate(10*vfs.Align+512)))
	reads := slices.Concat(readsOf(f, 9, 10, 11), readsOf(closed, 0), readsOf(struct{ vfs.File }{f}, 0),
		readsOf(descriptor{fd: -1}, 0))
	if got := filledBy(t, openPool(t), reads); !slices.Equal(got, []int{0}) {
		t.Errorf("filled %v", got)
	}
}

// forbidding runs f on a thread on which a system call fails, as in a container.
func forbidding(t *testing.T, call uint32, f func()) {
	var thread sync.WaitGroup
	thread.Go(func() {
		runtime.LockOSThread() // the thread ends with the goroutine, and the filter with it
		filter := []unix.SockFilter{
			{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS},
			{Code: unix.BPF_JMP | unix.BPF_JEQ, K: call, Jf: 1},
			{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ERRNO | uint32(unix.EPERM)},
			{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW}}
		program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
		err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
		_, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, 0,
			uintptr(unsafe.Pointer(&program)))
		if err != nil || errno != 0 {
			t.Errorf("install the filter: %v, %v", err, errno)
			return
		}
		f()
	})
	thread.Wait()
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

// testJob records its steps as letters.
type testJob struct {
	reads []Read
	steps string
	done  chan struct{}
}

func newJob(reads []Read) *testJob { return &testJob{reads: reads, done: make(chan struct{})} }

func (j *testJob) Plan(reads []Read) []Read { j.steps += "P"; return append(reads, j.reads...) }
func (j *testJob) Redo()                    { j.steps += "R" }
func (j *testJob) Done()                    { j.steps += "D"; close(j.done) }

func (j *testJob) Check() {
	if j.steps += "C"; slices.ContainsFunc(j.reads, func(r Read) bool { return !r.right() }) {
		j.steps += "!"
	}
}

// paced is a Reader on whose clock each plan takes the same time. It records the size of each batch.
type paced struct {
	Reader
	each    time.Duration
	now     clock.Instant
	batches []int
}

func (p *paced) Now() clock.Instant { p.now = p.now.Add(p.each); return p.now }

func (p *paced) Read(reads []Read, filled func(int), waits func()) {
	p.batches = append(p.batches, len(reads))
	p.Reader.Read(reads, filled, waits)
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

// runTurn adds the jobs in one turn of a simulated loop, and lets them end.
func runTurn(seed uint64, r Reader, jobs []*testJob, bytes int) {
	w := loop.NewWorld(seed)
	l := w.NewLoop(nil)
	q := NewQueue(l, r)
	l.Post(func() {
		for _, j := range jobs {
			q.Add(j, bytes)
		}
	})
	w.RunFor(time.Second)
}

func TestEachJobEndsOnce(t *testing.T) {
	f, seen := numbered(t, vfs.NewSim(0)), map[string]int{}
	for seed := range uint64(50) {
		r := rand.New(rand.NewPCG(seed, 1))
		var jobs []*testJob
		for range 40 {
			jobs = append(jobs, newJob(readsOf(f, r.Perm(fileBlocks + 5)[:r.IntN(4)]...)))
		}
		runTurn(seed, NewSim(seed), jobs, vfs.Align)
		for _, j := range jobs {
			if seen[j.steps]++; j.steps == "PD" && len(j.reads) > 0 {
				t.Fatalf("seed %d: a job has ended without its reads", seed)
			}
		}
	}
	if len(seen) != 3 || seen["PD"] == 0 || seen["PCD"] == 0 || seen["PRD"] == 0 {
		t.Errorf("steps: %v", seen)
	}
}

func TestSlowPlansAndLongReadsAreSpread(t *testing.T) {
	f := numbered(t, vfs.NewSim(0))
	for _, c := range []struct {
		plan           time.Duration
		bytes, batches int
	}{{planEach, vfs.Align, 1}, {planGrace, vfs.Align, 16}, {time.Millisecond, vfs.Align, 32}, {0, 1 << 20, 32}} {
		var jobs []*testJob
		for i := range 32 {
			jobs = append(jobs, newJob(readsOf(f, i)))
		}
		r := &paced{Reader: NewSim(1), each: c.plan}
		if runTurn(1, r, jobs, c.bytes); len(r.batches) != c.batches {
			t.Errorf("%+v: batches of %v", c, r.batches)
		}
	}
}
