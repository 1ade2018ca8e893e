package cluster

import (
	"context"
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// StartSnapshot takes a snapshot of a volume. Only the owner may do that, so this process attaches the volume
// if it is not attached. Only the ID, Name and Created fields of want are used. It calls done on the loop
// when the snapshot can be read. Errors are of the kinds that StartAttach and meta.BeginSnapshots return.
func (c *Client) StartSnapshot(ctx context.Context, id block.VolumeID, want meta.Snapshot,
	done func(meta.Snapshot, error)) {
	if a := c.attachments[id]; a != nil {
		a.StartSnapshot(ctx, want, done)
		return
	}
	c.StartAttach(ctx, id, func(a *Attachment, err error) {
		if err != nil {
			done(want, err)
			return
		}
		a.StartSnapshot(ctx, want, func(s meta.Snapshot, err error) {
			a.Close(func(error) { done(s, err) })
		})
	})
}

// snapshotOp is a snapshot that is being taken. Its steps are:
//  1. In the metadata store, raise the volume's generation and add a snapshot entry for the old generation.
//  2. Give all new changes the new generation.
//  3. Fence all groups with the new generation.
//  4. Mark the entry as ready.
//
// No write waits. A group refuses a late change of the old generation, which is then sent again (see
// commandOp.renew). A single owner assigns the generations, so the snapshot captures one instant: once
// a change of the new generation has been sent, no change that begins later is in the snapshot.
//
// If this process dies between these steps, the snapshot was never acknowledged. It is still marked ready once
// the volume has a new owner. It cannot safely be removed, because an acknowledged snapshot can also look
// unfinished after the metadata store was restored from a backup.
type snapshotOp struct {
	a        *Attachment
	ctx      context.Context
	snapshot meta.Snapshot
	done     func(meta.Snapshot, error)
	member   bool // part of a set, whose caller finishes or removes the entry (see Held)
	late     bool // the hold timed out, and new changes have resumed
}

// StartSnapshot takes a snapshot of the attached volume. See Client.StartSnapshot.
func (a *Attachment) StartSnapshot(ctx context.Context, want meta.Snapshot, done func(meta.Snapshot, error)) {
	if err := a.canTake(); err != nil {
		a.client.loop.Post(func() { done(want, err) })
		return
	}
	a.taking = &snapshotOp{a: a, ctx: ctx, snapshot: want, done: done}
	a.taking.begin()
}

// canTake returns the reason why no snapshot can be taken now, or nil.
func (a *Attachment) canTake() error {
	switch {
	case a.over != nil:
		return a.over
	case a.setting != nil:
		return block.Errorf(block.Busy, "the size or policy of volume %q is being changed: try again when that is done",
			a.vol.Name)
	case a.taking != nil:
		return block.Errorf(block.Busy, "another snapshot of volume %q is being taken: try again", a.vol.Name)
	}
	return nil
}

// begin records in the catalog that the volume's current generation has ended. Until the catalog has
// recorded that, no change may carry the next generation. Otherwise, after a crash, the next owner would write
// into the snapshot.
func (t *snapshotOp) begin() {
	a := t.a
	c, nonce, now := a.client, a.owner.Nonce, a.vol.Generation
	var begun []meta.Begun
	var err error
	c.loop.Do(loop.Meta, func() {
		begun, err = meta.BeginSnapshots(t.ctx, c.cfg.Store,
			[]meta.Begin{{Volume: a.vol.ID, By: nonce, Now: now, Want: t.snapshot}})
	}, func() {
		switch {
		case t.over():
		case err == nil:
			t.snapshot = begun[0].Snapshot
			a.vol.Generation = max(a.vol.Generation, begun[0].Volume.Generation)
			t.fence()
		case block.KindOf(err) == block.Unavailable && t.ctx.Err() == nil:
			c.loop.After(metaRetry, t.begin) // if the call did succeed, the retry finds the entry
		default:
			t.end(err)
		}
	})
}

// fence sends the new generation to all groups, which then refuse changes of the snapshot's generation.
func (t *snapshotOp) fence() {
	a := t.a
	ctx, giveUp := context.WithCancelCause(t.ctx)
	patience := a.client.loop.After(fenceTimeout, func() { giveUp(errSilent) })
	a.client.fenceAll(ctx, a.vol, a.owner, func(f fenceResult) {
		patience.Stop()
		giveUp(nil)
		switch {
		case t.over():
		case f.refused:
			a.refuted() // ends t with the attachment
		case len(f.silent) > 0:
			t.fail(noMajority(a.vol, f))
		case f.err != nil:
			t.fail(f.err)
		default:
			for _, s := range a.streams {
				s.raise(f.tokens[s.group.id])
			}
			t.finish()
		}
	})
}

func (t *snapshotOp) finish() {
	if t.member {
		t.done(t.snapshot, nil)
		return
	}
	c := t.a.client
	var err error
	c.loop.Do(loop.Meta, func() { err = meta.FinishSnapshot(t.ctx, c.cfg.Store, t.a.vol.ID, t.snapshot.ID) }, func() {
		switch {
		case t.over():
		case err == nil:
			t.snapshot.State, t.snapshot.Taker = meta.SnapshotReady, 0
			if t.snapshot.Plan != "" {
				t.a.scheduled = t.snapshot.ID
			}
			t.end(nil)
		case block.KindOf(err) == block.Unavailable && t.ctx.Err() == nil:
			c.loop.After(metaRetry, t.finish)
		default:
			t.fail(err)
		}
	})
}

// fail removes the entry of a snapshot that was never acknowledged, and then ends t with the error why.
// The snapshot may have become ready in the meantime.
func (t *snapshotOp) fail(why error) {
	if t.member {
		t.end(why)
		return
	}
	c := t.a.client
	var err error
	c.loop.Do(loop.Meta, func() { err = meta.RemoveSnapshot(c.ctx, c.cfg.Store, t.a.vol.ID, t.snapshot.ID) }, func() {
		if t.over() {
			return
		}
		if err != nil && block.KindOf(err) == block.Unavailable {
			c.loop.After(metaRetry, func() { t.fail(why) })
			return
		}
		t.end(why)
	})
}

// over reports whether t has ended. t also ends when its attachment ends.
func (t *snapshotOp) over() bool { return t.a.taking != t }

func (t *snapshotOp) end(err error) {
	t.a.taking = nil
	t.a.resume()
	t.done(t.snapshot, err)
}

// unchanged returns a function that reports whether the volume is certainly as a scheduled snapshot shows it.
// The function describes this moment, and may be called off the loop.
func (a *Attachment) unchanged() func(meta.Snapshot) bool {
	modified, own, before := a.modified, a.scheduled, a.replaced.Epoch
	return func(s meta.Snapshot) bool {
		return modified <= s.Generation && (s.ID == own || s.Epoch != 0 && s.Epoch == before)
	}
}

// Idle reports whether a volume is attached here, and has not changed since one of these scheduled snapshots.
// It is called on the loop.
func (c *Client) Idle(id block.VolumeID, snapshots []meta.Snapshot) bool {
	a := c.attachments[id]
	return a != nil && slices.ContainsFunc(snapshots, a.unchanged())
}

// markIdle tells the catalog if the volume has not changed since a scheduled snapshot, and then calls next. The
// attachment must have ended, since a client could otherwise still write under its epoch. A failure only costs one
// more snapshot.
func (a *Attachment) markIdle(next func()) {
	c, volume, epoch, unchanged := a.client, a.vol.ID, a.owner.Epoch, a.unchanged()
	never := a.scheduled.IsZero() && (a.modified != 0 || a.vol.Generation <= 1)
	if never || a.modified == a.vol.Generation || c.session.Term().Problem != nil {
		next()
		return
	}
	c.loop.Do(loop.Meta, func() { _ = meta.MarkIdle(c.ctx, c.cfg.Store, volume, epoch, unchanged) }, next)
}

// renew sends an operation again under the volume's newest generation, because a group has refused
// it under an older one. The refusal is final (W3), so the operation gets a new number.
func (op *commandOp) renew() {
	s := op.stream
	if v := &s.att.vol; op.req.Command.Generation >= v.Generation {
		// This process began a snapshot and got no answer. The group has a newer generation, so the
		// metadata store must already have it too.
		v.Generation = op.req.Command.Generation + 1
	}
	s.settle(op)
	op.client.counters.Renewed++
	op.attempted, op.sentOnce = false, false
	s.begin(op)
}

// OpenSnapshot returns a read-only view of a snapshot that is ready. It needs no owner key, and the volume may
// be in use anywhere, because a snapshot never changes. So any replica may answer once it knows that the
// snapshot's generation has ended, and answers may be cached forever. The view ends when the snapshot is
// removed. A clone also needs its ancestors (meta.Ancestors).
func (c *Client) OpenSnapshot(v meta.VolumeMeta, s meta.Snapshot, ancestors ...meta.VolumeMeta) *Attachment {
	a := newAttachment(c, v, ancestors, meta.OwnerMeta{}, 0)
	a.frozen, a.bound = &s, s.SizeBytes
	if a.parent == nil && v.Source.NeededBy(s.Generation) {
		a.parent = newSource(a)
	}
	return a
}

// FollowName makes the view of a snapshot take its volume's new name after each rename. The view must then be
// closed. It is called on the loop.
func (a *Attachment) FollowName() { a.client.views = append(a.client.views, a) }

// renameViews gives the open snapshots of a volume its name.
func (c *Client) renameViews(v meta.VolumeMeta) {
	for _, a := range c.views {
		if a.vol.ID == v.ID && a.vol.Name != v.Name {
			a.vol.Name = v.Name
			a.changed()
		}
	}
}

// DropInGroup drops an older generation of a volume in a group. The coordinator uses it. It calls
// done on the loop when apply has answered or ctx has ended.
func (c *Client) DropInGroup(ctx context.Context, v meta.VolumeMeta, gen block.Generation, g block.GroupID,
	done func(error)) {
	op := c.newOperation()
	op.group, op.ctx = c.groupAt(g), ctx
	op.req.Kind, op.req.Group, op.req.Layout = wire.ReqPropose, g, v.Layout
	op.req.Command = wire.Command{Type: wire.CmdDrop, Cluster: c.cfg.Cluster, Volume: v.ID, Epoch: v.Epoch,
		Generation: gen, Layout: v.Layout}
	op.responded = func(res *wire.ApplyResult, err error) {
		if err == nil && res.Outcome != wire.OutcomeApplied && res.Outcome != wire.OutcomeNoVolume {
			err = block.Errorf(block.Internal, "group %d refuses to drop generation %d of volume %s with outcome %d",
				g, gen, v.ID, res.Outcome)
		}
		done(err)
	}
	op.group.submit(op)
}
