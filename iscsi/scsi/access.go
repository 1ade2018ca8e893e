package scsi

import (
	"context"

	"firn.io/firn/internal/block"
)

// AccessState is the asymmetric access state of a target port group (SPC-4, 5.15.2.4).
type AccessState byte

// The states that are used.
const (
	AccessOptimized  AccessState = 0x0
	AccessStandby    AccessState = 0x2
	AccessTransition AccessState = 0xf
)

// PortGroup is a target port group. It has one port. Tag is the identifier of the group, the
// relative identifier of the port, and the target portal group tag.
type PortGroup struct {
	Tag   uint16
	State AccessState
}

// Paths describes a unit's target ports across several gateways. All methods may be called concurrently.
type Paths interface {
	// State returns the state of the group whose port this unit serves. It must not block.
	State() AccessState
	// Groups returns all groups, including this one, sorted by tag. It must not block.
	Groups() []PortGroup
	// Enter is called before a command touches the medium. If an implicit transition to active/optimized is about
	// to happen, Enter waits for it. The command must call the returned function, leave, when it has ended.
	// Between Enter and leave, the unit may stop being active on this gateway (Unit.Lost), but cannot become
	// active again. The error is Fenced if the group is standby, and Unavailable or Busy if the condition may be
	// temporary.
	Enter(ctx context.Context) (leave func(), err error)
	// Activate makes this group active/optimized. The argument by is the nexus that sent SET TARGET PORT GROUPS.
	Activate(ctx context.Context, by *Nexus) error
	// ReservationsChanged is called when a command has changed the persistent reservations. It returns
	// once the active group enforces the new reservations.
	ReservationsChanged(ctx context.Context) error
}

// active reports whether this gateway's port is the active path to the unit.
func (u *Unit) active() bool { return u.paths == nil || u.paths.State() == AccessOptimized }

// inStandby reports whether the command also runs through a standby port. These are the commands
// that SPC-4, 5.15.2.4.5 requires, and some optional ones that change nothing: READ CAPACITY,
// because initiators compare sizes before they treat two paths as one unit, and the reports about
// supported commands.
func (c *commandSpec) inStandby() bool {
	switch c.opcode {
	case opInquiry, opReportLUNs, opRequestSense, opReadCapacity10, opModeSense6, opModeSense10, opModeSelect6,
		opModeSelect10, opSendDiagnostic, opPersistentIn, opPersistentOut, opMaintenanceIn, opMaintenanceOut:
		return true
	case opServiceIn16:
		return c.action == actReadCapacity16
	}
	return false
}

// admit reports whether the port's access state lets the command run. If not, it ends the command.
// The command calls leave when it has ended.
//
// If a nexus existed when Unit.Lost was called, its session is about to end, so its commands fail as on a
// standby port. admit checks that again after Enter, because the unit may have become standby and then active
// again while the command waited.
func (k *commandCall) admit(c *commandSpec) (leave func(), ok bool) {
	paths := k.u.paths
	if paths == nil || c.inStandby() {
		return func() {}, true
	}
	standby := func() (func(), bool) {
		k.fail(notReady(ascStandby))
		return nil, false
	}
	if k.u.isStale(k.n) {
		return standby()
	}
	// TEST UNIT READY is sent often and touches no data, so do not wait.
	if state := paths.State(); c.opcode == opTestUnitReady &&
		state != AccessOptimized {
		if state != AccessTransition {
			return standby()
		}
		k.fail(notReady(ascTransition))
		return nil, false
	}
	leave, err := paths.Enter(k.ctx)
	if err != nil {
		k.failed(err, 0, false)
		return nil, false
	}
	if k.u.isStale(k.n) {
		leave()
		return standby()
	}
	return leave, true
}

// Lost tells all nexuses that the unit is no longer active here. Commands that they sent earlier may
// still arrive after any delay, so from now on none of their commands may touch the medium (rule F7; see
// Gained). A reservation by RESERVE is dropped, because the unit's new owner does not know about it.
func (u *Unit) Lost() {
	u.res.reset()
	u.mu.Lock()
	for n := range u.nexus {
		u.stale[n] = true
	}
	u.mu.Unlock()
	u.Attention(nil, attentionAccessState)
}

