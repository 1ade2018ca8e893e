package iscsi

import (
	"context"
	"encoding/binary"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/iscsi/pdu"
	"firn.io/firn/iscsi/scsi"
)

// sessionCounters holds the statistics of one session.
type sessionCounters struct {
	commands, in, out, inline, conditions, aborted, rejected atomic.Uint64
}

func (c *sessionCounters) addTo(s *Stats) {
	s.Commands += c.commands.Load()
	s.InBytes += c.in.Load()
	s.OutBytes += c.out.Load()
	s.Inline += c.inline.Load()
	s.Conditions += c.conditions.Load()
	s.Aborted += c.aborted.Load()
	s.Rejected += c.rejected.Load()
}

// session is the full feature phase of a connection. The fields before mu belong to the goroutine
// that reads the connection, unless they say otherwise.
type session struct {
	s         *Server
	c         *conn
	p         sessionParams
	discovery bool
	initiator string
	user      string
	isid      [6]byte
	tsih, cid uint16
	target    *Target
	// units are the current LUNs; target.LUNs are the LUNs at login. To replace units, lock both n.change and
	// n.mu. left is set when the session detaches from its units, and after that the list no longer changes.
	units  atomic.Pointer[[]LUN]
	change sync.Mutex
	left   bool
	nexus  *scsi.Nexus
	since  time.Time
	log    *slog.Logger
	count  sessionCounters
	// ctx ends with the session. That cancels the operations that are still waiting for storage.
	ctx    context.Context
	cancel context.CancelFunc
	// leaving is canceled, by calling depart, when the session begins to end. That cancels calls to the session's
	// target.
	leaving context.Context
	depart  context.CancelFunc
	// ended is closed when no task can touch storage any more.
	ended chan struct{}
	// rest is the part of a text response that has not been sent yet. textTag is its target task
	// tag.
	rest    []byte
	textTag uint32
	// loans is the memory borrowed from the device for the response being built.
	loans []block.Lent

	// expCmdSN is the number of the next command, and maxCmdSN is the end of the window. The sender loads both.
	// Only the goroutine that reads the connection changes expCmdSN.
	expCmdSN, maxCmdSN atomic.Uint32
	// depth is the size of the command window.
	depth int
	// managing counts the unanswered task management requests.
	managing atomic.Int32

	mu    sync.Mutex
	tasks map[uint32]*task
	// held are commands that arrived before their turn, by CmdSN.
	held map[uint32]*task
	// r2ts are the outstanding R2Ts, by target task tag.
	r2ts    map[uint32]*r2t
	lastTag uint32
	// ready is the queue of tasks that wait for a worker. workers counts the worker goroutines. lazy counts the
	// idle workers: those that wait for a task or are about to look for one.
	ready         []*task
	workers, lazy int
	wake          sync.Cond
	// ordered counts the tasks with the ORDERED attribute.
	ordered int
	// bytes is the memory charged to the session. The map room holds the amount charged for each unit. waiting
	// holds the tasks that are waiting for memory.
	bytes     int64
	freeSpace map[*scsi.Unit]int64
	waiting   []*task
	closing   bool
	draining  bool
	// doubted is the tag of a ping that the initiator must answer before more commands may start, or 0 if there is
	// no such ping (see siblings.go). doubts counts these pings, to give each its own tag.
	doubted, doubts uint32
	// entered is set once the login has been answered.
	entered bool
	idle    []func() // called when tasks becomes empty
	over    sync.WaitGroup
}

