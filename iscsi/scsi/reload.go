package scsi

import (
	"context"
	"slices"
)

// ReloadReservations rereads the persistent reservations, because another gateway may have changed them. Nexuses
// that have lost a registration or reservation get a unit attention, and their tasks are aborted. The parameter by
// is the nexus whose command triggered the reload, or nil. That nexus's tasks are not aborted, because the
// triggering command is one of them and would wait for itself.
func (u *Unit) ReloadReservations(ctx context.Context, by *Nexus) error {
	r := u.res
	release, err := r.acquire(ctx)
	if err != nil {
		return err
	}
	defer release()
	_, err = u.reload(ctx, by)
	return err
}

// reload does the work of ReloadReservations. The caller must hold the lock reservations.change. lost is true if
// the triggering nexus (by) has itself lost a registration or reservation.
func (u *Unit) reload(ctx context.Context, by *Nexus) (lost bool, err error) {
	r := u.res
	before := r.snapshot()
	if err := r.load(ctx); err != nil {
		return false, err
	}
	after := r.snapshot()
	if after.Generation != before.Generation || after.Type != before.Type || after.Holder != before.Holder {
		lost = u.obey(before, after, by)
	}
	return lost, u.fenced(ctx)
}

// obey informs nexuses of another gateway's changes, and aborts the tasks of those that have lost a
// registration or reservation.
func (u *Unit) obey(before, after prState, by *Nexus) (lost bool) {
	u.tidyNow()
	// An initiator removes its own registration through its own port, which is on this gateway. So if a
	// local nexus's registration has disappeared, another initiator must have removed it.
	gone := func(g registration) bool { return after.find(g.nexusID) < 0 }
	losers := before.among(gone)
	u.res.fencing = u.res.fencing || slices.ContainsFunc(before.Registrations, gone)
	code := attentionPreempted
	if len(after.Registrations) == 0 {
		code = attentionReservationsClear
	}
	u.attentionFor(code, losers)
	if before.Type >= typeWriteExclusiveRegs && after.Type != before.Type {
		u.attentionFor(attentionReleased, after.among(func(registration) bool { return true }))
	}
	if u.Abort != nil {
		u.Abort(by, losers)
	}
	return by != nil && losers(by)
}

// current brings a standby port's view of the reservations up to date. The active gateway may have changed them,
// or may not yet have read a change that was made here. So a standby port reloads them, and then waits until the
// active gateway enforces them (Unit.agree). If either step fails, the command ends and the result is false.
func (k *commandCall) current() bool {
	if k.u.active() {
		return true
	}
	err := k.u.ReloadReservations(k.ctx, k.n)
	if err == nil {
		err = k.u.agree(k.ctx)
	}
	if err != nil {
		k.failed(err, 0, false)
		return false
	}
	return true
}

// barred ends the command and returns true if the command conflicts with a reservation. A standby gateway is not
// notified of changes, so it reloads the reservations and checks again before it reports a conflict.
func (k *commandCall) barred(c *commandSpec) bool {
	conflict := k.u.res.conflict(k.n, c, k.cdb)
	if conflict && !k.u.active() {
		if err := k.u.ReloadReservations(k.ctx, k.n); err != nil {
			k.failed(err, 0, false)
			return true
		}
		conflict = k.u.res.conflict(k.n, c, k.cdb)
	}
	if conflict {
		k.r.Status = ReservationConflict
	}
	return conflict
}

// agree waits until the active port group enforces the reservations as this gateway knows them. Until then, no
// initiator may see them, because it could conclude too early that another host is fenced. An initiator draws that
// conclusion as soon as it finds the other host's key gone, or gets a conflict when it retries a partly failed
// command.
func (u *Unit) agree(ctx context.Context) error {
	r := u.res
	r.mu.Lock()
	version, obeyed := r.version, r.obeyed
	r.mu.Unlock()
	if u.paths == nil || version == obeyed {
		return nil
	}
	if err := u.paths.ReservationsChanged(ctx); err != nil {
		return err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.obeyed = version
	return nil
}
