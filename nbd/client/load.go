package client

import (
	"math/rand/v2"
	"time"

	"firn.io/firn/nbd/wire"
)

// Load generates requests of one kind and keeps a number of them in flight.
type Load struct {
	// Depth is how many requests are in flight.
	Depth int
	// Bytes is the length of each request. Offsets are multiples of it.
	Bytes int
	// Span is how much of the export is used, from its start.
	Span int64
	// Write selects writes instead of reads.
	Write bool
	// Sequential selects ascending offsets instead of random ones.
	Sequential bool
	// Seed is the seed of the random offsets.
	Seed uint64
	// Observe, if set, is called with the duration of each request, measured with Now. Calls do not
	// overlap.
	Observe func(time.Duration)
	Now     func() time.Time
}

// load is the state of a running Load. The goroutine that reads the connection submits all requests
// except the first.
type load struct {
	Load
	c        *Conn
	rnd      *rand.Rand
	next     int64
	left     int
	inFlight int
	err      error
	done     chan error
	over     bool
}

// Run sends n requests over c and returns when all are answered.
func (l Load) Run(c *Conn, n int) error {
	r := &load{Load: l, c: c, rnd: rand.New(rand.NewPCG(l.Seed, 5)), left: n, done: make(chan error, 1)}
	// Submit a flush to get started. Its callback runs in the reading goroutine, which submits all
	// further requests.
	err := c.Submit(&Call{Command: wire.CmdFlush, Done: func(_ *Call, err error) {
		if err != nil {
			r.done <- err
			return
		}
		for range min(l.Depth, n) {
			r.submit(r.newCall())
		}
		r.check()
	}})
	if err != nil {
		return err
	}
	if err := c.Flush(); err != nil {
		return err
	}
	return <-r.done
}

func (r *load) newCall() *Call {
	call := &Call{Command: wire.CmdRead, Data: make([]byte, r.Bytes)}
	if r.Write {
		call.Command = wire.CmdWrite
		for i := range call.Data {
			call.Data[i] = byte(r.rnd.Uint32())
		}
	}
	var start time.Time
	if r.Observe != nil {
		start = r.Now()
	}
	call.Done = func(call *Call, err error) {
		r.inFlight--
		if r.Observe != nil {
			now := r.Now()
			r.Observe(now.Sub(start))
			start = now
		}
		if err != nil && r.err == nil {
			r.err = err
		}
		if r.left > 0 && r.err == nil {
			r.submit(call)
		}
		r.check()
	}
	return call
}

func (r *load) submit(call *Call) {
	r.left--
	blocks := r.Span / int64(r.Bytes)
	if r.Sequential {
		call.Off = uint64(r.next % blocks * int64(r.Bytes))
		r.next++
	} else {
		call.Off = uint64(r.rnd.Int64N(blocks) * int64(r.Bytes))
	}
	if err := r.c.Submit(call); err != nil {
		r.err = err
		return
	}
	r.inFlight++
}

func (r *load) check() {
	if r.inFlight == 0 && (r.left <= 0 || r.err != nil) && !r.over {
		r.over = true
		r.done <- r.err
	}
}
