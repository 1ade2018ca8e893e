package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// ownerTimeout is how long an attach waits for another owner's key to vanish. The key of a dead
// owner vanishes with its lease.
const ownerTimeout = meta.OwnerTTL + time.Second

// fenceTimeout is how long an attach waits for groups to commit its Fence: longer than an election
// takes, and less than a client waits for a reply.
const fenceTimeout = 8 * time.Second

// errSilent is the cause with which an attach cancels its Fences after fenceTimeout.
var errSilent = errors.New("the Fence was not committed in time")

// StartAttach attaches a volume (F1). It calls done on the loop when all groups have the Fence and
// the volume may be exported, or when the attach has failed. Kinds: NotFound, Busy (the text names
// the gateway that has the volume), Unavailable (the text names the groups without a majority),
// Canceled.
func (c *Client) StartAttach(ctx context.Context, id block.VolumeID, done func(*Attachment, error)) {
	c.attach(&attachOp{client: c, ctx: ctx, id: id, done: done, began: c.loop.Now()})
}

// StartFence gives the groups of a standby or of a half-reverted volume a new epoch, and changes nothing else. It
// fails like StartAttach.
func (c *Client) StartFence(ctx context.Context, v meta.VolumeMeta, done func(error)) {
	c.attach(&attachOp{client: c, ctx: ctx, id: v.ID, began: c.loop.Now(), reverts: v.Revert != nil,
		follows: v.IsStandby(), done: func(a *Attachment, err error) {
			if err != nil {
				done(err)
				return
			}
			a.Close(done)
		}})
}

func (c *Client) attach(t *attachOp) {
	id, done := t.id, t.done
	if c.session == nil {
		err := block.Errorf(block.Unsupported, "this process is no gateway")
		c.loop.Post(func() { done(nil, err) })
		return
	}
	if !c.spread.has(c, id) { // two clients would take the volume from each other
		err := block.Errorf(block.Internal, "volume %s belongs to another client of this gateway", id)
		c.loop.Post(func() { done(nil, err) })
		return
	}
	c.loop.Post(t.acquire)
}

// attachOp turns a volume's id into an Attachment:
//
//	acquire the owner key -> fence every group -> update etcd if a group is ahead -> wait -> export
//
// If a Fence is refused, or if a group has newer settings than the catalog, attaching updates the
// catalog and fences every group again.
type attachOp struct {
	client *Client
	ctx    context.Context
	id     block.VolumeID
	done   func(*Attachment, error)
	began  clock.Instant
	// reverts is set if the attachment is for a revert. Only a revert may attach a half-reverted volume.
	reverts bool
	// follows is the same for a standby and its follower.
	follows bool

	nonce    block.Nonce
	lease    meta.LeaseID
	got      meta.Acquired
	fencedAt clock.Instant // when the last Fences were sent
	fenced   clock.Instant // when the last of them was answered
	tokens   map[block.GroupID]block.Version
	// replaced identifies the attachment that the groups had before the latest round of Fences. If an earlier round was
	// refused, this may be an epoch that this same attach has tried. Nothing was read under such an epoch.
	replaced epochHolder
	waited   bool
	// ancestors lists the volume's ancestors, if it is a clone.
	ancestors []meta.VolumeMeta
	// robbed is set if the owner key was removed, or taken by another gateway, since it was last
	// acquired.
	robbed bool
	// limits are set if the mirror of the catalog has reported the volume since the attach began.
	limits *block.Limits
}

