package node

import (
	"time"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
)

const (
	// workingTick is how often a disk looks for slow requests. A request gets its first notice at its second tick,
	// before a gateway gives up on a read, and then one every workingEvery ticks.
	workingTick  = 120 * time.Millisecond
	workingEvery = 3
	// longestCommand and longestRead are the ages at which notices end. Such a request is more likely stuck than slow.
	longestCommand = 30 * time.Second
	longestRead    = hangAfter
)

// workingSet holds the unanswered requests of a disk. It tells their senders that they are not lost, since sending
// them again would only add to the disk's work.
type workingSet struct {
	ops     []*requestOp
	ticking bool
}

// workingPlace is a request's place in a workingSet.
type workingPlace struct {
	number int32 // its index plus 1, or 0 if it is in no set
	ticks  int32
}

func (o *requestOp) beginWork() {
	d := o.rep.disk
	d.working.ops = append(d.working.ops, o)
	o.place.number = int32(len(d.working.ops))
	if !d.working.ticking {
		d.working.ticking = true
		d.loop.After(workingTick, d.tellWorking)
	}
}

func (o *requestOp) endWork() {
	if o.place.number == 0 {
		return
	}
	w := &o.rep.disk.working
	last := len(w.ops) - 1
	w.ops[o.place.number-1], w.ops[last].place.number = w.ops[last], o.place.number
	w.ops[last], w.ops = nil, w.ops[:last]
	o.place.number = 0
}

// worthWaiting is false if the sender may do better elsewhere: leadership has moved, or a command is stuck before
// its proposal, where it does not make leaders leave the disk (L8).
func (o *requestOp) worthWaiting() bool {
	if o.req.Kind == wire.ReqPropose {
		return o.command == nil && o.rep.leading()
	}
	return !o.req.LeaderOnly || o.rep.leading()
}

func (d *disk) tellWorking() {
	w := &d.working
	if w.ticking = len(w.ops) > 0 && !d.node.stopped; !w.ticking {
		return
	}
	d.loop.After(workingTick, d.tellWorking)
	for i := len(w.ops) - 1; i >= 0; i-- {
		o := w.ops[i]
		o.place.ticks++
		switch age := time.Duration(o.place.ticks) * workingTick; {
		case o.cold, !d.usable(), age > longestCommand, o.read && age > longestRead:
			o.endWork() // a cold read has notices of its own
		case o.place.ticks%workingEvery == 2 && o.worthWaiting():
			m := transport.Message{Type: transport.TypeWorking, Header: wire.AppendWorking(nil, o.req.ID)}
			if d.out != nil {
				d.out.add(queuedMessage{to: o.peer, class: transport.Data, message: m})
			} else {
				o.peer.Send(transport.Data, m)
			}
		}
	}
}
