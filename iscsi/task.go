package iscsi

import (
	"context"
	"fmt"
	"time"

	"firn.io/firn/internal/payload"
	"firn.io/firn/iscsi/pdu"
	"firn.io/firn/iscsi/scsi"
)

// taskStage is a task's position in its life cycle.
type taskStage uint8

const (
	receiving  taskStage = iota // its data is arriving
	queued                      // it waits for memory or for a worker
	running                     // it may touch storage
	responding                  // its answer is on its way
)

// task is a SCSI command from its arrival to its answer. The session's mu guards stage, aborted, and the fields
// about charged memory and R2Ts. The reading goroutine owns the fields about arriving data.
type task struct {
	// readOnly is LUN.ReadOnly.
	readOnly bool

	n         *session
	itt       uint32
	cmdSN     uint32
	lun       uint64
	unit      *scsi.Unit // nil if the LUN has none
	flags     byte
	immediate bool
	edtl      uint32
	cdb       []byte
	freeSpace [16]byte  // memory for cdb
	arrived   time.Time // zero unless the unit is limited

	// buf holds the data of a write. need is the full length of that data, and buf grows to that length once the
	// memory is available. got is the number of bytes received so far; they arrive in order.
	buf  *payload.Buf // nil unless the command is a write
	need int
	got  int
	// reads is the size in bytes of the buffer that the task needs in order to run, such as for the data of a
	// read. wants is the amount of memory that the task is waiting for, and charged is the amount that it holds:
	// see session.charge.
	reads, wants, charged int64
	// payer is the unit that the charge is counted for.
	payer *scsi.Unit
	// unsolicited is set while unsolicited Data-Out PDUs may arrive. dataSN is the number of the
	// next one.
	unsolicited bool
	sent        int // unsolicited bytes received, including those beyond need
	dataSN      uint32
	// requested is the offset up to which R2Ts have requested data. open is the number of outstanding R2Ts.
	requested, open int
	r2tSN           uint32
	// broken, if set, is a failure that was determined before the command could run. The task is answered with
	// this result, and the command is not run.
	broken *scsi.Result

	ctx     context.Context
	cancel  context.CancelFunc
	stage   taskStage
	aborted bool
	// vacant counts the calls of vacate. The second call frees the command's place in the window.
	vacant uint8
	// respondToAbort is true if the initiator must be told of the abort, with the status TASK ABORTED.
	respondToAbort bool
	gone           []func()
}

func (t *task) isOrdered() bool { return t.flags&pdu.AttrMask == pdu.AttrOrdered }

// r2t is an outstanding R2T, a request for write data.
type r2t struct {
	t      *task
	tag    uint32
	at     int
	end    int
	dataSN uint32
}

// command handles a SCSI Command PDU.
func (n *session) command(h *pdu.Header) error {
	sn := h.Word(pdu.AtCmdSN)
	if !h.Immediate() {
		if d := int32(sn - n.expCmdSN.Load()); d < 0 || int32(sn-n.maxCmdSN.Load()) > 0 || d > 0 && n.isHeld(sn) {
			return n.c.data(n, nil) // outside the window, or a duplicate: ignored (4.2.2.1)
		}
	}
	cdb, err := pdu.ExtendCDB(h, n.c.ahs)
	if err != nil {
		return n.rejectInTurn(rejectInvalid)
	}
	if n.fast(h, cdb) {
		return nil
	}
	l := n.lun(h.LUN())
	t := &task{n: n, itt: h.ITT(), cmdSN: sn, lun: h.LUN(), unit: l.Unit, readOnly: l.ReadOnly, flags: h.Flags(),
		immediate: h.Immediate(), edtl: h.Word(pdu.AtEDTL)}
	t.cdb = append(t.freeSpace[:0], cdb...)
	if t.unit != nil && t.unit.Limited() {
		t.arrived = n.s.opt.Now()
	}
	err = n.begins(t, h)
	if err == nil {
		err = n.admit(t)
	}
	if err != nil { // the task was never registered
		n.uncharge(t, t.charged)
	}
	return err
}

