package iscsi

import (
	"firn.io/firn/internal/hangup"
	"firn.io/firn/iscsi/pdu"
	"firn.io/firn/iscsi/scsi"
)

// Some initiators choose their ISIDs at random (libiscsi, and therefore QEMU). When they lose a
// connection they log in again with a new ISID, so no session is reinstated. Commands that they
// sent earlier may still be unread or queued here, and could take effect after newer ones (rule
// F7). On the other hand, such an initiator may simply have several live sessions.
//
// So when such an initiator logs in to a target, each of its other sessions with that target starts no more
// commands until the initiator has answered a ping on that session. An answer shows that the initiator still
// uses the connection and wants its commands carried out. If there is no answer, the session times out like any
// other silent session.

// isDrawn reports whether an ISID has the random format (RFC 7143, 11.12.5).
func isDrawn(isid [6]byte) bool { return isid[0]>>6 == 2 }

// doubtSiblings pings the initiator's other sessions with the same target. Each starts no more commands until its
// ping is answered. doubtSiblings is called before the session for l begins.
func (s *Server) doubtSiblings(l *loginPhase) {
	if l.discovery || !isDrawn(l.isid) {
		return
	}
	s.mu.Lock()
	var siblings []*session
	for n := range s.sessions {
		if n.initiator == l.initiator && !n.discovery && n.target.Name == l.target && isDrawn(n.isid) {
			siblings = append(siblings, n)
		}
	}
	s.mu.Unlock()
	for _, n := range siblings {
		n.doubt()
	}
}

// HoldBacklog is called before a new client uses a unit (rule F10). The unit's sessions that have commands unread, or
// queued behind an ORDERED one, start no more until their initiator has answered a ping: it may be dead.
func (s *Server) HoldBacklog(u *scsi.Unit) {
	for _, n := range s.sharing(u) {
		n.mu.Lock()
		queued := n.ordered > 0
		n.mu.Unlock()
		if queued || hangup.Unread(n.c.nc) > 0 || hangup.Seen(n.c.nc) {
			n.doubt()
		}
	}
}

func (n *session) doubt() {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closing || !n.entered {
		return
	}
	n.doubts++
	tag := pingTag + n.doubts
	n.doubted = tag
	// Sending may block for a while if the initiator does not read.
	n.over.Go(func() { n.ping(tag) })
}

// onResponse is called with the tag of a ping that the initiator has answered.
func (n *session) onResponse(tag uint32) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.doubted == tag {
		n.trust()
	}
}

// trust lets commands start again. mu must be locked.
func (n *session) trust() {
	n.doubted = 0
	n.resume()
}

// pingTag is the target task tag of ordinary keep-alive pings. Pings sent by doubt have higher tags.
const pingTag = 1

// ping asks the initiator for a sign of life.
func (n *session) ping(tag uint32) {
	var h pdu.Header
	h.SetOpcode(pdu.NopIn)
	h[1] = pdu.Final
	h.SetWord(pdu.AtITT, pdu.NoTag)
	h.SetWord(pdu.AtTTT, tag)
	n.c.out.send(&h, nil, hasStatSN, nil)
}