// acquire takes the owner key. It retries while another gateway has the key, or while this gateway has no
// lease.
func (t *attachOp) acquire() {
	c := t.client
	if t.givenUp("attach") {
		return
	}
	// This process must not replace its own owner key.
	if other := c.attaching[t.id]; c.attachments[t.id] != nil || other != nil && other != t {
		if c.loop.Now().Sub(t.began) > ownerTimeout {
			t.end(nil, block.Errorf(block.Busy, "volume %s is attached here already", t.id))
			return
		}
		c.loop.After(tickEvery, t.acquire)
		return
	}
	c.attaching[t.id] = t
	lease := c.leased()
	if lease == 0 {
		if c.loop.Now().Sub(t.began) > ownerTimeout {
			err := block.Errorf(block.Unavailable, "this gateway has no lease: the metadata store does not answer")
			if c.CutOff() {
				err = ErrCutOff
			}
			t.end(nil, err)
			return
		}
		c.loop.After(tickEvery, t.acquire)
		return
	}
	if t.nonce == 0 || t.lease != lease {
		t.nonce, t.lease = c.drawNonce(), lease
	}
	g := c.cfg.Gateway
	o := meta.OwnerMeta{Gateway: g.ID, Nonce: t.nonce, Addr: c.cfg.OwnerAddr, Boot: g.Boot, Dir: g.Dir,
		Reverts: t.reverts, Follows: t.follows}
	t.robbed = false
	var got meta.Acquired
	var err error
	c.loop.Do(loop.Meta, func() {
		got, err = meta.AcquireOwner(t.ctx, c.cfg.Store, t.id, o, lease)
		err = notTheLease(t.ctx, c.cfg.Store, t.id, err)
	}, func() {
		switch {
		case err == nil:
			t.got = got
			t.fence()
		case errors.Is(err, meta.ErrReverting): // waiting would hold up the revert's next attachment
			t.end(nil, err)
		case block.KindOf(err) == block.Busy && c.loop.Now().Sub(t.began) < ownerTimeout,
			block.KindOf(err) == block.Unavailable && t.ctx.Err() == nil && c.loop.Now().Sub(t.began) < ownerTimeout:
			c.loop.After(metaRetry, t.acquire)
		default:
			t.end(nil, err)
		}
	})
}

// notTheLease converts an error of kind NotFound to kind Unavailable if its cause is an expired lease, since a
// retry under the next lease will work. If the volume itself is gone, the error stays NotFound.
func notTheLease(ctx context.Context, s meta.Store, id block.VolumeID, err error) error {
	if err == nil || block.KindOf(err) != block.NotFound {
		return err
	}
	if v, e := meta.GetVolume(ctx, s, id); e == nil && v.State != meta.Deleting ||
		e != nil && block.KindOf(e) != block.NotFound {
		return block.Wrap(block.Unavailable, err, "the gateway's lease has ended")
	}
	return err
}

func (c *Client) drawNonce() block.Nonce {
	for {
		if n := block.Nonce(c.loop.Rand().Uint64()); n != 0 {
			return n
		}
	}
}

// fence installs the epoch in every group.
func (t *attachOp) fence() {
	ctx, giveUp := context.WithCancelCause(t.ctx)
	t.fencedAt = t.client.loop.Now()
	patience := t.client.loop.After(fenceTimeout, func() { giveUp(errSilent) })
	t.client.fenceAll(ctx, t.got.Volume, t.got.Owner, func(f fenceResult) {
		patience.Stop()
		giveUp(nil)
		t.fenced, t.tokens, t.replaced = t.client.loop.Now(), f.tokens, f.replaced
		switch {
		case len(f.silent) > 0:
			t.end(nil, noMajority(t.got.Volume, f))
		case f.err != nil:
			t.end(nil, f.err)
		case f.refused:
			t.raise(f.seen)
		case f.newest.Settings > t.got.Volume.Settings:
			t.adopt(f.newest)
		case f.generation > t.got.Volume.Generation:
			t.raiseGeneration(f.generation)
		case t.got.Volume.Revert != nil && !t.reverts: // only the groups knew of the unfinished revert
			t.end(nil, t.got.Volume.CheckNotReverting())
		case t.got.Volume.Parent != nil:
			t.findAncestors()
		default:
			t.wait()
		}
	})
}

// noMajority returns the error for the groups that did not commit the Fence in time.
func noMajority(v meta.VolumeMeta, f fenceResult) error {
	slices.Sort(f.silent)
	names := ""
	for i, g := range f.silent {
		if i == maxNamedGroups {
			names += fmt.Sprintf(" and %d more", len(f.silent)-i)
			break
		}
		names += fmt.Sprintf(" %d", g)
	}
	return block.Errorf(block.Unavailable,
		"volume %q: %d of its %d groups have no majority, or their leaders cannot be reached (%s): bring back the nodes that are down; `firn health` says which",
		v.Name, len(f.silent), len(v.Groups()), names[1:])
}

// maxNamedGroups is how many groups an error names at most.
const maxNamedGroups = 8