// fast answers a read from memory without creating a task, and reports whether it could.
func (n *session) fast(h *pdu.Header, cdb []byte) bool {
	const wants = pdu.Final | pdu.Read
	if !h.Has(wants) || h.Has(pdu.Write) || h.Immediate() || h.DataLen() != 0 ||
		h.Word(pdu.AtCmdSN) != n.expCmdSN.Load() {
		return false
	}
	u := n.unit(h.LUN())
	if u == nil {
		return false
	}
	n.mu.Lock()
	blocked := n.ordered > 0 || n.draining || len(n.held) > 0 || h.Flags()&pdu.AttrMask == pdu.AttrOrdered
	n.mu.Unlock()
	if blocked {
		return false
	}
	size := int(h.Word(pdu.AtEDTL))
	if size > min(n.p.sendSegment, n.p.maxBurst) {
		return false
	}
	loans, ok := u.Memory(cdb, size, n.loans[:0])
	if !ok {
		return false
	}
	n.loans = loans
	n.expCmdSN.Add(1)
	n.maxCmdSN.Add(1)
	n.count.commands.Add(1)
	n.count.inline.Add(1)
	n.count.in.Add(uint64(size))
	r := &n.c.out.scratch
	*r = pdu.Header{}
	r.SetOpcode(pdu.DataIn)
	r[1] = pdu.Final | pdu.DataStatus
	r.SetWord(pdu.AtITT, h.ITT())
	r.SetWord(pdu.AtTTT, pdu.NoTag)
	n.c.out.lend(r, loans, size)
	clear(loans)
	return true
}

// begins reads the immediate data of a command and determines which data will follow.
func (n *session) begins(t *task, h *pdu.Header) error {
	immediate := h.DataLen()
	if t.flags&pdu.Write == 0 {
		return n.c.data(n, nil)
	}
	if t.unit != nil {
		t.need = int(min(int64(t.edtl), t.unit.DataOut(t.cdb)))
	}
	t.unsolicited = t.flags&pdu.Final == 0
	if t.unsolicited && n.p.initialR2T || immediate > int(t.edtl) || immediate > n.p.firstBurst ||
		immediate > 0 && !n.p.immediate {
		return fmt.Errorf("iscsi: a command with %d bytes of immediate data breaks what was agreed on", immediate)
	}
	// Unsolicited data must be accepted even if there is no room for it.
	first := min(t.need, immediate)
	if t.unsolicited {
		first = min(t.need, n.p.firstBurst)
	}
	if t.need > first {
		n.mu.Lock()
		if n.hasFreeSpace(t.unit, int64(t.need)) {
			n.grant(t, int64(t.need))
			first = t.need
		}
		n.mu.Unlock()
	}
	t.buf = payload.ForSending(first)
	t.got = min(immediate, t.need)
	t.sent = immediate
	return n.c.data(n, t.buf.Bytes()[:t.got])
}

// admit registers the task. The task proceeds when all commands with lower numbers have arrived.
func (n *session) admit(t *task) error {
	n.mu.Lock()
	switch reads, writes := t.flags&pdu.Read != 0, t.flags&pdu.Write != 0; {
	case reads && writes:
		t.broken = &scsi.Result{Status: scsi.CheckCondition, Sense: scsi.InvalidOpcode()}
	case reads && t.unit != nil && t.unit.DataOut(t.cdb) > 0: // a write marked as a read must not get GOOD
		t.broken = &scsi.Result{Status: scsi.CheckCondition, Sense: scsi.DataPhaseError()}
	}
	if u := n.tasks[t.itt]; u != nil && u.stage != responding || t.itt == pdu.NoTag {
		n.mu.Unlock()
		return fmt.Errorf("iscsi: task tag %#x is in use", t.itt)
	}
	if t.immediate && len(n.tasks) >= 2*n.depth {
		n.mu.Unlock()
		return fmt.Errorf("iscsi: more than %d commands at once", 2*n.depth)
	}
	if t.unit != nil && n.unit(t.lun) != t.unit {
		t.unit = nil // the LUN was removed after the command arrived
	}
	t.ctx, t.cancel = context.WithCancel(n.ctx)
	n.tasks[t.itt] = t
	if t.isOrdered() {
		n.ordered++
	}
	n.count.commands.Add(1)
	if n.draining && t.broken == nil {
		t.broken = &scsi.Result{Status: scsi.Busy}
	}
	if t.immediate {
		n.mu.Unlock()
		n.proceed(t)
		return nil
	}
	n.held[t.cmdSN] = t
	n.mu.Unlock()
	n.advance()
	return nil
}

func (n *session) isHeld(cmdSN uint32) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.held[cmdSN] != nil
}

// vacate is called twice for each command: when its turn in CmdSN order comes, and when it ends for any reason.
// The command's slot in the window is freed only after both calls. Otherwise an initiator could make a session
// hold any number of commands. mu must be locked.
func (n *session) vacate(t *task) {
	if t.immediate {
		return
	}
	if t.vacant++; t.vacant == 2 {
		n.maxCmdSN.Add(1)
	}
}

// advance releases the held commands that are next in CmdSN order.
func (n *session) advance() {
	for {
		n.mu.Lock()
		sn := n.expCmdSN.Load()
		t := n.held[sn]
		if t != nil {
			delete(n.held, sn)
			n.vacate(t)
		}
		n.mu.Unlock()
		if t == nil {
			return
		}
		n.expCmdSN.Store(sn + 1)
		n.proceed(t)
	}
}

