package cold

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// storeClaims finds out whether a copy of this cluster uses the same object store, such as one that was
// started from a backup of the data folder. Each of the two clusters would delete objects that the
// other needs. So objects are deleted only while this node can tell that there is no copy (T9).
type storeClaims struct {
	tier   *Tier
	busy   bool
	readAt clock.Instant
	user   storeUser
	known  meta.StoreMeta
	err    error         // of the last check
	seen   clock.Instant // start of the last check, or 0 if it failed or found a copy
	alone  clock.Instant // start of the current run of checks that have found no copy
	renew  bool          // the next check writes a new claim
}

// claimChecks is the minimum number of checks of the claim per Config.Grace. A running copy of the
// cluster checks just as often, and responds by writing its own claim.
const claimChecks = 4

// claimTimeout bounds one check. It must be far below Config.Grace, because deletions may continue for
// claimTimeout after the last check that found no copy.
const claimTimeout = 20 * time.Second

func newClaims(t *Tier) storeClaims {
	return storeClaims{tier: t, user: storeUser{store: t.cfg.Store, meta: t.cfg.Meta, node: t.cfg.ID,
		newID: func() string { return block.FormatUUID(t.cfg.NewID()) }}}
}

// sharedPause is the pause between two checks while a copy may be using the store, so that operators
// see changes promptly.
const sharedPause = 10 * time.Second

func (c *storeClaims) pause() time.Duration {
	pause := min(identifyAgain, c.tier.cfg.Grace/claimChecks)
	if c.known.Shared() {
		pause = min(pause, sharedPause)
	}
	return pause
}

// sole reports whether objects may be deleted: all checks during at least the last Config.Grace have
// succeeded without finding a copy, and the last check is recent.
func (c *storeClaims) sole(now clock.Instant) bool {
	return c.seen != 0 && !c.renew &&
		now.Sub(c.seen) < claimTimeout+2*c.pause() && now.Sub(c.alone) >= c.tier.cfg.Grace
}

// shared returns the reason to suspect that a copy is using the store, or "".
func (c *storeClaims) shared() string {
	if c.err != nil && block.KindOf(c.err) == block.Corrupt {
		return c.err.Error()
	}
	if o := c.known.Other; o != nil {
		return fmt.Sprintf("a copy of this cluster has used the same object store: node %d at %s", o.Node, o.Location)
	}
	if c.known.Rescued {
		return "the machines that `firn rescue` has given up hold a copy of this cluster"
	}
	for _, id := range slices.Sorted(maps.Keys(c.known.Moves)) {
		if m := c.known.Moves[id]; m.From != "" {
			return fmt.Sprintf("the data of node %d was moved or copied from %s to %s: the original may be using the same object store",
				id, m.From, m.To)
		}
	}
	return ""
}

// Rescued stops deletions and claims the store anew. The other side of a rescue does not know that claim, and so
// stops deleting too.
func (t *Tier) Rescued() { t.claims.renew = true }

func (c *storeClaims) maintain(now clock.Instant) {
	t := c.tier
	if c.busy || now < c.readAt && !c.renew || t.cfg.Store == nil || t.offloader.obstacle() != nil {
		return
	}
	c.busy = true
	if c.renew {
		c.renew, c.user.entered, c.seen = false, false, 0
	}
	var m meta.StoreMeta
	var err error
	t.loop.Do(loop.Cold, func() {
		ctx, cancel := context.WithTimeout(t.ctx, claimTimeout)
		defer cancel()
		if c.user.home.Marks == nil && t.cfg.Home != nil {
			c.user.home.Marks, c.user.home.Location = t.cfg.Home()
		}
		m, err = c.user.checkClaim(ctx)
	}, func() {
		c.busy, c.err = false, err
		defer func() { c.readAt = t.loop.Now().Add(c.pause()) }()
		if err != nil { // the cooler reports problems with the store
			c.seen = 0
			return
		}
		news := m.Shared() && !c.known.Shared()
		switch c.known = m; {
		case m.Shared():
			c.seen = 0
		case c.seen == 0:
			c.seen, c.alone = now, now
		default:
			c.seen = now
		}
		if news {
			t.cfg.Log.Warn("nothing is deleted from the object store, since a copy of this cluster may need it",
				"err", c.shared())
		}
	})
}

// storeUser is a process that uses an object store.
type storeUser struct {
	store   Store
	meta    meta.Store
	node    block.NodeID
	home    meta.StoreHome
	newID   func() string
	entered bool // this process has written its claim to the store
}

// checkClaim compares the last claim in the store with the claims that this cluster knows. If a copy wrote that
// claim, look replaces it with a new one, so that the copy detects this cluster in the same way. It blocks.
func (u *storeUser) checkClaim(ctx context.Context) (m meta.StoreMeta, err error) {
	for second := false; ; second = true {
		var last *block.StoreClaim
		there, err := u.store.Claimed(ctx)
		if err == nil {
			last = &there
		} else if block.KindOf(err) != block.NotFound {
			return m, err
		}
		if last == nil && !second {
			continue // read again: a store may briefly report an object as missing
		}
		id := u.newID()
		strange, claims := false, false
		m, err = meta.ChangeStore(ctx, u.meta, func(m *meta.StoreMeta) {
			strange = last != nil && !slices.Contains(m.Claims, last.ID)
			if strange && !second {
				return // read again: the claim that was read may be out of date
			}
			if strange {
				m.Other = last
			}
			if claims = strange || last == nil || !u.entered; claims {
				m.Enter(id, u.node, u.home, last == nil)
			}
			m.Stay(u.node)
		})
		switch {
		case err != nil:
			return m, err
		case strange && !second:
			continue
		case claims:
			err = u.store.Claim(ctx, block.StoreClaim{ID: id, Node: u.node, Location: u.home.Location})
			u.entered = err == nil
		}
		return m, err
	}
}