// raise obtains an epoch higher than any that the groups have seen, and then fences again. This is needed when
// the epoch in the metadata store is behind that of a group.
func (t *attachOp) raise(seen block.Epoch) {
	if t.givenUp("attach") {
		return
	}
	t.meta("raise the epoch", func() (err error) {
		t.got, err = meta.RaiseEpoch(t.ctx, t.client.cfg.Store, t.id, t.nonce, max(seen, t.got.Owner.Epoch))
		return err
	}, t.fence)
}

// adopt copies newer settings from a group to the metadata store and the other groups (S8). This is
// needed when the previous owner died in the middle of changing them.
func (t *attachOp) adopt(newest wire.VolumeRecord) {
	t.meta("adopt newer settings", func() error {
		v, err := adoptSettings(t.ctx, t.client.cfg.Store, t.id, t.nonce, newest)
		if err == nil {
			t.got.Volume = v
		}
		return err
	}, t.fence)
}

// raiseGeneration copies a newer generation from a group to the catalog. This is needed when etcd was restored from
// a backup older than the last snapshot. The groups refuse older generations.
func (t *attachOp) raiseGeneration(newest block.Generation) {
	t.meta("adopt a newer generation", func() error {
		v, err := meta.RaiseGeneration(t.ctx, t.client.cfg.Store, t.id, t.nonce, newest)
		if err == nil {
			t.got.Volume = v
		}
		return err
	}, t.fence)
}

// findAncestors looks up the volumes that a clone reads from, so that reads do not need the metadata store
// later.
func (t *attachOp) findAncestors() {
	t.meta("find the parent", func() (err error) {
		t.ancestors, err = meta.Ancestors(t.ctx, t.client.cfg.Store, t.got.Volume)
		return err
	}, t.wait)
}

func adoptSettings(ctx context.Context, s meta.Store, id block.VolumeID, nonce block.Nonce,
	rec wire.VolumeRecord) (meta.VolumeMeta, error) {
	return meta.AdoptSettings(ctx, s, id, nonce,
		meta.VolumeRecord{SizeBytes: rec.Size, ReadOnly: rec.ReadOnly, Settings: rec.Settings, Value: rec.VolumeValue})
}

// wait waits until the lease of an owner that was removed by force has run out (F3).
func (t *attachOp) wait() {
	if err := t.got.Volume.CheckNotStandby(); err != nil && !t.follows { // only the groups knew that
		t.end(nil, err)
		return
	}
	c := t.client
	switch rest := t.fenced.Add(meta.OwnerTTL).Sub(c.loop.Now()); {
	case !t.got.Wait || t.waited:
		t.export()
	case rest > 0:
		c.loop.After(rest, t.wait)
	default:
		t.waited = true
		t.meta("note the export", func() error { return meta.MarkExported(t.ctx, c.cfg.Store, t.id, t.nonce) }, t.wait)
	}
}

func (t *attachOp) export() {
	c := t.client
	if t.givenUp("attach") {
		return
	}
	if c.leased() != t.lease {
		// The owner key may have expired with its lease: start again.
		t.waited = false
		t.acquire()
		return
	}
	a := newAttachment(c, t.got.Volume, t.ancestors, t.got.Owner, t.lease)
	a.proved = t.fencedAt
	if t.limits != nil {
		a.limits = *t.limits
	}
	for _, s := range a.streams {
		s.raise(t.tokens[s.group.id])
	}
	if t.replaced.epoch.Era() != a.owner.Epoch.Era() { // a rescue may have changed the parent of a clone (K3)
		t.replaced = epochHolder{}
	}
	a.replaced = a.attachEpoch(t.replaced)
	c.attachments[t.id] = a
	c.attached = append(c.attached, a)
	if t.robbed {
		a.checkOwner()
	}
	t.end(a, nil)
}

// meta runs a call to the metadata store, retries it as long as it fails with kind Unavailable, and calls next
// when it succeeds. Any other error ends the attach.
func (t *attachOp) meta(what string, call func() error, next func()) {
	c := t.client
	var err error
	c.loop.Do(loop.Meta, func() { err = call() }, func() {
		switch {
		case err == nil:
			next()
		case block.KindOf(err) == block.Unavailable && t.ctx.Err() == nil:
			c.loop.After(metaRetry, func() { t.meta(what, call, next) })
		default:
			t.end(nil, err)
		}
	})
}