// begin starts the session: it attaches the units and registers the session with its connection.
// The server's mu must be locked.
func (n *session) begin(l *loginPhase, first scsi.Code) {
	n.log = n.s.opt.Log.With("initiator", n.initiator, "addr", n.c.nc.RemoteAddr())
	n.ctx, n.cancel = context.WithCancel(n.s.life)
	n.leaving, n.depart = context.WithCancel(n.s.life)
	n.ended = make(chan struct{})
	n.tasks, n.held, n.r2ts = map[uint32]*task{}, map[uint32]*task{}, map[uint32]*r2t{}
	n.freeSpace = map[*scsi.Unit]int64{}
	n.wake.L = &n.mu
	n.expCmdSN.Store(l.cmdSN)
	n.maxCmdSN.Store(l.cmdSN + uint32(n.depth) - 1)
	n.units.Store(new([]LUN))
	if n.target != nil {
		n.units.Store(&n.target.LUNs)
		n.log = n.log.With("target", n.target.Name)
		n.nexus = &scsi.Nexus{Initiator: scsi.PortName(n.initiator, n.isid), Port: n.s.opt.Tag, Group: n.s.opt.Tag,
			TargetName: n.target.Name, Tag: n.s.opt.Tag}
		for _, u := range n.reach() {
			u.Unit.Attach(n.nexus, first)
		}
	}
	n.c.mu.Lock()
	n.c.session = n
	n.c.mu.Unlock()
}