// Gained tells the nexuses that the unit is now active on this gateway. It returns the nexuses that existed when
// Lost was called. The transport must end their sessions, because it cannot tell their old commands from new ones.
// The parameter by is the nexus that requested the change, or nil. That nexus is neither told nor returned: all
// commands that it sent before its request have been answered.
func (u *Unit) Gained(by *Nexus) (stale []*Nexus) {
	u.mu.Lock()
	delete(u.stale, by)
	for n := range u.stale {
		stale = append(stale, n)
	}
	u.mu.Unlock()
	u.Attention(by, attentionAccessState)
	return stale
}

// AccessChanged tells all nexuses that the state of a group has changed.
func (u *Unit) AccessChanged() { u.Attention(nil, attentionAccessState) }

func (u *Unit) isStale(n *Nexus) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.stale[n]
}

// groups returns the groups through which the unit can be reached.
func (k *commandCall) groups() []PortGroup {
	switch {
	case k.u.paths != nil:
		return k.u.paths.Groups()
	case k.n != nil:
		return []PortGroup{{Tag: k.n.Group, State: AccessOptimized}}
	}
	return nil
}

// The states that a group supports, for REPORT TARGET PORT GROUPS.
const supportedStates = 0x80 /* transitioning */ | 0x04 /* standby */ | 0x01 /* active/optimized */

// transitionTime is the longest that a change of state takes, in seconds: the time for a dead owner's
// lease to expire, plus an attach.
const transitionTime = 30

// reportGroups implements REPORT TARGET PORT GROUPS (SPC-4, 6.37).
func (k *commandCall) reportGroups() {
	extended := k.cdb[1]>>5 == 1
	var body []byte
	for _, g := range k.groups() {
		body = append(body, byte(g.State), supportedStates)
		body = appendBE16(body, g.Tag)
		body = append(body, 0, 0 /* status: none is told */, 0, 1 /* ports */, 0, 0)
		body = appendBE16(body, g.Tag)
	}
	out := make([]byte, 4, 8+len(body))
	if extended {
		out = append(out, 0x10, transitionTime, 0, 0)
	}
	out = append(out, body...)
	putBE32(out, uint32(len(out)-4))
	k.respond(out, uint64(be32(k.cdb[6:])))
}

// groupList returns the length of the parameter list of SET TARGET PORT GROUPS.
func groupList(cdb []byte) uint64 { return uint64(be32(cdb[6:])) }

// setGroups implements SET TARGET PORT GROUPS (SPC-4, 6.45). The only change that an initiator can request is
// to make the group of the port that it uses active/optimized. The other groups then become standby, and the
// parameter list may also name them with that state.
func (k *commandCall) setGroups() {
	n := groupList(k.cdb)
	p := k.list(n)
	if n == 0 {
		return
	}
	if n > maxParameterBytes || uint64(len(p)) < n || n < 8 || n%4 != 0 {
		k.fail(illegal(ascParameterListLength))
		return
	}
	now := map[uint16]AccessState{}
	for _, g := range k.groups() {
		now[g.Tag] = g.State
	}
	activate, others := false, 0
	for at := 4; at+4 <= len(p); at += 4 {
		wanted, tag := AccessState(p[at]&0x0f), be16(p[at+2:])
		state, known := now[tag]
		switch {
		case !known:
			k.fail(invalidList(at + 2))
			return
		case tag == k.n.Group && wanted == AccessOptimized:
			activate = true
		case wanted == state:
		case tag != k.n.Group && wanted == AccessStandby:
			others = at
		default:
			k.fail(invalidList(at))
			return
		}
	}
	if others != 0 && !activate { // no group would be active
		k.fail(invalidList(others))
		return
	}
	if !activate || k.u.paths == nil {
		return
	}
	if err := k.u.paths.Activate(k.ctx, k.n); err != nil {
		if block.KindOf(err) == block.Canceled {
			k.failed(err, 0, true)
			return
		}
		k.fail(senseData{key: keyHardware, code: ascSetPortGroupsFailed, field: -1})
	}
}
