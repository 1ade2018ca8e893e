// Package ring reads for a loop through io_uring. A Queue gathers the jobs of one turn, and gives them
// to one worker, which submits all their reads with one system call. The loop itself never submits,
// since that call can block on a disk that hangs.
//
// The ring reports only success. A job with a read that failed, fell short or could not be submitted is
// done again by a worker with plain reads, and any error comes from there.
package ring

import (
	"slices"
	"time"

	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/vfs"
)

// Read asks for Buf to be filled from File at Off. Buf and Off are aligned as for direct I/O.
type Read struct {
	File vfs.File
	Off  int64
	Buf  []byte
}

// Reader is a Pool or a Sim.
type Reader interface {
	// Read does the reads in any order. It calls filled for each that it has done in full, and waits
	// whenever it is about to wait for the disk. It blocks until no buffer is in use any more.
	Read(reads []Read, filled func(i int), waits func())
	// Now returns the time, on any goroutine.
	Now() clock.Instant
}

// Job is work that needs reads. Plan comes first, then Check or Redo if it has named any reads, and
// Done last. Only Done runs on the loop; the others may block.
type Job interface {
	// Plan appends the job's reads.
	Plan(reads []Read) []Read
	// Check is called when all of them are filled.
	Check()
	// Redo reads without the ring.
	Redo()
	Done()
}

const (
	// batchBytes is how much the jobs of one worker read, unless a single job reads more. Beyond it,
	// copies and checksums are worth another processor.
	batchBytes = 128 << 10
	// A worker may plan for planGrace, plus planEach for each job. Plans that take longer wait for a
	// disk, and had better do so side by side.
	planGrace = 100 * time.Microsecond
	planEach  = 25 * time.Microsecond
	// spareBatches is how many batches a queue keeps, to save their allocations.
	spareBatches = 32
)

// Queue gathers jobs on a loop. Its user limits the jobs in flight.
type Queue struct {
	loop    loop.Loop
	reader  Reader
	jobs    []Job
	bytes   int
	spare   []*batch
	flushFn func() // q.flush, bound once
}

// NewQueue returns a queue whose jobs run on l's workers for DiskRead.
func NewQueue(l loop.Loop, r Reader) *Queue {
	q := &Queue{loop: l, reader: r}
	q.flushFn = q.flush
	return q
}

// Add starts a job that reads at most that many bytes, at the latest when this turn ends.
func (q *Queue) Add(j Job, bytes int) {
	if q.bytes+bytes > batchBytes {
		q.flush()
	}
	if len(q.jobs) == 0 {
		q.loop.Defer(q.flushFn)
	}
	q.jobs, q.bytes = append(q.jobs, j), q.bytes+bytes
}

func (q *Queue) flush() {
	if len(q.jobs) > 0 {
		q.start(q.jobs)
		q.jobs, q.bytes = emptied(q.jobs), 0
	}
}

func (q *Queue) start(jobs []Job) {
	var b *batch
	if n := len(q.spare) - 1; n >= 0 {
		b, q.spare = q.spare[n], q.spare[:n]
	} else {
		b = &batch{queue: q}
		b.workFn, b.doneFn, b.deliverFn, b.filledFn = b.work, b.done, b.deliver, b.filled
	}
	for _, j := range jobs {
		b.jobs = append(b.jobs, plannedJob{Job: j})
	}
	q.loop.Do(loop.DiskRead, b.workFn, b.doneFn)
}

// batch is the jobs of one worker. It belongs to the worker until done runs.
type batch struct {
	queue *Queue
	jobs  []plannedJob
	ready []Job // have ended, and the loop was not told yet
	reads []Read

	// The methods, bound once.
	workFn, doneFn, deliverFn func()
	filledFn                  func(int)
}

type plannedJob struct {
	Job
	end     int // of its reads, among those of the batch
	missing int // reads that are not filled
}

func (b *batch) work() {
	reader, reads := b.queue.reader, b.reads
	var due clock.Instant
	if len(b.jobs) > 1 {
		due = reader.Now().Add(planGrace)
	}
	for i := 0; i < len(b.jobs); i++ {
		j, from := &b.jobs[i], len(reads)
		reads = j.Plan(reads)
		if j.end, j.missing = len(reads), len(reads)-from; j.missing == 0 {
			b.ready = append(b.ready, j.Job)
		}
		if due = due.Add(planEach); i+1 < len(b.jobs) && reader.Now() > due {
			b.shed(i + 1)
		}
	}
	if len(reads) > 0 {
		reader.Read(reads, b.filledFn, b.deliverFn)
	}
	b.reads = emptied(reads)
}

// shed keeps n jobs, and gives the others to further workers, n to each.
func (b *batch) shed(n int) {
	var rest []Job
	for _, j := range b.jobs[n:] {
		rest = append(rest, j.Job)
	}
	b.jobs = slices.Delete(b.jobs, n, len(b.jobs))
	b.queue.loop.Post(func() {
		for some := range slices.Chunk(rest, n) {
			b.queue.start(some)
		}
	})
}

func (b *batch) filled(read int) {
	i, _ := slices.BinarySearchFunc(b.jobs, read+1, func(j plannedJob, end int) int { return j.end - end })
	j := &b.jobs[i]
	if j.missing--; j.missing == 0 {
		j.Check()
		b.ready = append(b.ready, j.Job)
	}
}

// deliver ends the jobs that are ready, so that hits of the page cache do not wait for the disk. It does
// not use Enter: the kernel goes on with the other reads on this thread, and might block the loop.
func (b *batch) deliver() {
	if len(b.ready) > 0 {
		ready := slices.Clone(b.ready)
		b.ready = emptied(b.ready)
		b.queue.loop.Post(func() { end(ready) })
	}
}

func (b *batch) done() {
	end(b.ready)
	for _, j := range b.jobs {
		if j.missing > 0 {
			b.queue.loop.Do(loop.DiskRead, j.Redo, j.Done)
		}
	}
	if q := b.queue; len(q.spare) < spareBatches {
		b.jobs, b.ready = emptied(b.jobs), emptied(b.ready)
		q.spare = append(q.spare, b)
	}
}

func emptied[T any](s []T) []T {
	clear(s)
	return s[:0]
}

func end(jobs []Job) {
	for _, j := range jobs {
		j.Done()
	}
}

// plain does the read without a ring, and reports whether it is filled.
func (r Read) plain() bool {
	n, _ := r.File.ReadAt(r.Buf, r.Off) // Job.Redo finds the error again
	return n == len(r.Buf)
}
