package iscsi

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"firn.io/firn/internal/block"
	"firn.io/firn/iscsi/scsi"
)

// reviewsAtOnce limits the sessions that are reviewed concurrently. Each may have to attach new
// units.
const reviewsAtOnce = 16

// reach returns the session's current LUNs. The slice is never modified.
func (n *session) reach() []LUN { return *n.units.Load() }

// end closes the given LUNs and then the target.
func (t *Target) end(luns []LUN) {
	for _, l := range luns {
		l.end()
	}
	t.Close()
}

func (l *LUN) end() {
	if l.Close != nil {
		l.Close()
	}
}

// Review rechecks which LUNs each session may use. Call it after a change of access rules or
// LUNs. Initiators are told of added or removed LUNs (REPORTED LUNS DATA HAS CHANGED). Tasks on removed
// LUNs are aborted. Sessions that may no longer use their target are ended: Review waits until none of
// their tasks can touch storage, or until ctx ends.
//
// A login in progress is reviewed as soon as its session exists, so no session keeps access under old rules.
func (s *Server) Review(ctx context.Context) error {
	s.mu.Lock()
	s.reviews++
	var all []*session
	for n := range s.sessions {
		if !n.discovery && n.target.Review != nil {
			all = append(all, n)
		}
	}
	s.mu.Unlock()
	var wait sync.WaitGroup
	room := make(chan struct{}, reviewsAtOnce)
	for _, n := range all {
		room <- struct{}{}
		wait.Go(func() {
			n.review(ctx)
			<-room
		})
	}
	wait.Wait()
	for _, n := range all {
		if n.leaving.Err() == nil {
			continue
		}
		select {
		case <-n.ended:
		case <-ctx.Done():
			return fmt.Errorf("a session still has tasks in flight: %w", ctx.Err())
		}
	}
	return nil
}

// review updates the session's LUNs, or begins to end the session.
func (n *session) review(ctx context.Context) {
	n.change.Lock()
	defer n.change.Unlock()
	if n.left || n.leaving.Err() != nil || n.target == nil || n.target.Review == nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, n.s.opt.OpenTimeout)
	defer cancel()
	defer context.AfterFunc(n.leaving, cancel)()
	next, err := n.target.Review(ctx, n.reach())
	switch {
	case err == nil:
		n.replace(next)
	case n.leaving.Err() != nil:
	case block.KindOf(err) == block.Denied || block.KindOf(err) == block.NotFound:
		n.s.mu.Lock()
		n.s.stats.Withdrawn++
		n.s.mu.Unlock()
		n.log.Warn("the initiator may no longer use the target; ending its session", "session", n.tsih, "err", err)
		n.depart()
		n.c.nc.Close()
	default:
		n.log.Warn("cannot tell which LUNs an iSCSI session may use; leaving it as it is",
			"session", n.tsih, "err", err)
	}
}

// replace changes the session's LUNs to the list next. n.change must be locked.
func (n *session) replace(next []LUN) {
	now := n.reach()
	went, came := missing(now, next), missing(next, now)
	if len(went) == 0 && len(came) == 0 {
		return
	}
	for _, l := range came {
		if !reaches(now, l.Unit) {
			l.Unit.Attach(n.nexus, scsi.AttentionPowerOn)
		}
	}
	n.mu.Lock()
	n.units.Store(&next)
	n.mu.Unlock()
	for _, l := range went {
		if !reaches(next, l.Unit) {
			n.abandon(l.Unit)
		}
		l.end()
	}
	for _, l := range next {
		if reaches(now, l.Unit) {
			l.Unit.Notify(n.nexus, scsi.AttentionLUNs)
		}
	}
	n.log.Info("the LUNs of an iSCSI session have changed", "session", n.tsih, "luns", n.luns())
}

// abandon aborts the session's tasks on a unit that is no longer one of its LUNs, and detaches from that unit.
func (n *session) abandon(u *scsi.Unit) {
	defer n.abortTimer()()
	over := make(chan struct{})
	n.abort(func(t *task) bool { return t.unit == u }, true, func() { close(over) })
	<-over
	u.Detach(n.nexus)
}

// missing returns the LUNs that are in list but not in other. LUNs are compared by number and unit.
func missing(list, other []LUN) (out []LUN) {
	for _, l := range list {
		if !slices.ContainsFunc(other, func(o LUN) bool { return o.Number == l.Number && o.Unit == l.Unit }) {
			out = append(out, l)
		}
	}
	return out
}

func reaches(list []LUN, u *scsi.Unit) bool {
	return slices.ContainsFunc(list, func(l LUN) bool { return l.Unit == u })
}

// inventoryNotified clears the unit attention about changed LUNs, because REPORT LUNS has just returned
// the current list (SPC-4, 6.33).
func (n *session) inventoryNotified() {
	for _, l := range n.reach() {
		l.Unit.TakeBack(n.nexus, scsi.AttentionLUNs)
	}
}
