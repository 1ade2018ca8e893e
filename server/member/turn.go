package member

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
)

// stopStage says how far a server is on its way to a stop (M7).
type stopStage int32

const (
	stays stopStage = iota
	awaitsTurn
	claimsTurn // it is checking whether it can stop, or stopping
)

// stopCheckTime limits one check. While etcd is away, it would hide that the other servers are stopping, too.
const stopCheckTime = 15 * time.Second

// AwaitTurn returns nil when this server may stop: because the cluster can do without it, or because all servers stop.
// If ctx ends first, it returns why it may not.
func (m *Member) AwaitTurn(ctx context.Context) (why error) {
	for m.Ports() != nil {
		m.stopping.Store(int32(claimsTurn))
		err := m.checkTurn(ctx)
		if err == nil {
			break
		}
		if why == nil || ctx.Err() == nil && why.Error() != err.Error() {
			why = err
			m.log.Warn("this server goes on until it can stop safely; a second signal ends it at once", "err", why)
		}
		m.stopping.Store(int32(awaitsTurn))
		select { // the pause varies, or two servers might give way to each other for ever
		case <-time.After(tickEvery/2 + time.Duration(daemon.RandomNumber()%uint64(tickEvery))):
		case <-ctx.Done():
			m.stopping.Store(int32(claimsTurn))
			return why
		}
	}
	return nil
}

func (m *Member) checkTurn(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, stopCheckTime)
	defer cancel()
	all := m.greetAfterClaim(ctx)
	if !slices.ContainsFunc(all, func(s serverView) bool {
		return s.heard.Stopping == stays && (s.heard.up || !s.heard.lost())
	}) {
		return nil
	}
	var self serverView
	var without []block.NodeID
	for i, s := range all {
		switch {
		case s.ID == m.Self().ID:
			self = s
		case s.heard.up && s.heard.Stopping == claimsTurn:
			return block.Errorf(block.Busy, "%s is about to stop", s)
		case s.heard.up && s.heard.Serving:
			continue
		default: // a silent server may have the turn, and a starting one stops without it
			all[i].heard.up = false
		}
		without = append(without, s.NodeIDs()...)
	}
	if len(all) >= fullVoters { // with fewer, no waiting gives etcd another voter
		if err := cmp.Or(m.checkMajorityWithout(ctx, all, self), checkRoomWithout(all, self)); err != nil {
			return err
		}
	}
	return m.cfg.Host.CanRestart(ctx, without)
}

// greetAfterClaim is like greetAll, but no older hello can replace an answer. So of two servers that claim the turn, at
// least one sees the other's claim.
func (m *Member) greetAfterClaim(ctx context.Context) []serverView {
	ctx, cancel := context.WithTimeout(ctx, helloTime)
	defer cancel()
	all, mine := m.servers(), m.hello()
	var calls sync.WaitGroup
	for i := range all {
		if s := &all[i]; s.ID != mine.ID {
			calls.Go(func() {
				var theirs hello
				err := m.Ports().caller.Call(ctx, s.Addr, pathHello, m.addressed(mine, s.ID), &theirs)
				if s.heard.up = err == nil && theirs.ID == s.ID; s.heard.up {
					s.heard.hello = theirs
				}
			})
		}
	}
	calls.Wait()
	return all
}