func (n *session) info() SessionInfo {
	i := SessionInfo{TSIH: n.tsih, Initiator: n.initiator, User: n.user, LUNs: n.luns(),
		Addr: n.c.nc.RemoteAddr().String(), Since: n.since, Commands: n.count.commands.Load()}
	if n.target != nil {
		i.Target = n.target.Name
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	i.InFlight = len(n.tasks)
	return i
}

// unit returns the unit for an 8-byte LUN, or nil.
func (n *session) unit(lun uint64) *scsi.Unit { return n.lun(lun).Unit }

// lun returns the session's LUN with that address, or the zero value.
func (n *session) lun(address uint64) LUN {
	if number, ok := scsi.DecodeLUN(address); ok {
		for _, l := range n.reach() {
			if l.Number == number {
				return l
			}
		}
	}
	return LUN{}
}

// run reads requests until the connection ends. It returns nil after a logout.
func (n *session) run() (err error) {
	defer func() {
		// No initiator input may end the process, not even by a bug.
		if r := recover(); r != nil {
			err = fmt.Errorf("iscsi: panic: %v", r)
			n.log.Error("a bug in Firn ended an iSCSI connection: please report it", "err", r)
		}
	}()
	c := n.c
	c.out.p = &n.p
	c.out.window = func() (uint32, uint32) { return n.expCmdSN.Load(), n.maxCmdSN.Load() }
	n.mu.Lock()
	n.entered = true
	n.mu.Unlock()
	for {
		if err := c.next(n); err != nil {
			return err
		}
		if c.header.DataLen() > ourRecvSegment {
			return fmt.Errorf("iscsi: a %v with %d bytes of data, but at most %d are allowed",
				c.header.Opcode(), c.header.DataLen(), ourRecvSegment)
		}
		done, err := n.request(&c.header)
		if done || err != nil {
			if ferr := c.out.flush(); err == nil {
				err = ferr
			}
			return err
		}
	}
}

// request handles one PDU. done means that the initiator has logged out.
func (n *session) request(h *pdu.Header) (done bool, err error) {
	op := h.Opcode()
	if n.discovery && op != pdu.Text && op != pdu.Logout && op != pdu.NopOut {
		return false, n.rejectInTurn(rejectProtocol)
	}
	switch op {
	case pdu.Command:
		return false, n.command(h)
	case pdu.DataOut:
		return false, n.dataOut(h)
	case pdu.NopOut:
		return false, n.nopOut(h)
	case pdu.TaskMgmt:
		return false, n.taskMgmt(h)
	case pdu.Text:
		return false, n.textRequest(h)
	case pdu.Logout:
		return n.logout(h)
	case pdu.SNACK:
		return false, n.reject(rejectSNACK)
	}
	return false, n.rejectInTurn(rejectUnsupported)
}

// turn checks the CmdSN of a request that is not a SCSI command, and reports whether to handle the request.
// Unless it is immediate, such a request must arrive in CmdSN order. A request that is out of order is ignored.
func (n *session) turn(h *pdu.Header) bool {
	if h.Immediate() {
		return true
	}
	sn := h.Word(pdu.AtCmdSN)
	if sn != n.expCmdSN.Load() {
		return false
	}
	n.expCmdSN.Store(sn + 1)
	n.maxCmdSN.Add(1) // the request does not occupy a slot in the command window
	n.advance()
	return true
}

// Reasons of a Reject PDU (11.17.1).
const (
	rejectSNACK       = 0x03
	rejectProtocol    = 0x04
	rejectUnsupported = 0x05
	rejectInvalid     = 0x09
)

// rejectInTurn rejects a request and consumes its CmdSN, so that later requests can go on.
func (n *session) rejectInTurn(reason byte) error {
	n.turn(&n.c.header)
	return n.reject(reason)
}

// reject answers the current PDU with a Reject PDU that contains its header.
func (n *session) reject(reason byte) error {
	n.count.rejected.Add(1)
	bad := n.c.header
	if err := n.c.data(n, nil); err != nil {
		return err
	}
	var h pdu.Header
	h.SetOpcode(pdu.Reject)
	h[1], h[2] = pdu.Final, reason
	h.SetWord(pdu.AtITT, pdu.NoTag)
	n.c.out.send(&h, bad[:], takesStatSN, nil)
	return nil
}

func (n *session) nopOut(h *pdu.Header) error {
	echo := make([]byte, min(h.DataLen(), n.p.sendSegment))
	itt, ttt, lun := h.ITT(), h.Word(pdu.AtTTT), h.LUN()
	if !n.turn(h) {
		return n.c.data(n, nil)
	}
	if err := n.c.data(n, echo); err != nil {
		return err
	}
	if ttt != pdu.NoTag {
		n.onResponse(ttt)
		return nil
	}
	if itt == pdu.NoTag {
		return nil
	}
	var r pdu.Header
	r.SetOpcode(pdu.NopIn)
	r[1] = pdu.Final
	r.SetLUN(lun)
	r.SetWord(pdu.AtITT, itt)
	r.SetWord(pdu.AtTTT, pdu.NoTag)
	n.c.out.send(&r, echo, takesStatSN|later, nil)
	return nil
}

// textRequest answers SendTargets. It makes each PDU as large as the initiator accepts, because libiscsi
// expects a single PDU. The initiator fetches any remainder with empty requests (11.10.4).
func (n *session) textRequest(h *pdu.Header) error {
	data := make([]byte, min(h.DataLen(), defaultSegment))
	flags, itt, ttt := h.Flags(), h.ITT(), h.Word(pdu.AtTTT)
	if h.DataLen() > defaultSegment || flags&pdu.Continue != 0 {
		return n.rejectInTurn(rejectProtocol)
	}
	if !n.turn(h) {
		return n.c.data(n, nil)
	}
	if err := n.c.data(n, data); err != nil {
		return err
	}
	if ttt == pdu.NoTag {
		pairs, err := pdu.ParseText(data)
		if err != nil {
			return err
		}
		if _, err := valuesOf(pairs); err != nil { // repeated SendTargets keys could exhaust memory
			n.c.header.SetDataLen(0) // the data has been read
			return n.reject(rejectProtocol)
		}
		var out []pdu.Pair
		for _, p := range pairs {
			answer := []pdu.Pair{{Key: p.Key, Value: late(p.Key)}}
			if p.Key == "SendTargets" {
				ctx, cancel := context.WithTimeout(n.ctx, n.s.opt.OpenTimeout)
				answer, err = n.s.sendTargets(ctx, n, p.Value)
				cancel()
				if err != nil {
					n.log.Warn("cannot answer an initiator's discovery", "err", err)
					answer = nil
				}
			}
			out = append(out, answer...)
		}
		n.rest = encode(out)
		n.textTag++
		n.textTag &= 0x7fffffff
	} else if ttt != n.textTag || len(n.rest) == 0 {
		n.c.header.SetDataLen(0) // the data has been read
		return n.reject(rejectInvalid)
	}
	var r pdu.Header
	r.SetOpcode(pdu.TextRsp)
	k := min(len(n.rest), n.p.sendSegment)
	part := n.rest[:k]
	n.rest = n.rest[k:]
	r.SetWord(pdu.AtITT, itt)
	if len(n.rest) > 0 {
		r[1] = pdu.Continue
		r.SetWord(pdu.AtTTT, n.textTag)
	} else {
		r[1] = pdu.Final
		r.SetWord(pdu.AtTTT, pdu.NoTag)
	}
	n.c.out.send(&r, part, takesStatSN, nil)
	return nil
}

// logout handles a Logout Request. It answers only after all tasks have ended, so that no response
// follows the Logout Response.
func (n *session) logout(h *pdu.Header) (bool, error) {
	const closeSession, closeConnection = 0, 1
	const ok, noCID, noRecovery = 0, 1, 2
	itt, reason, cid := h.ITT(), h.Flags()&0x7f, uint16(h.Word(pdu.AtCID)>>16)
	turn := n.turn(h)
	if err := n.c.data(n, nil); err != nil {
		return false, err
	}
	if !turn {
		return false, nil
	}
	var r pdu.Header
	r.SetOpcode(pdu.LogoutRsp)
	r[1] = pdu.Final
	r.SetWord(pdu.AtITT, itt)
	switch {
	case reason == closeSession:
	case reason == closeConnection && cid == n.cid:
	case reason == closeConnection:
		r[2] = noCID
	default:
		r[2] = noRecovery
	}
	binary.BigEndian.PutUint16(r[40:], 2) // Time2Wait
	if r[2] != ok {
		n.c.out.send(&r, nil, takesStatSN, nil)
		return false, nil
	}
	n.mu.Lock()
	n.trust()
	n.mu.Unlock()
	n.quiesce(true)
	n.detach() // release RESERVE before answering: another initiator may reserve at once
	n.c.out.send(&r, nil, takesStatSN, nil)
	return true, nil
}

// detach removes the session's nexus from its units, once. The session must have no tasks.
func (n *session) detach() {
	n.depart() // cancels any review in progress, which holds n.change
	n.change.Lock()
	left := n.left
	n.left = true
	n.change.Unlock()
	if left {
		return
	}
	for _, u := range n.reach() {
		u.Unit.Detach(n.nexus)
	}
}

// end stops the session and returns when none of its tasks can touch storage any more.
func (n *session) end() {
	n.c.nc.Close()
	n.depart()
	defer n.abortTimer()()
	n.quiesce(false)
	n.over.Wait()
	_ = n.c.out.flush() // fails, but releases the unwritten PDUs
	n.detach()
	if n.target != nil {
		n.target.end(n.reach())
	}
	n.s.forget(n)
	n.cancel()
	close(n.ended)
}

// abortTimer starts a timer that limits how long the session waits for its aborted tasks; stop cancels
// the timer. The limit is OpenTimeout/2, because a login that replaces this session waits at most
// OpenTimeout for it to end. If storage has not answered by then, perhaps because a group has no
// majority, the session ends anyway. That is safe because the device completes the remaining operations
// before any later ones.
func (n *session) abortTimer() (stop func() bool) {
	return time.AfterFunc(n.s.opt.OpenTimeout/2, func() {
		n.c.nc.Close()
		n.cancel()
	}).Stop
}

// drain asks the initiator to log out, and ends the connection when nothing is in flight. If the
// login has not been answered yet, the connection ends at once.
func (n *session) drain() {
	n.mu.Lock()
	entered := n.entered
	n.mu.Unlock()
	if !entered {
		n.c.nc.Close()
		return
	}
	const asyncLogout = 1
	var h pdu.Header
	h.SetOpcode(pdu.Async)
	h[1] = pdu.Final
	h.SetWord(pdu.AtITT, pdu.NoTag)
	h[36] = asyncLogout
	binary.BigEndian.PutUint16(h[42:], 0)
	n.c.out.send(&h, nil, takesStatSN, nil)
	n.mu.Lock()
	defer n.mu.Unlock()
	n.draining = true
	n.whenIdle(n.c.interrupt)
}

// whenIdle calls f once no task is left. mu must be locked.
func (n *session) whenIdle(f func()) {
	if len(n.tasks) == 0 {
		f()
		return
	}
	n.idle = append(n.idle, f)
}
