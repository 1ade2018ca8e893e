package gateway

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"firn.io/firn/internal/block"
)

// mergeBytes is the minimum length of a zeroing change that may be merged with others.
const mergeBytes = 64 << 20

// mergeWait is the pause after a batch of several changes. It gives the clients that were just answered
// time to send more. Without it, every second batch would contain only the first of their new requests.
const mergeWait = time.Millisecond

// zeroMerger combines large zeroing changes that arrive while others are in flight. A client that discards
// a device sends thousands of requests one after the other. The Linux kernel's requests are each one block
// short of 4 GiB. Without merging, each would become a range marker in every group.
//
// One batch is in flight at a time. Changes that arrive meanwhile form the next batch, in which
// neighbours become one change. Everything here runs on the loop.
type zeroMerger struct {
	v     *Volume
	queue []*changeOp
	// left is how many changes of the current batch have not ended.
	left int
	// several is true if the current or last batch consisted of more than one request.
	several bool
	// collecting means that the next batch is waiting for mergeWait to pass.
	collecting bool
}

// admit starts c, or keeps it for the next batch. The caller has checked c.
func (m *zeroMerger) admit(c *changeOp) {
	if m.left > 0 || m.collecting {
		m.queue = append(m.queue, c)
		return
	}
	m.left, m.several = 1, false
	c.merged = true
	m.v.claim(&c.mark)
}

// startOverlapping starts the gathered changes of these blocks on their own, so that a later write does not overtake
// them (F10).
func (m *zeroMerger) startOverlapping(blocks blockRange) {
	for {
		at := slices.IndexFunc(m.queue, func(c *changeOp) bool { return c.mark.overlaps(blocks) })
		if at < 0 {
			return
		}
		c := m.queue[at]
		m.queue = slices.Delete(m.queue, at, at+1)
		m.v.claim(&c.mark)
	}
}

// done is called when a change of the batch has ended.
func (m *zeroMerger) done() {
	if m.left--; m.left > 0 {
		return
	}
	m.several = m.several || len(m.queue) > 0
	if !m.several {
		return
	}
	m.collecting = true
	if m.v.over.Load() != nil {
		m.next()
		return
	}
	m.v.loop.After(mergeWait, m.next)
}

// next starts the gathered batch. When the attachment ends, next is called without waiting for mergeWait, and
// the changes are refused.
func (m *zeroMerger) next() {
	if !m.collecting {
		return
	}
	m.collecting = false
	if len(m.queue) == 0 {
		return
	}
	var batch []*changeOp
	m.left = 1 // keeps the batch from ending before all of it has started
	queue := m.queue
	m.queue = nil // callers that are refused below may send more
	for _, c := range queue {
		// A change whose caller gave up must not join the batch. It has not claimed its blocks, so a
		// later request may have written there.
		if err := c.check(); err != nil {
			c.fail(err)
			continue
		}
		batch = append(batch, c)
	}
	m.several = len(batch) > 1
	slices.SortFunc(batch, func(a, b *changeOp) int { return cmp.Compare(a.off, b.off) })
	for len(batch) > 0 {
		n, end := 1, batch[0].off+batch[0].n
		for n < len(batch) && batch[n].off <= end {
			end = max(end, batch[n].off+batch[n].n)
			n++
		}
		m.start(batch[:n], end)
		batch = batch[n:]
	}
	m.done()
}

// start starts a run of neighbouring changes. end is the offset where the run ends.
func (m *zeroMerger) start(run []*changeOp, end int64) {
	m.left++
	c := run[0]
	if len(run) > 1 {
		m.v.stats.joined.Add(uint64(len(run)))
		m.v.stats.joins.Add(1)
		c = &changeOp{}
		c.init(run[0].v)
		// From here on, a caller that gives up stops waiting but does not stop the change.
		c.ctx = context.Background()
		c.prepareZero(run[0].off, end-run[0].off, c.v.geom.Load().SizeBytes)
		c.finish = func() {
			for _, each := range run {
				if errors.Is(c.err, block.OutOfRange) { // the volume has shrunk: try each change separately
					m.v.claim(&each.mark)
					continue
				}
				each.fail(c.err)
			}
		}
	}
	c.merged = true
	m.v.claim(&c.mark)
}
