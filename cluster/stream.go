package cluster

import (
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// opStream numbers the content operations of one (volume, group, epoch) according to W3.
//
// Invariants:
//   - pending holds every operation that was sent under this epoch and has no definite answer, in
//     opSeq order. floor is the lowest opSeq that has no definite answer.
//   - No assigned opSeq is at or above floor + wire.OpWindow.
//   - An operation keeps its opSeq and its floor for all attempts under one epoch.
//   - token never falls while the attachment lasts, so reads never go back in time.
type opStream struct {
	att   *Attachment
	group *groupRoute

	token block.Version
	// changed is when the last change began.
	changed clock.Instant

	next  block.OpSeq // the next opSeq to assign
	floor block.OpSeq
	ended [wire.OpWindow / 64]uint64 // bit (opSeq mod wire.OpWindow) is set if that operation, above floor, has ended

	head, tail *commandOp   // pending
	waiting    []*commandOp // waiting for room in the window, or for the end of Attachment.held
}

func newStream(a *Attachment, g *groupRoute) *opStream {
	return &opStream{att: a, group: g, next: 1, floor: 1}
}

func (s *opStream) raise(v block.Version) {
	s.token = max(s.token, v)
}

// begin sends an operation that changes content, or queues it if it cannot be sent yet. The caller must have
// filled in the command, except for the fields that opStream.issue sets.
func (s *opStream) begin(op *commandOp) {
	op.stream, op.group = s, s.group
	s.changed = s.att.client.loop.Now()
	s.countRequest()
	if len(s.waiting) > 0 || s.att.held || s.next >= s.floor+wire.OpWindow {
		s.waiting = append(s.waiting, op)
		return
	}
	s.link(op)
	s.issue(op)
}

func (s *opStream) link(op *commandOp) {
	op.prev, op.next = s.tail, nil
	if s.tail != nil {
		s.tail.next = op
	} else {
		s.head = op
	}
	s.tail = op
}

func (s *opStream) unlink(op *commandOp) {
	if op.prev != nil {
		op.prev.next = op.next
	} else {
		s.head = op.next
	}
	if op.next != nil {
		op.next.prev = op.prev
	} else {
		s.tail = op.prev
	}
	op.prev, op.next = nil, nil
}

// issue numbers op and sends it for the first time.
func (s *opStream) issue(op *commandOp) {
	c := &op.req.Command
	c.Epoch, c.Nonce, c.Layout = s.att.owner.Epoch, s.att.owner.Nonce, s.att.vol.Layout
	c.Generation, c.OpSeq, c.Floor = s.att.vol.Generation, s.next, s.floor
	s.next++
	s.att.modified = c.Generation
	s.group.submit(op)
}

// settle records that op has its definite answer.
func (s *opStream) settle(op *commandOp) {
	s.unlink(op)
	seq := op.req.Command.OpSeq
	s.ended[seq%wire.OpWindow/64] |= 1 << (seq % 64)
	for s.floor < s.next {
		word, bit := &s.ended[s.floor%wire.OpWindow/64], uint64(1)<<(s.floor%64)
		if *word&bit == 0 {
			break
		}
		*word &^= bit
		s.floor++
	}
	s.drain()
}

// drain starts waiting operations as far as the window has room.
func (s *opStream) drain() {
	for len(s.waiting) > 0 && !s.att.held && s.next < s.floor+wire.OpWindow {
		op := s.waiting[0]
		s.waiting[0] = nil
		s.waiting = s.waiting[1:]
		s.link(op)
		s.issue(op)
	}
}

// abort ends all operations with err, because the attachment is over.
func (s *opStream) abort(err error) {
	var ops []*commandOp
	for op := s.head; op != nil; op = op.next {
		op.withdraw()
		ops = append(ops, op)
	}
	s.head, s.tail = nil, nil
	ops = append(ops, s.waiting...)
	s.waiting = nil
	for _, op := range ops {
		op.stream = nil
		op.finish(nil, err)
	}
}
