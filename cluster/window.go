package cluster

import (
	"context"
	"slices"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

const (
	// queueGoal is how long requests may take, beyond their way through the network, before a window shrinks. It
	// is many times a disk's own latency, so the disk never lacks work.
	queueGoal = 80 * time.Millisecond
	// minWindow holds the largest request.
	minWindow = block.MaxEntryBytes
	// maxWindow is all that a gateway has in flight for a volume.
	maxWindow = 64 << 20
	// windowStep is what every full window gains in a round. Since windows shrink in proportion to their size, those
	// that meet the same queue become equal.
	windowStep = 128 << 10
	// overdueAfter is the age from which a request holds up only its own group, which may have no leader.
	overdueAfter = time.Second
	// busyFor is how long the disks count as busy after a request has missed the goal.
	busyFor = 10 * time.Second
)

// sendWindow bounds the bytes of a volume's reads, or of its writes, that are on their way (W6). Connections, logs
// and disks all serve in order of arrival, so a volume's backlog must wait here, where it is in nobody's way. The
// window follows what the cluster does for the volume within queueGoal (decision 31).
type sendWindow struct {
	att     *Attachment
	size    int64
	used    int64           // bytes of sent
	sent    []*windowTicket // without those that are overdue
	overdue map[*opStream]int64
	waiting []*windowTicket // in order of arrival

	busyUntil clock.Instant
	pumping   bool
	ticking   bool
}

// windowRequest is a read or a write.
type windowRequest interface {
	// admitted sends the request.
	admitted()
	// dismissed ends a request that was never sent.
	dismissed(error)
}

// windowTicket is a request's place in a window.
type windowTicket struct {
	request windowRequest
	ctx     context.Context
	stream  *opStream
	bytes   int64

	window *sendWindow // set while the request is on its way
	index  int         // in window.sent; -1 if it is overdue
	began  clock.Instant
	ahead  int64 // window.used once it was sent
}

func newSendWindow(a *Attachment) *sendWindow {
	return &sendWindow{att: a, size: minWindow, overdue: map[*opStream]int64{}}
}

// enter sends a request as soon as it fits.
func (w *sendWindow) enter(t *windowTicket) {
	if len(w.waiting) == 0 && w.fits(t) {
		w.admit(t)
		return
	}
	w.waiting = append(w.waiting, t)
	w.pump()
	w.armTick()
}

func (w *sendWindow) fits(t *windowTicket) bool {
	return (w.used+t.bytes <= w.size || w.continuesChunk(t)) && !w.stuck(t)
}

// continuesChunk reports whether t is a large read of the same chunk as the one just sent. Such reads stay together
// unless the disks are busy, so that a node fetches a cold chunk with one call.
func (w *sendWindow) continuesChunk(t *windowTicket) bool {
	q, read := t.request.(*readQuery)
	now := w.att.client.loop.Now()
	if !read || t.bytes < block.MaxEntryBytes || len(w.sent) == 0 || now < w.busyUntil {
		return false
	}
	last := w.sent[len(w.sent)-1]
	return now.Sub(last.began) < time.Millisecond && last.request.(*readQuery).req.Chunk == q.req.Chunk &&
		w.used+t.bytes < w.size+block.ChunkBytes
}

// stuck reports whether the request's group has a whole window of overdue requests.
func (w *sendWindow) stuck(t *windowTicket) bool { return w.overdue[t.stream]+t.bytes > w.size }

func (w *sendWindow) admit(t *windowTicket) {
	w.used += t.bytes
	t.window, t.index, t.began, t.ahead = w, len(w.sent), w.att.client.loop.Now(), w.used
	w.sent = append(w.sent, t)
	t.request.admitted()
}

// pump sends the waiting requests that fit. Only those of a stuck group are overtaken.
func (w *sendWindow) pump() {
	if w.pumping { // a request has ended while it was being sent
		return
	}
	w.pumping = true
	for w.att.over == nil {
		i := slices.IndexFunc(w.waiting, func(t *windowTicket) bool { return !w.stuck(t) })
		if i < 0 || !w.fits(w.waiting[i]) {
			break
		}
		w.admit(w.take(i))
	}
	w.pumping = false
}

func (w *sendWindow) take(i int) *windowTicket {
	t := w.waiting[i]
	w.waiting = slices.Delete(w.waiting, i, i+1)
	return t
}

// unlist removes t from w.sent.
func (w *sendWindow) unlist(t *windowTicket) {
	last := len(w.sent) - 1
	w.sent[t.index], w.sent[last].index = w.sent[last], t.index
	w.sent[last], w.sent = nil, w.sent[:last]
	w.used -= t.bytes
	t.index = -1
}

// leave frees the place of a request, if it has one. served means that its time tells how busy the cluster is.
func (t *windowTicket) leave(served bool) {
	w := t.window
	if w == nil {
		return
	}
	if t.window = nil; served {
		w.adapt(t)
	}
	if t.index >= 0 {
		w.unlist(t)
	} else if w.overdue[t.stream] -= t.bytes; w.overdue[t.stream] == 0 {
		delete(w.overdue, t.stream)
	}
	w.pump()
}

// cold frees the place of a read that waits for the object store. Such reads use no disk, and need to be many.
func (t *windowTicket) cold() {
	if t.window != nil {
		t.window.size = maxWindow
		t.leave(false)
	}
}

// adapt makes t's share of one round's change: the window is scaled by the goal over the time that requests take.
func (w *sendWindow) adapt(t *windowTicket) {
	took, goal := max(1, w.att.client.loop.Now().Sub(t.began)), queueGoal
	if took <= goal && len(w.waiting) == 0 {
		return // nothing shows that the cluster could do more
	}
	if goal += t.stream.group.travelTime(); took > goal {
		w.busyUntil = t.began.Add(took + busyFor)
		w.size = min(w.size, max(t.ahead, w.used)+minWindow-1) // the part that was not in use proves nothing
	}
	gain := float64(goal)/float64(took) - 1 + windowStep/float64(w.size)
	if gain < 0 || len(w.waiting) > 0 {
		w.size = min(max(w.size+int64(min(gain, 0.5)*float64(t.bytes)), minWindow), maxWindow)
	}
}

func (w *sendWindow) armTick() {
	if !w.ticking && len(w.waiting) > 0 {
		w.ticking = true
		w.att.client.loop.After(tickEvery, w.tick)
	}
}

// tick runs while requests wait. It finds those that are overdue, or that nobody waits for any more.
func (w *sendWindow) tick() {
	if len(w.waiting) > 0 {
		w.att.crowded.Add(int64(tickEvery))
	}
	now := w.att.client.loop.Now()
	for i := len(w.sent) - 1; i >= 0; i-- {
		if t := w.sent[i]; now.Sub(t.began) >= overdueAfter {
			w.unlist(t)
			w.overdue[t.stream] += t.bytes
		}
	}
	for i := 0; i < len(w.waiting); {
		if cause := context.Cause(w.waiting[i].ctx); cause != nil {
			w.take(i).request.dismissed(block.Wrap(block.Canceled, cause, "the caller gave up"))
		} else {
			i++
		}
	}
	w.pump()
	w.ticking = false
	w.armTick()
}

// abort ends the waiting requests, because the attachment is over.
func (w *sendWindow) abort(err error) {
	for len(w.waiting) > 0 {
		w.take(0).request.dismissed(err)
	}
}

// Crowded returns for how long reads have waited for their window, plus the same for writes. Any goroutine may
// call it.
func (a *Attachment) Crowded() time.Duration { return time.Duration(a.crowded.Load()) }

func (op *commandOp) admitted() { op.ticket.stream.begin(op) }

func (op *commandOp) dismissed(err error) {
	a := op.ticket.stream.att
	op.finish(nil, err)
	if a.draining != nil && a.over == nil {
		a.draining()
	}
}

func (q *readQuery) admitted() { q.send() }

func (q *readQuery) dismissed(err error) { q.finish(nil, nil, err) }

// travelTime estimates what the network itself takes for a request: a round trip to the leader, and one more to
// the farthest follower.
func (g *groupRoute) travelTime() time.Duration {
	var leader, follower time.Duration
	for _, id := range g.replicas {
		switch cn := g.client.conns[id]; {
		case cn == nil:
		case id == g.leader:
			leader = cn.near.shortest
		default:
			follower = max(follower, cn.near.shortest)
		}
	}
	return leader + follower
}
