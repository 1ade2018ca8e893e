package scsi

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"strings"
	"sync"

	"firn.io/firn/internal/block"
)

// Service actions of PERSISTENT RESERVE IN and OUT.
const (
	prReadKeys           = 0
	prReadReservation    = 1
	prReportCapabilities = 2
	prReadFullStatus     = 3

	prRegister       = 0
	prReserve        = 1
	prRelease        = 2
	prClear          = 3
	prPreempt        = 4
	prPreemptAbort   = 5
	prRegisterIgnore = 6
	prRegisterMove   = 7
)

// Types of persistent reservations.
const (
	typeWriteExclusive     = 1
	typeExclusive          = 3
	typeWriteExclusiveRegs = 5
	typeExclusiveRegs      = 6
	typeWriteExclusiveAll  = 7
	typeExclusiveAll       = 8
)

func validType(t byte) bool {
	switch t {
	case typeWriteExclusive, typeExclusive, typeWriteExclusiveRegs, typeExclusiveRegs, typeWriteExclusiveAll,
		typeExclusiveAll:
		return true
	}
	return false
}

var persistentUsage = []byte{0x1f, 0, 0, 0, 0, 0, 0xff, 0xff, 0x04}

// reservations holds both kinds of reservations of a unit: persistent ones and those made by the RESERVE command.
// A change of the persistent ones is first saved in r.store, then applied to r.state, and only then is the command
// answered.
type reservations struct {
	store Store
	// change is a lock in the form of a single token. A command holds it while changing the state,
	// including while it waits for preempted commands to end. See acquire.
	change chan struct{}
	// fencing is true if registrations were preempted and commands sent under them may still take effect: see
	// Unit.fenced. It is guarded by the lock r.change.
	fencing bool

	mu      sync.Mutex
	state   prState
	version int64
	// obeyed is the last version that the active port group is known to have read. See Unit.agree.
	obeyed int64
	// reserved is the nexus that reserved the unit by RESERVE, or nil.
	reserved *Nexus
}

func loadReservations(ctx context.Context, store Store) (*reservations, error) {
	r := &reservations{store: store, change: make(chan struct{}, 1)}
	return r, r.load(ctx)
}

// acquire takes the token that is needed to change the state. It must give up when ctx ends, because the
// token's holder may be waiting for the calling command to end. That happens, for example, when two hosts
// of a cluster preempt each other.
func (r *reservations) acquire(ctx context.Context) (release func(), err error) {
	select {
	case r.change <- struct{}{}:
		return func() { <-r.change }, nil
	case <-ctx.Done():
		return nil, block.Wrap(block.Canceled, ctx.Err(), "another command is changing the reservations")
	}
}

func (r *reservations) load(ctx context.Context) error {
	text, version, err := r.store.Load(ctx)
	if err != nil {
		return err
	}
	state, err := decodeState(text)
	if err != nil {
		return err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.state, r.version = state, version
	return nil
}

// any reports whether there is a reservation of either kind.
func (r *reservations) any() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.reserved != nil || r.state.Type != 0
}

func (r *reservations) nexusLost(n *Nexus) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.reserved == n {
		r.reserved = nil
	}
}

func (r *reservations) reset() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.reserved = nil
}

func (r *reservations) snapshot() prState {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.state.clone()
}

// conflict reports whether the command conflicts with another nexus's reservation (SPC-4, 5.12.1; SPC-2,
// 5.5).
func (r *reservations) conflict(n *Nexus, c *commandSpec, cdb []byte) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.reserved != nil && (r.reserved != n && c.flags&spc2 == 0 || c.opcode == opPersistentIn ||
		c.opcode == opPersistentOut) {
		return true // a reservation by RESERVE also bars PERSISTENT RESERVE IN and OUT, even for its holder
	}
	s := &r.state
	if s.Type == 0 || c.flags&unreserved != 0 {
		return false
	}
	if c.opcode == opReserve6 || c.opcode == opReserve10 || c.opcode == opRelease6 || c.opcode == opRelease10 {
		return false // commandCall.reserve and commandCall.release check for conflicts themselves
	}
	if s.admits(n.identity()) {
		return false
	}
	switch s.Type {
	case typeWriteExclusive, typeWriteExclusiveRegs, typeWriteExclusiveAll:
		return c.flags&writes != 0
	}
	// START STOP UNIT with START set is always allowed.
	return !(c.opcode == opStartStop && cdb[4]&1 != 0)
}

// reserve implements RESERVE (SPC-2). While there are persistent registrations, it reserves
// nothing: a nexus that the persistent reservation admits gets GOOD, and any other gets a conflict
// (SPC-4, 5.13.3).
func (k *commandCall) reserve() {
	r := k.u.res
	r.mu.Lock()
	switch {
	case len(r.state.Registrations) == 0:
		r.reserved = k.n
	case !r.state.admits(k.n.identity()):
		k.r.Status = ReservationConflict
	}
	r.mu.Unlock()
	k.u.tidyNow()
}

