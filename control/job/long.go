package job

import (
	"context"
	"sync"
	"time"

	"firn.io/firn/cluster/meta"
)

// longStep is how often the progress of long work is stored.
const longStep = time.Second

// Meter takes the progress of long work. It is safe for concurrent use.
type Meter struct {
	mu          sync.Mutex
	done, total int64
	waiting     string
}

// Progress notes how far the work has come, and that it does not wait.
func (m *Meter) Progress(done, total int64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.done, m.total, m.waiting = done, total, ""
}

// Waiting notes why the work makes no progress.
func (m *Meter) Waiting(why string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.waiting = why
}

// longWork is the goroutine behind the steps of Long.
type longWork struct {
	Meter
	cancel context.CancelFunc
	ended  chan struct{}
	err    error
}

// Long returns the step of a job whose work cannot be cut into steps, and finds its own place when it is repeated.
// The context of work ends when the job does, or is no longer this gateway's. After a takeover, or an error that is
// marked by Retry, work is called again. The first step only starts it.
func Long(work func(context.Context, meta.JobMeta, *Meter) error) Step {
	return func(ctx context.Context, j *Job) (bool, error) {
		if j.work == nil {
			working, cancel := context.WithCancel(context.WithoutCancel(ctx))
			w, record := &longWork{cancel: cancel, ended: make(chan struct{})}, j.JobMeta
			j.work = w
			go func() {
				defer close(w.ended)
				w.err = work(working, record, &w.Meter)
			}()
		}
		if j.First {
			return false, nil
		}
		return j.watchWork(ctx)
	}
}

func (j *Job) watchWork(ctx context.Context) (done bool, err error) {
	w := j.work
	select {
	case <-w.ended:
		j.stopWork()
		done, err = w.err == nil, w.err
	case <-ctx.Done():
		err = ctx.Err()
	case <-time.After(longStep):
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	j.Done, j.Total, j.Waiting = w.done, w.total, w.waiting
	return done, err
}

// stopWork ends the job's long work, if it has any, and waits for it.
func (j *Job) stopWork() {
	if j.work != nil {
		j.work.cancel()
		<-j.work.ended
		j.work = nil
	}
}
