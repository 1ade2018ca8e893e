package cold

import (
	"cmp"
	"context"
	"slices"
	"time"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/node/pace"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

const (
	// maxColdReads bounds the reads that wait for the object store. Such a read uses no resources of
	// a disk.
	maxColdReads = 4096
	// maxColdBytes bounds the memory of the reads being fetched. Queued reads hold no memory.
	maxColdBytes = 64 << 20
	// coldTimeout bounds one call to the store. It is long because an object takes minutes over a slow
	// link. The store's client aborts a stalled call much earlier.
	coldTimeout = 5 * time.Minute
	// coldRequestTimeout is how long a node keeps trying to serve one request.
	coldRequestTimeout = 15 * time.Second
	// coldPause is the pause between two tries. It doubles up to coldLongest.
	coldPause, coldLongest = 250 * time.Millisecond, 5 * time.Second
	// maxFrames bounds the number of cached frames, of at most 64 KiB each.
	maxFrames = 256
	// maxColdFetches bounds the concurrent reads from the store. While the store is failing, up to
	// maxColdTries additional calls may run to probe whether it works again.
	maxColdFetches, maxColdTries = 16, 8
	// coldSilence is how long a call may go unanswered before the store counts as in trouble, provided
	// that no other read succeeds and no data arrive meanwhile. This timeout is needed because a store
	// that does not answer at all returns no errors.
	coldSilence = 5 * time.Second
	// coldTryPause is the longest pause between two tries of a store that has trouble.
	coldTryPause = 2 * time.Second
)

// Read is a client's read that has cold blocks. Its work on the disk is done.
type Read struct {
	Client  Client
	Replica Replica
	Query   index.Query
	Parts   []Part
	// Bytes is the size of the memory that Parts point into.
	Bytes int64
}

// Client is the requester of a Read. The last call to it is Answer, Refuse or Again. Drop is called
// before Refuse or Again.
type Client interface {
	// Wait reports that the read was accepted, and may take long.
	Wait()
	// Respond reports that all blocks are in place.
	Respond()
	// Drop releases the read's memory.
	Drop()
	// Refuse ends the read with an error.
	Refuse(st wire.Status, text string)
	// Again restarts a read that had to wait for memory. The blocks may have moved in the meantime.
	Again()
}

// coldReads holds the client reads that wait for the object store.
//
// After one error the store counts as in trouble, until a read succeeds. During that time, reads are
// let through only one by one, to probe the store, and gateways are told to ask other replicas, whose
// nodes may still reach the store.
type coldReads struct {
	tier    *Tier
	waiting int          // in queue or being fetched
	bytes   int64        // memory of the reads being fetched
	queue   []queuedRead // reads that wait for memory
	// frames caches the frames read last, since clients often read their neighbours next.
	frames map[frameOf][]byte
	lru    []frameOf // keys of frames, oldest first
	// flights holds the calls in progress, by the first frame of their part.
	flights map[frameOf]*coldFlight
	ready   []*coldRead // waiting for their turn to call the store
	// lingering holds the reads that wait for their neighbours (join.go).
	lingering []*coldRead

	trouble error         // the last error, if nothing has been read since
	pause   time.Duration // between two tries, while there is trouble
	tryAt   clock.Instant // when the next try may begin
	armed   bool          // a timer is set for tryAt
	read    clock.Instant // when something was last read
	width   pace.Width
	heard   uint64        // the last result of Store.Heard
	heardAt clock.Instant // when heard last increased
}

// queuedRead is a read that has no memory yet.
type queuedRead struct {
	client Client
	since  clock.Instant
}

// coldFlight is a call that reads a part of an object.
type coldFlight struct {
	since  clock.Instant
	cancel context.CancelFunc
	stale  bool        // canceled because the store answers other calls again
	others []*coldRead // other reads that wait for this call
}

func newColdReads(t *Tier) coldReads {
	return coldReads{tier: t, frames: make(map[frameOf][]byte), flights: make(map[frameOf]*coldFlight),
		pause: coldPause, width: pace.Width{Now: maxColdFetches, Most: maxColdFetches}}
}

// frameOf identifies a frame. Its content never changes, since objects are immutable.
type frameOf struct {
	object string
	offset uint32
}

// kept returns the frames of a part if all of them are cached, else nil.
func (c *coldReads) kept(p *Part) [][]byte {
	frames := make([][]byte, len(p.frames))
	for i, f := range p.frames {
		if frames[i] = c.frames[frameOf{p.object, f.Offset}]; frames[i] == nil {
			return nil
		}
	}
	return frames
}

func (c *coldReads) keep(p *Part, frames [][]byte) {
	for i, f := range p.frames {
		of := frameOf{p.object, f.Offset}
		if c.frames[of] != nil {
			continue
		}
		if len(c.lru) == maxFrames {
			delete(c.frames, c.lru[0])
			c.lru = c.lru[1:]
		}
		// The frames of one response share a buffer. They enter and leave the cache together, in
		// order, so at most one buffer stays in memory with some of its frames already evicted.
		c.frames[of] = frames[i]
		c.lru = append(c.lru, of)
	}
}

// drop removes the frames of a part from the cache.
func (c *coldReads) drop(p *Part) {
	for _, f := range p.frames {
		of := frameOf{p.object, f.Offset}
		delete(c.frames, of)
		c.lru = slices.DeleteFunc(c.lru, func(o frameOf) bool { return o == of })
	}
}

// admit reports whether another call of the store may begin.
func (c *coldReads) admit() bool {
	now := c.tier.loop.Now()
	switch {
	case c.trouble == nil:
		return len(c.flights) < c.width.Now
	case now < c.tryAt || len(c.flights) >= maxColdFetches+maxColdTries:
		return false
	}
	c.tryAt = now.Add(c.pause)
	return true
}

// pump lets waiting reads call the store, as far as admit allows.
func (c *coldReads) pump() {
	for n := len(c.ready); n > 0 && len(c.ready) > 0; n-- {
		r := c.ready[0]
		c.ready = c.ready[1:]
		if !r.next() { // r was requeued at the back; move it to the front again
			c.ready = slices.Insert(c.ready[:len(c.ready)-1], 0, r)
			return
		}
	}
}

// arm schedules pump for the time when the store may be tried again. If no more calls are allowed,
// pump runs when one of them ends.
func (c *coldReads) arm() {
	if t := c.tier; c.trouble != nil && !c.armed && len(c.flights) < maxColdFetches+maxColdTries {
		c.armed = true
		t.loop.After(max(0, c.tryAt.Sub(t.loop.Now())), func() {
			c.armed = false
			c.pump()
		})
	}
}

// failed records an error of the store.
func (c *coldReads) failed(err error) {
	if ofObject(err) || c.tier.cfg.Store == nil {
		return
	}
	if c.trouble != nil {
		c.pause = min(2*c.pause, coldTryPause)
	}
	c.trouble, c.tryAt = err, max(c.tryAt, c.tier.loop.Now().Add(c.pause))
	if len(c.ready) > 0 {
		c.arm()
	}
}

// works records that a read of the store succeeded. If the store was in trouble, works cancels the
// calls that have hung for coldSilence, because their connections may be dead. Their reads try
// again.
func (c *coldReads) works() {
	now := c.tier.loop.Now()
	if c.read = now; c.trouble == nil {
		return
	}
	c.trouble, c.pause = nil, coldPause
	for _, f := range c.flights {
		if now.Sub(f.since) >= coldSilence {
			f.stale = true
			f.cancel()
		}
	}
}

// maintain ends reads that have waited too long for their turn, and detects a store that does not
// answer.
func (c *coldReads) maintain(now clock.Instant) {
	if store := c.tier.cfg.Store; store != nil {
		if heard := store.Heard(); heard != c.heard {
			c.heard, c.heardAt = heard, now
		}
	}
	for _, f := range c.flights {
		if c.trouble == nil && c.read < f.since && now.Sub(max(f.since, c.heardAt)) >= coldSilence {
			err := block.Errorf(block.Unavailable, "%v does not answer", c.tier.cfg.Store)
			c.failed(err)
			c.tier.offloader.failed(err) // tells the operator before the call times out
		}
	}
	if c.trouble == nil && c.heardAt != 0 && now.Sub(c.heardAt) < coldSilence {
		return // the link is slow: a retry would only lose its place in the queue
	}
	var late []*coldRead
	c.ready = slices.DeleteFunc(c.ready, func(r *coldRead) bool {
		if now.Sub(r.since) < coldRequestTimeout {
			return false
		}
		late = append(late, r)
		return true
	})
	for _, r := range late {
		r.end(cmp.Or(c.trouble, error(block.Errorf(block.Unavailable, "too many reads wait for %v", c.tier.cfg.Store))))
	}
	for len(c.queue) > 0 && now.Sub(c.queue[0].since) >= coldRequestTimeout {
		c.dequeue().Refuse(wire.StatusNotReady, "too many reads wait for the object store")
	}
}

// dequeue removes the first read that waits for memory, and returns it.
func (c *coldReads) dequeue() Client {
	client := c.queue[0].client
	c.queue = c.queue[1:]
	c.waiting--
	return client
}

// coldRead is a read that is being fetched.
type coldRead struct {
	Read  // Read.Parts holds only the parts still to be placed
	tier  *Tier
	pause time.Duration // before the next try
	since clock.Instant
	// lingered is true if the read has already waited for adjacent reads to join it (join.go). A read waits
	// only once, so a retry fetches only its own frames.
	lingered bool
}

// Read fetches the cold blocks of a read, and ends it.
func (t *Tier) Read(r Read) {
	c, now := &t.coldReads, t.loop.Now()
	if c.waiting >= maxColdReads {
		r.Client.Drop()
		r.Client.Refuse(wire.StatusBusy, "")
		return
	}
	c.waiting++
	r.Client.Wait()
	if c.bytes > 0 && c.bytes+r.Bytes > maxColdBytes {
		r.Client.Drop()
		c.queue = append(c.queue, queuedRead{r.Client, now})
		return
	}
	c.bytes += r.Bytes
	(&coldRead{Read: r, tier: t, pause: coldPause, since: now}).next()
}

// Excuse returns why reads cannot be expected to succeed here, or "".
func (t *Tier) Excuse() string {
	switch {
	case t.cfg.Store == nil:
		return "the node was started without --tier"
	case t.coldReads.trouble != nil:
		return t.coldReads.trouble.Error()
	}
	return ""
}

// next continues with the first remaining part. It returns false if that part has to wait for a
// turn to call the store.
func (r *coldRead) next() bool {
	t := r.tier
	c := &t.coldReads
	for len(r.Parts) > 0 {
		frames := c.kept(&r.Parts[0])
		if frames == nil {
			break
		}
		if err := r.Parts[0].copyFrames(frames); err != nil {
			c.drop(&r.Parts[0]) // evict the frames: the object may get repaired
			r.end(err)
			return true
		}
		r.Parts = r.Parts[1:]
	}
	if len(r.Parts) == 0 {
		r.end(nil)
		return true
	}
	p := &r.Parts[0]
	of := frameOf{p.object, p.frames[0].Offset}
	if f := c.flights[of]; f != nil {
		f.others = append(f.others, r)
		return true
	}
	if c.linger(r) {
		return true
	}
	if !c.admit() {
		c.ready = append(c.ready, r)
		c.arm()
		return false
	}
	r.call(p, of)
	return true
}

// call fetches a part from the store once. All reads that wait for the part share the result.
func (r *coldRead) call(p *Part, of frameOf) {
	t := r.tier
	c := &t.coldReads
	ctx, cancel := context.WithCancel(t.ctx)
	all, first, joined := c.join(p)
	flight := &coldFlight{since: t.loop.Now(), cancel: cancel, others: joined}
	c.flights[of] = flight
	var frames [][]byte
	var err, bad error // err: the call failed; bad: the answer is damaged
	t.loop.Do(loop.Cold, func() {
		if frames, err = all.read(ctx, t.cfg.Store); err == nil {
			bad = p.copyFrames(frames[first:])
		}
	}, func() {
		cancel()
		delete(c.flights, of)
		if err == nil {
			c.works()
			c.width.Took(t.loop.Now().Sub(flight.since))
			t.counters.Fetched++
			for _, f := range frames {
				t.counters.FetchedBytes += uint64(len(f))
			}
			t.recaller.fetched(r.Replica, r.Query)
			if err = bad; err == nil {
				c.keep(all, frames)
				r.Parts = r.Parts[1:]
			}
		}
		// After a joined fetch, retry on Corrupt: the damage may be in the frames of an adjacent read that
		// shared the fetch.
		if err == nil || len(joined) > 0 && block.KindOf(err) == block.Corrupt {
			r.next()
		} else {
			if !flight.stale {
				t.counters.ColdErrors++
				if !ofObject(err) {
					t.offloader.failed(err)
				}
				c.failed(err)
			}
			r.failed(err)
		}
		for _, o := range flight.others {
			if err == nil || block.KindOf(err) == block.Corrupt { // the bad blocks may be ones that o does not need
				o.next()
			} else {
				o.failed(err) // fail them together: retrying in turn would cost a timeout each
			}
		}
		c.pump()
	})
}

// failed retries after a pause, if that may help.
func (r *coldRead) failed(err error) {
	t := r.tier
	patience := coldRequestTimeout
	if t.cfg.Store == nil { // give up soon: other nodes may have a store
		patience = coldPause
	}
	if ofObject(err) || t.loop.Now().Sub(r.since) >= patience || t.stopping {
		r.end(err)
		return
	}
	t.loop.After(r.pause, func() { r.next() })
	r.pause = min(2*r.pause, coldLongest)
}

func (r *coldRead) end(err error) {
	t, c := r.tier, &r.tier.coldReads
	c.bytes -= r.Bytes
	switch {
	case err == nil:
		c.waiting--
		r.Client.Respond()
	case ofObject(err):
		r.Client.Drop()
		corrupt := block.KindOf(err) == block.Corrupt
		if corrupt {
			t.counters.ColdCorrupt++
			r.Replica.Logger().Warn("cold data are damaged", "uuid", r.Query.Volume, "chunk", r.Query.Chunk, "err", err)
		}
		t.losses.recheck(r.Replica, r.Query, r.Parts[0].object, func(lost []lostRange, leads bool) {
			c.waiting--
			switch {
			case len(lost) > 0:
				r.Client.Refuse(wire.StatusLost, lost[0].String())
			case corrupt && !leads:
				r.Client.Refuse(wire.StatusCorrupt, err.Error())
			default: // the object was deleted after the look-up; a retry finds the new place (T4)
				r.Client.Refuse(wire.StatusNotReady, err.Error())
			}
		})
	default:
		c.waiting--
		r.Client.Drop()
		r.Client.Refuse(wire.StatusNotReady, err.Error())
	}
	for len(c.queue) > 0 && c.bytes < maxColdBytes {
		c.dequeue().Again()
	}
}