func (k *commandCall) release() {
	r := k.u.res
	r.mu.Lock()
	switch {
	case r.reserved == k.n:
		r.reserved = nil
	case len(r.state.Registrations) > 0 && !r.state.admits(k.n.identity()):
		k.r.Status = ReservationConflict
	}
	r.mu.Unlock()
	k.u.tidyNow()
}

func (u *Unit) tidyNow() {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.tidy()
}

func (k *commandCall) persistentIn() {
	if !k.current() {
		return
	}
	s := k.u.res.snapshot()
	out := appendBE32(nil, s.Generation)
	out = append(out, 0, 0, 0, 0)
	switch k.cdb[1] & 0x1f {
	case prReadKeys:
		for _, r := range s.Registrations {
			out = appendBE64(out, r.Key)
		}
	case prReadReservation:
		if s.Type != 0 {
			out = appendBE64(out, s.holderKey())
			out = append(out, 0, 0, 0, 0, 0, s.Type, 0, 0)
		}
	case prReadFullStatus:
		for _, r := range s.Registrations {
			out = s.appendStatus(out, r)
		}
	case prReportCapabilities:
		const crh, ptplC, tmv, ptplA = 0x10, 0x01, 0x80, 0x01
		out = []byte{0, 8, crh | ptplC, tmv, 0xea, 0x01, 0, 0}
		if s.PowerLoss {
			out[3] |= ptplA
		}
		k.respond(out, at7(k.cdb))
		return
	}
	putBE32(out[4:], uint32(len(out)-8))
	k.respond(out, at7(k.cdb))
}

func (s *prState) holderKey() uint64 {
	if i := s.find(s.Holder); i >= 0 && !s.allHold() {
		return s.Registrations[i].Key
	}
	return 0
}

// appendStatus appends a full status descriptor (SPC-4, 6.15.5).
func (s *prState) appendStatus(dst []byte, r registration) []byte {
	dst = appendBE64(dst, r.Key)
	dst = append(dst, 0, 0, 0, 0)
	if s.holds(r.nexusID) {
		dst = append(dst, 0x01, s.Type)
	} else {
		dst = append(dst, 0, 0)
	}
	dst = append(dst, 0, 0, 0, 0)
	dst = appendBE16(dst, r.Port)
	id := transportID(r.Initiator)
	dst = appendBE32(dst, uint32(len(id)))
	return append(dst, id...)
}

// transportID returns the iSCSI TransportID in format 01b (SPC-4, 7.6.4.6).
func transportID(initiator string) []byte {
	name := initiator + "\x00"
	name += strings.Repeat("\x00", (4-len(name)%4)%4)
	id := append([]byte{0x45, 0}, appendBE16(nil, uint16(len(name)))...)
	return append(id, name...)
}

// PortName returns the name by which reservations identify an initiator port.
func PortName(initiator string, isid [6]byte) string {
	return initiator + ",i,0x" + hex.EncodeToString(isid[:])
}

// parseTransportID parses a TransportID and returns its initiator and its length. A TransportID
// without an ISID does not name a port and is refused.
func parseTransportID(p []byte) (initiator string, n int, ok bool) {
	if len(p) < 4 || p[0] != 0x45 {
		return "", 0, false
	}
	n = 4 + int(be16(p[2:]))
	if n > len(p) {
		return "", 0, false
	}
	name, _, _ := strings.Cut(string(p[4:n]), "\x00")
	return name, n, strings.Contains(name, ",i,0x")
}

// unitAttention is a unit attention that a change of the reservations causes, and the nexuses that get it.
type unitAttention struct {
	code Code
	to   func(*Nexus) bool
}

// reserveOutcome is the outcome of a change of the state.
type reserveOutcome struct {
	status     Status
	sense      senseData
	attentions []unitAttention
	abort      func(*Nexus) bool
	same       bool // nothing changed
}

func prConflict() reserveOutcome { return reserveOutcome{status: ReservationConflict} }

func prIllegal(s senseData) reserveOutcome { return reserveOutcome{status: CheckCondition, sense: s} }