// proceed requests the task's data, or queues the task if all its data has arrived. Even a task that has already
// failed (t.broken) first waits for its unsolicited data: the reading goroutine may be filling the task's buffer,
// and that buffer is reused once the task has ended.
func (n *session) proceed(t *task) {
	switch {
	case t.unsolicited: // wait for the last Data-Out
	case t.broken != nil || t.got >= t.need:
		n.queue(t)
	default:
		n.solicit(t)
	}
}

// solicit sends as many R2Ts as the task may have outstanding. If there is no room for the task's data, the
// task joins n.waiting instead, and uncharge calls solicit again later.
func (n *session) solicit(t *task) {
	var requests [ourOutstanding]pdu.Header
	k := 0
	n.mu.Lock()
	if t.aborted || !n.freeUpSpace(t) {
		n.mu.Unlock()
		return
	}
	t.requested = max(t.requested, t.got)
	for t.requested < t.need && t.open < n.p.outstanding {
		n.lastTag = (n.lastTag + 1) & 0x7fffffff
		r := &r2t{t: t, tag: n.lastTag, at: t.requested, end: min(t.need, t.requested+n.p.maxBurst)}
		n.r2ts[r.tag] = r
		t.requested = r.end
		t.open++
		h := &requests[k]
		k++
		h.SetOpcode(pdu.R2T)
		h[1] = pdu.Final
		h.SetLUN(t.lun)
		h.SetWord(pdu.AtITT, t.itt)
		h.SetWord(pdu.AtTTT, r.tag)
		h.SetWord(pdu.AtDataSN, t.r2tSN)
		h.SetWord(pdu.AtBufferOffset, uint32(r.at))
		h.SetWord(pdu.AtDesiredLen, uint32(r.end-r.at))
		t.r2tSN++
	}
	n.mu.Unlock()
	for i := range k {
		n.c.out.send(&requests[i], nil, hasStatSN, nil)
	}
}

// dataOut handles a Data-Out PDU. It discards data for a task that no longer exists.
func (n *session) dataOut(h *pdu.Header) error {
	n.count.out.Add(uint64(h.DataLen()))
	ttt := h.Word(pdu.AtTTT)
	n.mu.Lock()
	r, t := n.r2ts[ttt], n.tasks[h.ITT()]
	n.mu.Unlock()
	if ttt != pdu.NoTag {
		if r == nil || r.t.itt != h.ITT() {
			return n.c.data(n, nil)
		}
		return n.solicited(r, h)
	}
	if t == nil || !t.unsolicited {
		return n.c.data(n, nil)
	}
	at, size := int(h.Word(pdu.AtBufferOffset)), h.DataLen()
	if h.Word(pdu.AtDataSN) != t.dataSN || at != t.sent || at+size > min(int(t.edtl), n.p.firstBurst) {
		return n.breakOff(t)
	}
	t.dataSN++
	t.sent += size
	from, to := min(at, t.need), min(at+size, t.need)
	if err := n.c.data(n, t.buf.Bytes()[from:to]); err != nil {
		return err
	}
	t.got = to
	if !h.Has(pdu.Final) {
		return nil
	}
	t.unsolicited = false
	n.mu.Lock()
	held := !t.immediate && n.held[t.cmdSN] == t
	n.mu.Unlock()
	if !held {
		n.proceed(t)
	}
	return nil
}

func (n *session) solicited(r *r2t, h *pdu.Header) error {
	t, size := r.t, h.DataLen()
	if h.Word(pdu.AtDataSN) != r.dataSN || int(h.Word(pdu.AtBufferOffset)) != r.at || size > r.end-r.at ||
		r.at != t.got || h.Has(pdu.Final) != (r.at+size == r.end) {
		return n.breakOff(t)
	}
	if err := n.c.data(n, t.buf.Bytes()[r.at:r.at+size]); err != nil {
		return err
	}
	r.dataSN++
	r.at += size
	t.got += size
	if !h.Has(pdu.Final) {
		return nil
	}
	n.mu.Lock()
	delete(n.r2ts, r.tag)
	t.open--
	n.mu.Unlock()
	if t.got == t.need {
		n.queue(t)
	} else {
		n.solicit(t)
	}
	return nil
}

// breakOff ends a task whose data does not follow the negotiated rules.
func (n *session) breakOff(t *task) error {
	if err := n.c.data(n, nil); err != nil {
		return err
	}
	t.unsolicited = false
	t.broken = &scsi.Result{Status: scsi.CheckCondition, Sense: scsi.DataPhaseError()}
	n.mu.Lock()
	n.forgetR2Ts(t)
	n.mu.Unlock()
	n.queue(t)
	return nil
}

// forgetR2Ts removes the task's R2Ts. mu must be locked.
func (n *session) forgetR2Ts(t *task) {
	for tag, r := range n.r2ts {
		if r.t == t {
			delete(n.r2ts, tag)
		}
	}
}
