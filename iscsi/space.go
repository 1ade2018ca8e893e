package iscsi

import (
	"slices"

	"firn.io/firn/internal/payload"
	"firn.io/firn/iscsi/scsi"
)

// A session is charged for the memory of its commands: the data of writes that the target requested, the data
// of reads until it is sent, and the buffers that other commands need. "Room" is memory that can still be
// charged. Tasks that find no room wait in a queue, in order of arrival. A waiting task does not occupy a
// worker, because the tasks that hold memory may need a worker to finish and release it. Unsolicited data is
// limited by freeDepth instead.

// leastDepth is how many commands every session may have in flight, unless QueueDepth is lower.
const leastDepth = 8

// freeDepth returns the queue depth for a new session. The server's mu must be locked.
//
// The depth bounds unsolicited data, which the target must accept: each command may bring up to FirstBurstLength
// bytes. Every session is guaranteed a depth of leastDepth. The memory for any additional depth comes from a
// shared pool of TotalBytes, and each new session gets a fraction of what is left in that pool. A discovery
// session sends no write data and gets the minimum depth.
//
// Initiators could double this memory by marking writes as immediate, but no known initiator does.
func (s *Server) freeDepth(discovery bool) int {
	least := min(leastDepth, s.opt.QueueDepth)
	if discovery {
		return least
	}
	free := int(s.opt.TotalBytes / ourFirstBurst)
	for n := range s.sessions {
		free -= n.depth - least
	}
	const part = 8
	return least + min(max(free/part, 0), s.opt.QueueDepth-least)
}

// hasFreeSpace reports whether bytes of memory can be charged to the session now. If this session has nothing
// charged for the unit, one task is always admitted. So a session never waits for another session, or for
// another volume whose storage is stalled. mu must be locked.
func (n *session) hasFreeSpace(u *scsi.Unit, bytes int64) bool {
	return n.freeSpace[u] == 0 || len(n.waiting) == 0 && n.fits(bytes)
}

// fits reports whether a further charge of the given size stays within both SessionBytes and TotalBytes. mu must
// be locked.
func (n *session) fits(bytes int64) bool {
	return n.bytes+bytes <= n.s.opt.SessionBytes && n.s.charged.Load()+bytes <= n.s.opt.TotalBytes
}

// grant charges bytes to the task. mu must be locked.
func (n *session) grant(t *task, bytes int64) {
	t.charged, t.payer = bytes, t.unit
	n.freeSpace[t.payer] += bytes
	n.bytes += bytes
	n.s.charged.Add(bytes)
}

// charge tries to charge bytes to the task. If there is no room, it queues the task and returns false;
// uncharge resumes the task later. mu must be locked.
func (n *session) charge(t *task, bytes int64) bool {
	switch {
	case t.charged > 0:
	case n.hasFreeSpace(t.unit, bytes):
		n.grant(t, bytes)
	default:
		t.wants = bytes
		n.waiting = append(n.waiting, t)
		return false
	}
	return true
}

// uncharge releases bytes charged to a task and grants them to waiting tasks. The caller must hold no lock.
func (n *session) uncharge(of *task, bytes int64) {
	if bytes == 0 {
		return
	}
	var writes []*task
	n.s.charged.Add(-bytes)
	n.mu.Lock()
	n.bytes -= bytes
	if n.freeSpace[of.payer] -= bytes; n.freeSpace[of.payer] == 0 {
		delete(n.freeSpace, of.payer)
	}
	behind := false // an earlier task still waits
	n.waiting = slices.DeleteFunc(n.waiting, func(t *task) bool {
		if n.freeSpace[t.unit] != 0 && (behind || !n.fits(t.wants)) {
			behind = true
			return false
		}
		n.grant(t, t.wants)
		if t.reads > 0 {
			n.enlist(t)
		} else {
			writes = append(writes, t)
		}
		return true
	})
	n.mu.Unlock()
	for _, t := range writes {
		n.solicit(t)
	}
}

// freeUpSpace grows a write's buffer to its full size. If there is no room, it queues the write and returns
// false. mu must be locked.
func (n *session) freeUpSpace(t *task) bool {
	if t.buf.Len() >= t.need {
		return true
	}
	if !n.charge(t, int64(t.need)) {
		return false
	}
	buf := payload.ForSending(t.need)
	copy(buf.Bytes(), t.buf.Bytes()[:t.got])
	t.buf.Release()
	t.buf = buf
	return true
}