func (t *attachOp) givenUp(what string) bool {
	if err := t.ctx.Err(); err != nil {
		t.end(nil, block.Wrap(block.Canceled, context.Cause(t.ctx), "%s volume %s", what, t.id))
		return true
	}
	if t.client.ctx.Err() != nil {
		t.end(nil, block.Errorf(block.Canceled, "%s volume %s: this gateway is stopping", what, t.id))
		return true
	}
	return false
}

func (t *attachOp) end(a *Attachment, err error) {
	if t.client.attaching[t.id] == t {
		delete(t.client.attaching, t.id)
	}
	if err != nil && t.nonce != 0 {
		t.client.releaseOwner(t.id, t.nonce, 0, t.client.releaseLater)
	}
	if err != nil && !t.client.leads {
		// The metadata store may still list the volume for an earlier process of this gateway. This attempt has
		// assigned the volume to this client (see Spread), so no other client will release it.
		t.client.loop.After(metaRetry, t.client.releaseStale)
	}
	t.done(a, err)
}

// fenceResult is the outcome of the Fences of one epoch.
type fenceResult struct {
	tokens   map[block.GroupID]block.Version
	replaced epochHolder       // the previous attachment; zero if the groups disagree
	refused  bool              // some group knows a higher epoch, or another nonce
	seen     block.Epoch       // the highest epoch that any group knows
	newest   wire.VolumeRecord // the record with the highest settings counter
	// generation is the highest generation that any group knows.
	generation block.Generation
	silent     []block.GroupID // groups that did not answer in time
	err        error
}

// epochHolder identifies the attachment that a group accepts writes from.
type epochHolder struct {
	epoch block.Epoch
	nonce block.Nonce
}

// fenceAll commits a Fence in every group of v and reports the outcome. Fences are idempotent, so
// they are retried until ctx ends.
func (c *Client) fenceAll(ctx context.Context, v meta.VolumeMeta, o meta.OwnerMeta, done func(fenceResult)) {
	f := fenceResult{tokens: map[block.GroupID]block.Version{}}
	value := meta.EncodeVolume(v)
	groups := v.Groups()
	left := len(groups)
	for _, id := range groups {
		op := c.newOperation()
		op.group, op.ctx = c.groupAt(id), ctx
		op.req.Kind, op.req.Group, op.req.Layout = wire.ReqPropose, id, v.Layout
		op.req.Command = wire.Command{
			Type:        wire.CmdFence,
			Cluster:     c.cfg.Cluster,
			Volume:      v.ID,
			Epoch:       o.Epoch,
			Nonce:       o.Nonce,
			Generation:  v.Generation,
			Layout:      v.Layout,
			Size:        v.SizeBytes,
			Settings:    v.Settings,
			VolumeValue: value,
		}
		if v.ReadOnly {
			op.req.Command.Flags |= wire.FlagReadOnlyVolume
		}
		op.responded = func(res *wire.ApplyResult, err error) {
			left--
			f.take(v, id, res, err)
			if left == 0 {
				done(f)
			}
		}
		op.group.submit(op)
	}
}

func (f *fenceResult) take(v meta.VolumeMeta, g block.GroupID, res *wire.ApplyResult, err error) {
	switch {
	case errors.Is(err, errSilent):
		f.silent = append(f.silent, g)
		f.err = err
	case err != nil:
		f.err = err
	case res.Outcome == wire.OutcomeApplied:
		if was := (epochHolder{res.ReplacedEpoch, res.ReplacedNonce}); len(f.tokens) == 0 {
			f.replaced = was
		} else if was != f.replaced {
			f.replaced = epochHolder{}
		}
		f.tokens[g] = res.Version
		f.generation = max(f.generation, res.Record.Generation)
		if res.Record.Settings >= f.newest.Settings {
			f.newest = res.Record
		}
	case res.Outcome == wire.OutcomeOldEpoch:
		f.refused = true
		f.seen = max(f.seen, res.Record.Epoch)
	case res.Outcome == wire.OutcomeNoVolume:
		f.err = block.Errorf(block.NotFound, "volume %q was deleted", v.Name)
	default:
		f.err = block.Errorf(block.Internal, "group %d refuses to attach volume %q with outcome %d",
			g, v.Name, res.Outcome)
	}
}