// persistentOut implements PERSISTENT RESERVE OUT (SPC-4, 6.16).
func (k *commandCall) persistentOut() {
	n := at5(k.cdb)
	action := int(k.cdb[1] & 0x1f)
	p := k.list(n)
	if n > maxParameterBytes || uint64(len(p)) < n || len(p) < 24 ||
		action != prRegisterMove && action != prRegister && action != prRegisterIgnore && n != 24 {
		k.fail(illegal(ascParameterListLength))
		return
	}
	scope, kind := k.cdb[2]>>4, k.cdb[2]&0x0f
	switch action {
	case prReserve, prPreempt, prPreemptAbort, prRelease:
		if scope != 0 || !validType(kind) {
			k.fail(invalidCDB(2))
			return
		}
	}
	if !k.current() {
		return
	}
	r := k.u.res
	release, err := r.acquire(k.ctx)
	if err != nil {
		k.failed(err, 0, true)
		return
	}
	defer func() { release() }()
	const maxTries = 4
	for try := 0; ; try++ {
		err := k.u.agree(k.ctx)
		if err == nil {
			err = k.u.fenced(k.ctx)
		}
		if err != nil {
			k.failed(err, 0, true)
			return
		}
		r.mu.Lock()
		next, version := r.state.clone(), r.version
		r.mu.Unlock()
		v := next.out(k.n, action, kind, p)
		if v.status != Good {
			k.r.Status = v.status
			if v.status == CheckCondition {
				k.fail(v.sense)
			}
			return
		}
		if !v.same {
			err = r.save(k.ctx, next, version)
		}
		if err != nil && block.KindOf(err) == block.Busy && try < maxTries {
			// Another gateway has changed the reservations and is waiting for this gateway to apply them.
			// Apply them now; its request will then find nothing left to do.
			lost := false
			if lost, err = k.u.reload(k.ctx, k.n); lost && k.u.Abort != nil {
				k.r.Status = TaskAborted
				held := release
				release = func() { go k.u.abortOwn(k.n, held) }
				return
			}
			if err == nil {
				continue
			}
		}
		if err != nil {
			k.failed(err, 0, true)
			return
		}
		k.u.tidyNow()
		err = k.u.agree(k.ctx)
		for _, t := range v.attentions {
			k.u.attentionFor(t.code, t.to)
		}
		if v.abort != nil && k.u.Abort != nil {
			k.u.Abort(k.n, v.abort)
		}
		r.fencing = r.fencing || v.abort != nil
		if err == nil {
			err = k.u.fenced(k.ctx)
		}
		if err != nil { // the change itself is already saved, so a retry of the command need not make it again
			k.failed(err, 0, true)
		}
		return
	}
}

// abortOwn aborts all tasks of a nexus that has just learned that it was preempted. It runs in its own
// goroutine, because the command that starts it is one of these tasks. It calls release only after the
// tasks have ended, so the reservations cannot change until then.
func (u *Unit) abortOwn(n *Nexus, release func()) {
	defer release()
	u.Abort(nil, func(m *Nexus) bool { return m == n })
}

