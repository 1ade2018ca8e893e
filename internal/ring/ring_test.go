package ring

import (
	"bytes"
	"math/rand/v2"
	"path/filepath"
	"runtime"
	"slices"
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

// descriptor is a file that lends any descriptor.
type descriptor struct {
	vfs.File
	fd int
}

func (d descriptor) Lend(int64, int) (int, int64, bool) { return d.fd, 0, true }
func (d descriptor) Return(int)                         {}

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
