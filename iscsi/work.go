package iscsi

import (
	"encoding/binary"
	"slices"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/hangup"
	"firn.io/firn/internal/payload"
	"firn.io/firn/iscsi/pdu"
	"firn.io/firn/iscsi/scsi"
)

// queue hands a task that has all its data to the workers. If the task needs a buffer, it first waits
// until the memory is available.
func (n *session) queue(t *task) {
	reads := int64(0)
	if t.unit != nil && t.broken == nil {
		reads = t.unit.Buffer(t.cdb, t.limit())
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if t.aborted || t.stage != receiving {
		return
	}
	t.stage, t.reads = queued, reads
	if reads == 0 || n.charge(t, reads) {
		n.enlist(t)
	}
}

// enlist gives the task to a worker. mu must be locked.
func (n *session) enlist(t *task) {
	if t.flags&pdu.AttrMask == pdu.AttrHead {
		n.ready = slices.Insert(n.ready, 0, t)
	} else {
		n.ready = append(n.ready, t)
	}
	if !n.hire() {
		n.wake.Signal()
	}
}

// hire starts a worker if there are more ready tasks than lazy (idle) workers, and reports whether it
// did. Every task may get its own worker. Otherwise tasks that are blocked on one volume, because a group
// has no majority, would hold up the other volumes. mu must be locked.
func (n *session) hire() bool {
	if n.lazy >= len(n.ready) {
		return false
	}
	n.workers++
	n.lazy++
	n.over.Add(1)
	go n.work()
	return true
}

// resume makes workers look again at tasks that had to wait. mu must be locked.
func (n *session) resume() {
	n.wake.Broadcast()
	n.hire()
}

// work is the body of a worker goroutine. A worker that has been started or woken, but is not running yet, still
// counts as idle in n.lazy, because it is about to take a task.
func (n *session) work() {
	defer n.over.Done()
	n.mu.Lock()
	n.lazy--
	for {
		t := n.take()
		for t == nil && !n.closing && n.workers <= lazyWorkers {
			n.lazy++
			n.wake.Wait()
			n.lazy--
			t = n.take()
		}
		if t == nil {
			n.workers--
			n.mu.Unlock()
			return
		}
		t.stage = running
		n.hire() // resume may have made more tasks ready
		n.mu.Unlock()
		n.execute(t)
		n.mu.Lock()
	}
}

// take removes and returns the first task that may start. mu must be locked.
func (n *session) take() *task {
	if n.doubted != 0 {
		return nil
	}
	for i, t := range n.ready {
		if n.mayStart(t) {
			n.ready = slices.Delete(n.ready, i, i+1)
			return t
		}
	}
	return nil
}

// mayStart enforces the order of ORDERED tasks within a unit: such a task starts after all earlier
// ones have ended, and later ones start after it has ended (SAM-5, 8.9).
func (n *session) mayStart(t *task) bool {
	if n.ordered == 0 || t.flags&pdu.AttrMask == pdu.AttrHead {
		return true
	}
	for _, u := range n.tasks {
		if u != t && u.unit == t.unit && int32(u.cmdSN-t.cmdSN) < 0 && (t.isOrdered() || u.isOrdered()) {
			return false
		}
	}
	return true
}

// execute runs a task and answers it.
func (n *session) execute(t *task) {
	var in *payload.Buf // memory for data to the initiator
	charged := int64(0)
	var r scsi.Result
	switch {
	case t.broken != nil:
		r = *t.broken
	case scsi.IsReportLUNs(t.cdb): // every LUN answers this command, even one without a unit
		if r = scsi.ReportLUNs(t.cdb, n.luns(), t.limit()); r.Status == scsi.Good {
			n.inventoryNotified()
		}
	case t.unit == nil:
		r = scsi.NoUnit(t.cdb, n.luns(), t.limit(), n.isAway(t.lun))
	default:
		if t.reads > 0 { // the charge is kept until the data has been sent
			charged, t.charged = t.charged, 0
			in = payload.New(int(t.reads))
		}
		q := scsi.Request{CDB: t.cdb, Limit: t.limit(), Change: n.ctx, ReadOnly: t.readOnly}
		if in != nil {
			q.In = in.Bytes()
		}
		if t.buf != nil {
			q.Out, q.Buf = t.buf.Bytes()[:t.got], t.buf
		}
		if t.flags&pdu.Write != 0 {
			q.Offered = int64(t.edtl)
		}
		ctx := t.ctx
		if !t.arrived.IsZero() { // the wait for memory, behind commands that a limit holds back, counts as held
			held := new(n.s.opt.Now().Sub(t.arrived))
			ctx, q.Change = block.WithHold(ctx, held), block.WithHold(q.Change, held)
			q.Change = hangup.With(q.Change, t.ctx.Done()) // an abort ends the wait, though not the write
		}
		r = t.unit.Do(ctx, n.nexus, q)
	}
	t.cancel()
	if t.buf != nil {
		t.buf.Release()
		t.buf = nil
	}
	n.uncharge(t, t.charged)
	n.finish(t, &r, in, charged)
}

// isAway reports whether a unit exists at the LUN but cannot be reached now.
func (n *session) isAway(lun uint64) bool {
	number, ok := scsi.DecodeLUN(lun)
	return ok && n.target.Away != nil && n.target.Away(number)
}

// limit returns how many bytes the initiator accepts.
func (t *task) limit() int64 {
	if t.flags&pdu.Read == 0 {
		return 0
	}
	return int64(t.edtl)
}

func (n *session) luns() []uint16 {
	all := n.reach()
	out := make([]uint16, len(all))
	for i, l := range all {
		out[i] = l.Number
	}
	return out
}

// finish answers a task that has run, unless it was aborted meanwhile, and removes it. in is the
// buffer that r.In may be part of, or nil.
func (n *session) finish(t *task, r *scsi.Result, in *payload.Buf, charged int64) {
	done := func() {
		if in != nil {
			in.Release()
		}
		n.uncharge(t, charged)
	}
	n.mu.Lock()
	n.vacate(t)
	if t.aborted {
		n.mu.Unlock()
		done()
		n.leave(t)
		return
	}
	t.stage = responding
	n.mu.Unlock()
	n.count.in.Add(uint64(len(r.In)))
	if r.Status != scsi.Good {
		n.count.conditions.Add(1)
	}
	n.respond(t, r, done)
	n.leave(t)
}

// residual sets the residual count of a response (11.4.5).
func (t *task) residual(h *pdu.Header, r *scsi.Result) {
	moved := r.Wanted
	if t.flags&(pdu.Read|pdu.Write) == 0 && moved == 0 {
		return
	}
	if t.flags&pdu.Read != 0 && r.Status != scsi.Good {
		moved = int64(len(r.In))
	}
	switch edtl := int64(t.edtl); {
	case moved > edtl:
		h[1] |= pdu.Overflow
		h.SetWord(pdu.AtResidual, uint32(min(moved-edtl, 1<<32-1)))
	case moved < edtl:
		h[1] |= pdu.Underflow
		h.SetWord(pdu.AtResidual, uint32(edtl-moved))
	}
}

// respond sends the data and status of a task. It calls done when r.In is no longer needed.
func (n *session) respond(t *task, r *scsi.Result, done func()) {
	out := n.c.out
	in, sn := r.In, uint32(0)
	if len(in) < copyBelow { // short data is copied
		defer done()
		done = nil
	}
	collapse := r.Status == scsi.Good && len(in) > 0
	for at := 0; at < len(in); sn++ {
		burstEnd := (at/n.p.maxBurst + 1) * n.p.maxBurst
		k := min(len(in)-at, n.p.sendSegment, burstEnd-at)
		var h pdu.Header
		h.SetOpcode(pdu.DataIn)
		h.SetLUN(0)
		h.SetWord(pdu.AtITT, t.itt)
		h.SetWord(pdu.AtTTT, pdu.NoTag)
		h.SetWord(pdu.AtDataSN, sn)
		h.SetWord(pdu.AtBufferOffset, uint32(at))
		last := at+k == len(in)
		if last || at+k == burstEnd {
			h[1] |= pdu.Final
		}
		f := later
		var sent func()
		if last {
			sent = done
			if collapse {
				h[1] |= pdu.DataStatus
				h[3] = byte(r.Status)
				t.residual(&h, r)
				f = takesStatSN
			}
		}
		out.send(&h, in[at:at+k], f, sent)
		at += k
	}
	if collapse {
		return
	}
	var h pdu.Header
	h.SetOpcode(pdu.Response)
	h[1], h[3] = pdu.Final, byte(r.Status)
	h.SetWord(pdu.AtITT, t.itt)
	h.SetWord(pdu.AtDataSN, sn+t.r2tSN)
	t.residual(&h, r)
	var data []byte
	if len(r.Sense) > 0 {
		data = append(binary.BigEndian.AppendUint16(make([]byte, 0, 2+scsi.SenseLen), uint16(len(r.Sense))), r.Sense...)
	}
	out.send(&h, data, takesStatSN, nil)
}

// leave removes a task that has ended.
func (n *session) leave(t *task) {
	n.mu.Lock()
	// The initiator may have reused the tag after the answer.
	if n.tasks[t.itt] == t {
		delete(n.tasks, t.itt)
	}
	if n.ordered > 0 { // a task may have waited for this one, and all workers may be idle
		n.resume()
	}
	if t.isOrdered() {
		n.ordered--
	}
	gone := t.gone
	t.gone = nil
	if len(n.tasks) == 0 {
		gone = append(gone, n.idle...)
		n.idle = nil
	}
	tell := t.aborted && t.respondToAbort
	n.mu.Unlock()
	if tell {
		n.respond(t, &scsi.Result{Status: scsi.TaskAborted}, func() {})
	}
	for _, f := range gone {
		f()
	}
}

// abort ends the matching tasks and then calls done. Tasks that are not running yet end at once; running
// tasks end when they no longer touch storage. If tell is set, the initiator gets TASK ABORTED for each
// task.
func (n *session) abort(match func(*task) bool, tell bool, done func()) {
	n.mu.Lock()
	var over []*task
	left := 1
	finished := func() {
		n.mu.Lock()
		left--
		last := left == 0
		n.mu.Unlock()
		if last {
			done()
		}
	}
	for _, t := range n.tasks {
		if !match(t) {
			continue
		}
		left++
		t.gone = append(t.gone, finished)
		if t.stage == responding || t.aborted {
			continue
		}
		t.aborted, t.respondToAbort = true, tell
		n.count.aborted.Add(1)
		if t.stage == running {
			t.cancel()
			continue
		}
		over = append(over, n.drop(t))
	}
	n.mu.Unlock()
	for _, t := range over {
		t.cancel()
		n.uncharge(t, t.charged)
		n.leave(t)
	}
	finished()
}

// drop removes a task that is not running from all lists except n.tasks and n.held. It stays in n.held
// because its CmdSN must still be consumed in order. Its buffer is left to the garbage collector, because
// the reader may still be filling it. mu must be locked.
func (n *session) drop(t *task) *task {
	n.forgetR2Ts(t)
	n.ready = slices.DeleteFunc(n.ready, func(u *task) bool { return u == t })
	n.waiting = slices.DeleteFunc(n.waiting, func(u *task) bool { return u == t })
	n.vacate(t)
	return t
}

// quiesce waits until no task is left. If answer is true, it aborts only the tasks that are still waiting for
// data, and lets the others finish and be answered. Otherwise it aborts all tasks. The reading goroutine calls it.
func (n *session) quiesce(answer bool) {
	over := make(chan struct{})
	n.abort(func(t *task) bool { return !answer || t.stage == receiving }, false, func() {
		n.mu.Lock()
		idle := len(n.tasks) == 0
		if !idle {
			n.idle = append(n.idle, func() { close(over) })
		}
		n.mu.Unlock()
		if idle {
			close(over)
		}
	})
	<-over
	if answer {
		return
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.closing = true
	n.wake.Broadcast()
}