func (r *reservations) save(ctx context.Context, next prState, version int64) error {
	text, err := json.Marshal(next)
	if err != nil {
		return err
	}
	// The end of the session must not cancel the save. Otherwise the store could hold a change that r.state lacks.
	version, err = r.store.Save(context.WithoutCancel(ctx), text, version)
	if err != nil {
		return err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.state, r.version = next, version
	return nil
}

// out checks one PERSISTENT RESERVE OUT command and applies it to s. p is the parameter list, at least 24 bytes.
func (s *prState) out(n *Nexus, action int, kind byte, p []byte) reserveOutcome {
	id := n.identity()
	key, serviceKey, bits := be64(p), be64(p[8:]), p[20]
	const specI, allPorts, aptpl = 0x08, 0x04, 0x01
	mine := s.find(id)
	if action == prRegister || action == prRegisterIgnore {
		if bits&(specI|allPorts) != 0 { // REPORT CAPABILITIES says that neither is supported
			return prIllegal(invalidList(20))
		}
		if len(p) != 24 {
			return prIllegal(illegal(ascParameterListLength))
		}
		return s.register(id, action == prRegisterIgnore, key, serviceKey, bits&aptpl != 0)
	}
	if mine < 0 || s.Registrations[mine].Key != key {
		return prConflict()
	}
	switch action {
	case prReserve:
		return s.reserve(id, kind)
	case prRelease:
		return s.release(id, kind)
	case prClear:
		others := s.among(func(r registration) bool { return r.nexusID != id })
		s.Registrations, s.Type, s.Holder = nil, 0, nexusID{}
		s.Generation++
		return reserveOutcome{attentions: []unitAttention{{attentionReservationsClear, others}}}
	case prPreempt, prPreemptAbort:
		return s.preempt(id, kind, serviceKey, action == prPreemptAbort)
	}
	return s.move(id, serviceKey, p)
}

// among returns a predicate for the nexuses whose current registration satisfies match.
func (s *prState) among(match func(registration) bool) func(*Nexus) bool {
	set := map[nexusID]bool{}
	for _, r := range s.Registrations {
		if match(r) {
			set[r.nexusID] = true
		}
	}
	return func(n *Nexus) bool { return set[n.identity()] }
}

func (s *prState) register(id nexusID, ignore bool, key, serviceKey uint64, aptpl bool) reserveOutcome {
	mine := s.find(id)
	if !ignore {
		if mine < 0 && key != 0 || mine >= 0 && s.Registrations[mine].Key != key {
			return prConflict()
		}
	}
	s.PowerLoss = aptpl
	switch {
	case mine < 0 && serviceKey == 0:
		return reserveOutcome{same: true}
	case mine < 0:
		if len(s.Registrations) >= maxRegistrations {
			return prIllegal(illegal(ascInsufficientRegs))
		}
		s.Registrations = append(s.Registrations, registration{id, serviceKey})
	case serviceKey == 0:
		var v reserveOutcome
		before := *s
		s.remove(mine)
		if before.Type != 0 && s.Type == 0 && before.Type >= typeWriteExclusiveRegs {
			v.attentions = []unitAttention{{attentionReleased, s.among(func(registration) bool { return true })}}
		}
		s.Generation++
		return v
	default:
		s.Registrations[mine].Key = serviceKey
	}
	s.Generation++
	return reserveOutcome{}
}

func (s *prState) reserve(id nexusID, kind byte) reserveOutcome {
	if s.Type == 0 {
		s.Type, s.Holder = kind, id
		if s.allHold() {
			s.Holder = nexusID{}
		}
		return reserveOutcome{}
	}
	if s.holds(id) && s.Type == kind {
		return reserveOutcome{same: true}
	}
	return prConflict()
}

func (s *prState) release(id nexusID, kind byte) reserveOutcome {
	if !s.holds(id) {
		return reserveOutcome{same: true}
	}
	if s.Type != kind {
		return prIllegal(illegal(ascInvalidRelease))
	}
	s.Type, s.Holder = 0, nexusID{}
	if kind < typeWriteExclusiveRegs {
		return reserveOutcome{}
	}
	return reserveOutcome{attentions: []unitAttention{{attentionReleased,
		s.among(func(r registration) bool { return r.nexusID != id })}}}
}

// preempt removes the registrations with a key, and takes over a reservation that they hold (SPC-4,
// 5.12.11.4).
func (s *prState) preempt(id nexusID, kind byte, key uint64, abort bool) reserveOutcome {
	everyone := key == 0 && s.allHold()
	if key == 0 && !everyone {
		return prIllegal(invalidList(8))
	}
	victim := func(r registration) bool { return r.nexusID != id && (everyone || r.Key == key) }
	victims := s.among(victim)
	found := false
	for _, r := range s.Registrations {
		found = found || everyone || r.Key == key
	}
	if !found {
		return prConflict()
	}
	// takes is true if the preempted key holds the reservation, which then passes to the preempting nexus.
	takes := s.Type != 0 && (everyone || !s.allHold() && s.holderKey() == key)
	oldType := s.Type
	kept := s.Registrations[:0:0]
	for _, r := range s.Registrations {
		if !victim(r) {
			kept = append(kept, r)
		}
	}
	s.Registrations = kept
	if takes {
		s.Type, s.Holder = kind, id
		if s.allHold() {
			s.Holder = nexusID{}
		}
	}
	s.Generation++
	v := reserveOutcome{attentions: []unitAttention{{attentionPreempted, victims}}}
	if takes && oldType != kind && oldType >= typeWriteExclusiveRegs {
		v.attentions = append(v.attentions, unitAttention{attentionReleased,
			s.among(func(r registration) bool { return r.nexusID != id })})
	}
	if abort {
		v.abort = victims
	}
	return v
}

// move implements REGISTER AND MOVE (SPC-4, 6.16.4). It registers another nexus and gives it the
// reservation.
func (s *prState) move(id nexusID, serviceKey uint64, p []byte) reserveOutcome {
	const unreg, aptpl = 0x02, 0x01
	n := be32(p[20:])
	if len(p) < 24 || uint64(n) != uint64(len(p)-24) {
		return prIllegal(illegal(ascParameterListLength))
	}
	to, _, ok := parseTransportID(p[24:])
	if !ok {
		return prIllegal(invalidList(24))
	}
	if serviceKey == 0 {
		return prIllegal(invalidList(8))
	}
	if s.Type == 0 || !s.holds(id) || s.allHold() {
		return prConflict()
	}
	target := nexusID{to, be16(p[18:])}
	if target == id {
		return prIllegal(invalidList(24))
	}
	s.PowerLoss = p[17]&aptpl != 0
	if i := s.find(target); i >= 0 {
		s.Registrations[i].Key = serviceKey
	} else if len(s.Registrations) >= maxRegistrations {
		return prIllegal(illegal(ascInsufficientRegs))
	} else {
		s.Registrations = append(s.Registrations, registration{target, serviceKey})
	}
	s.Holder = target
	if p[17]&unreg != 0 {
		s.remove(s.find(id))
	}
	s.Generation++
	return reserveOutcome{}
}
