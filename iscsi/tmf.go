package iscsi

import (
	"slices"
	"sync/atomic"

	"firn.io/firn/iscsi/pdu"
	"firn.io/firn/iscsi/scsi"
)

// Task management functions (11.5.1) and responses (11.6.1).
const (
	tmfAbortTask    = 1
	tmfAbortTaskSet = 2
	tmfClearTaskSet = 4
	tmfUnitReset    = 5
	tmfWarmReset    = 6
	tmfColdReset    = 7
	tmfReassign     = 8

	tmfComplete     = 0
	tmfNoTask       = 1
	tmfNoUnit       = 2
	tmfNoReassign   = 4
	tmfNotSupported = 5
	tmfRejected     = 255
)

// taskMgmt handles a Task Management Request. The answer is sent once none of the aborted tasks can touch
// storage any more. Later requests may be answered first.
func (n *session) taskMgmt(h *pdu.Header) error {
	function, itt, lun, ref := h.Flags()&0x7f, h.ITT(), h.LUN(), h.Word(pdu.AtRefTag)
	turn := n.turn(h)
	if err := n.c.data(n, nil); err != nil || !turn {
		return err
	}
	waiting := n.managing.Add(1)
	answer := func(response byte) {
		n.managing.Add(-1)
		var r pdu.Header
		r.SetOpcode(pdu.TaskMgmtRsp)
		r[1], r[2] = pdu.Final, response
		r.SetWord(pdu.AtITT, itt)
		n.c.out.send(&r, nil, takesStatSN, nil)
	}
	if int(waiting) > n.s.opt.QueueDepth {
		answer(tmfRejected)
		return nil
	}
	l := n.lun(lun)
	switch function {
	case tmfAbortTask:
		n.abortTask(ref, answer)
	case tmfAbortTaskSet, tmfClearTaskSet, tmfUnitReset:
		if l.Unit == nil {
			answer(tmfNoUnit)
			return nil
		}
		if l.ReadOnly {
			function = tmfAbortTaskSet
		}
		n.abortUnit(function, l.Unit, func() { answer(tmfComplete) })
	case tmfWarmReset, tmfColdReset:
		if slices.ContainsFunc(n.reach(), func(l LUN) bool { return l.ReadOnly }) {
			answer(tmfRejected)
			return nil
		}
		n.resetTarget(function == tmfColdReset, func() { answer(tmfComplete) })
	case tmfReassign:
		answer(tmfNoReassign)
	default:
		answer(tmfNotSupported)
	}
	return nil
}

func (n *session) abortTask(ref uint32, answer func(byte)) {
	n.mu.Lock()
	_, there := n.tasks[ref]
	n.mu.Unlock()
	if !there {
		answer(tmfNoTask)
		return
	}
	n.abort(func(t *task) bool { return t.itt == ref }, false, func() { answer(tmfComplete) })
}

// abortUnit aborts tasks on a unit: those of this nexus for ABORT TASK SET, otherwise those of all nexuses.
func (n *session) abortUnit(function byte, u *scsi.Unit, done func()) {
	if function == tmfAbortTaskSet {
		n.abort(func(t *task) bool { return t.unit == u }, false, done)
		return
	}
	n.clearUnits(n.s.sharing(u), map[*scsi.Unit]bool{u: true}, func() {
		if function == tmfUnitReset {
			u.Reset()
		} else {
			u.Attention(n.nexus, scsi.AttentionCleared)
		}
		done()
	})
}

// clearUnits aborts all tasks on the units in all given sessions, and tells the other initiators. It
// calls done once neither these tasks nor leftover writes from ended sessions can touch storage. If this
// session ends first, done is not called, because nobody is waiting for the answer.
func (n *session) clearUnits(sessions []*session, units map[*scsi.Unit]bool, done func()) {
	over := make(chan struct{})
	var left atomic.Int32
	left.Store(int32(len(sessions)) + 1)
	one := func() {
		if left.Add(-1) == 0 {
			close(over)
		}
	}
	for _, other := range sessions {
		other.abort(func(t *task) bool { return units[t.unit] }, other != n, one)
	}
	one()
	n.over.Go(func() {
		select {
		case <-over:
		case <-n.leaving.Done():
			return
		}
		for u := range units {
			if u.Settle(n.leaving) != nil {
				return
			}
		}
		done()
	})
}

// resetTarget ends all tasks on this target's units. A cold reset also ends the sessions that use
// them.
func (n *session) resetTarget(cold bool, done func()) {
	units := map[*scsi.Unit]bool{}
	sessions := map[*session]bool{n: true}
	for _, l := range n.reach() {
		units[l.Unit] = true
		for _, other := range n.s.sharing(l.Unit) {
			sessions[other] = true
		}
	}
	var list []*session
	for s := range sessions {
		list = append(list, s)
	}
	n.clearUnits(list, units, func() {
		for u := range units {
			u.Reset()
		}
		done()
		if cold {
			for _, s := range list {
				s.c.interrupt()
			}
		}
	})
}
