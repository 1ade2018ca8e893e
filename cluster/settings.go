package cluster

import (
	"cmp"
	"context"
	"slices"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// Settings are the changeable settings of a volume.
type Settings struct {
	// SizeBytes is the new size; 0 keeps the current one.
	SizeBytes int64
	// Shrink allows a smaller size, which loses the data beyond it.
	Shrink bool
	// Claim records a larger size in the catalog before any group hears of it, so that quotas can refuse it.
	Claim bool
	// ReadOnly, if not nil, is the new read-only setting.
	ReadOnly *bool
	// Flat makes a clone independent of its parent. The clone must no longer inherit any data from the
	// parent. It ends a live restore in the same way.
	Flat bool
	// Policy is stored in the same transaction as the rest. The caller has checked it (meta.Policy.Applied).
	Policy meta.Policy
	// Site, if not nil, is the new state of a standby. Only an attachment of StartFollow may set it.
	Site *meta.SiteMeta

	// revert, if not nil, marks the volume as half-reverted. Setting the field reverted clears that mark.
	revert   *meta.RevertMeta
	reverted bool
	// finished, if not nil, is the revert whose mark is cleared because all its data is written.
	finished *meta.RevertMeta
}

// StartSettings changes a volume's settings. Only the owner may do that (F8), so if the volume is not
// attached, this process attaches it for the change. The callback done is called on the loop when the new settings
// apply everywhere. Errors are of kind Invalid, Busy (another gateway owns the volume), NotFound,
// ReadOnly (for a shrink), Unavailable or Canceled.
//
// Once any group has been sent the new settings, or asked to zero the part that a shrink removes,
// the change continues even if ctx ends.
func (c *Client) StartSettings(ctx context.Context, id block.VolumeID, want Settings,
	done func(meta.VolumeMeta, error)) {
	if a := c.attachments[id]; a != nil {
		a.StartSettings(ctx, want, done)
		return
	}
	c.StartAttach(ctx, id, func(a *Attachment, err error) {
		if err != nil {
			done(meta.VolumeMeta{}, err)
			return
		}
		a.StartSettings(ctx, want, func(v meta.VolumeMeta, err error) {
			a.Close(func(error) { done(v, err) })
		})
	})
}

// settingsChange is one change in progress. Its steps are:
//
//	grow:    add spans -> fence all groups with the new settings -> metadata store -> geometry
//	shrink:  geometry -> wait for operations in flight beyond the end -> zero the rest -> fence all
//	         groups -> metadata store
//
// So a client never sees a size that a group refuses, no write lands beyond the new end, and a
// later grow finds zeros there. If this process dies in between, the next owner adopts the newest
// settings that any group has.
type settingsChange struct {
	a    *Attachment
	ctx  context.Context
	want Settings
	vol  meta.VolumeMeta // with the new settings
	// pending is want.Policy, once the metadata store has it.
	pending *meta.PendingPolicy
	done    func(meta.VolumeMeta, error)
}

// StartSettings changes settings of the attached volume. See Client.StartSettings.
func (a *Attachment) StartSettings(ctx context.Context, want Settings, done func(meta.VolumeMeta, error)) {
	s := &settingsChange{a: a, ctx: ctx, want: want, vol: a.vol, done: done}
	if err := s.check(); err != nil {
		a.client.loop.Post(func() { done(a.vol, err) })
		return
	}
	if s.vol.SizeBytes == a.vol.SizeBytes && s.vol.ReadOnly == a.vol.ReadOnly && s.vol.Parent == a.vol.Parent &&
		s.vol.Revert == a.vol.Revert && s.vol.Source == a.vol.Source && want.Site == nil {
		s.storePolicy()
		return
	}
	a.setting, a.modified = s, a.vol.Generation
	switch {
	case s.vol.Parent != a.vol.Parent:
		s.flatten()
	case s.vol.SizeBytes < a.vol.SizeBytes:
		s.shrink()
	case meta.SpansFor(s.vol.SizeBytes) > len(a.vol.Spans), want.Claim && s.vol.SizeBytes > a.vol.SizeBytes:
		s.addSpans()
	default:
		s.fence()
	}
}

// storePolicy is the whole change if the groups need not hear of it.
func (s *settingsChange) storePolicy() {
	c, v, nonce := s.a.client, s.a.vol, s.a.owner.Nonce
	if s.want.Policy == (meta.Policy{}) {
		c.loop.Post(func() { s.done(v, nil) })
		return
	}
	var err error
	c.loop.Do(loop.Meta, func() {
		v, err = meta.SetPolicyAsOwner(s.ctx, c.cfg.Store, v.ID, nonce, s.want.Policy)
	}, func() { s.done(v, err) })
}

// check computes the new settings, or returns why they are impossible.
func (s *settingsChange) check() error {
	a, want := s.a, s.want
	switch {
	case a.over != nil:
		return a.over
	case a.setting != nil:
		return block.Errorf(block.Busy, "another change of volume %q is under way", a.vol.Name)
	case a.taking != nil: // a snapshot must keep the size that the volume had when the snapshot began
		return block.Errorf(block.Busy, "a snapshot of volume %q is being taken: try again", a.vol.Name)
	}
	if want.ReadOnly != nil {
		s.vol.ReadOnly = *want.ReadOnly
	}
	if s.vol.ReadOnly && a.vol.Restoring() { // the groups would refuse the rest of the data
		return a.vol.CheckNotRestoring("become read-only")
	}
	if want.revert != nil || want.reverted {
		s.vol.Revert = want.revert
	}
	if want.Flat {
		s.vol.Parent = nil
		if a.vol.Restoring() {
			s.vol.Source = new(*a.vol.Source)
			s.vol.Source.Whole = a.vol.Generation
		}
		return nil
	}
	if want.SizeBytes == 0 {
		return nil
	}
	if err := meta.CheckSize(want.SizeBytes, a.vol.BlockSize); err != nil {
		return err
	}
	s.vol.SizeBytes = want.SizeBytes
	if want.SizeBytes >= a.vol.SizeBytes {
		return nil
	}
	switch {
	case a.vol.Parent != nil: // after a later grow, the parent's data would reappear
		return block.Errorf(block.Invalid, "volume %q is a clone, which can only grow: flatten it first, with `firn volume flatten %s`",
			a.vol.Name, a.vol.Name)
	case a.vol.Restoring():
		return a.vol.CheckNotRestoring("shrink")
	case !want.Shrink:
		return block.Errorf(block.Invalid,
			"volume %q has %d bytes: a smaller size loses data; use --shrink if you mean that",
			a.vol.Name, a.vol.SizeBytes)
	case want.SizeBytes%block.Size != 0:
		return block.Errorf(block.Invalid, "size %d: shrink to a multiple of %d", want.SizeBytes, block.Size)
	case a.vol.ReadOnly:
		return errReadOnly(a.vol)
	}
	return nil
}

func errReadOnly(v meta.VolumeMeta) error {
	return block.Errorf(block.ReadOnly, "volume %q is read-only: change a clone of it, or first run `firn volume set %s read-only=off`",
		v.Name, v.Name)
}

// addSpans asks the coordinator for the groups that a larger size needs.
func (s *settingsChange) addSpans() {
	a := s.a
	c, spans := a.client, meta.SpansFor(s.vol.SizeBytes)
	var err error
	c.loop.Do(loop.Meta, func() { _, err = meta.WantSize(s.ctx, c.cfg.Store, a.vol.ID, s.vol.SizeBytes) }, func() {
		if err != nil {
			s.fail(err)
			return
		}
		c.AwaitVolume(s.ctx, a.vol.ID, func(v meta.VolumeMeta) bool { return len(v.Spans) >= spans },
			func(v meta.VolumeMeta, err error) {
				if err != nil {
					s.fail(err)
					return
				}
				a.refreshed(v)
				s.vol.Spans, s.vol.Layout = v.Spans, v.Layout
				a.vol.Spans = v.Spans
				a.lay()
				s.fence()
			})
	})
}

// shrink stops I/O beyond the new end.
func (s *settingsChange) shrink() {
	a := s.a
	a.bound = s.vol.SizeBytes
	a.changed()
	a.draining = func() {
		if a.inFlightBeyond(a.bound) {
			return
		}
		a.draining = nil
		a.client.loop.Post(s.cut)
	}
	a.draining()
	s.wanted()
}

// wanted polls s.ctx while a shrink waits for operations in flight, before any data is zeroed. It cancels
// the shrink if the caller has given up: the caller got an error, and may no longer want the shrink.
func (s *settingsChange) wanted() {
	switch {
	case s.over() || s.a.draining == nil:
	case s.ctx.Err() != nil:
		s.leave()
	default:
		s.a.client.loop.After(tickEvery, s.wanted)
	}
}

func (s *settingsChange) leave() {
	s.fail(block.Wrap(block.Canceled, context.Cause(s.ctx), "shrink volume %q", s.a.vol.Name))
}

// inFlightBeyond reports whether an operation without a definite answer touches bytes at or beyond
// off.
func (a *Attachment) inFlightBeyond(off int64) bool {
	beyond := func(op *commandOp) bool {
		c := &op.req.Command
		if c.Type == wire.CmdMark {
			return block.Offset(c.ToChunk, 0) > off
		}
		return block.Offset(c.Chunk, c.Block)+int64(c.Count)*block.Size > off
	}
	for _, s := range a.streams {
		for op := s.head; op != nil; op = op.next {
			if beyond(op) {
				return true
			}
		}
		for _, op := range s.waiting {
			if beyond(op) {
				return true
			}
		}
	}
	return slices.ContainsFunc(a.writes.waiting, func(t *windowTicket) bool { return beyond(t.request.(*commandOp)) })
}

// cut zeroes everything beyond the new end, so that a later grow shows zeros.
func (s *settingsChange) cut() {
	if s.over() {
		return
	}
	if s.ctx.Err() != nil {
		s.leave()
		return
	}
	a := s.a
	from, old := s.vol.SizeBytes, a.vol.SizeBytes
	part := joinAll(2, func(err error) {
		switch {
		case s.over():
		case err != nil:
			s.fail(err)
		default:
			s.fence()
		}
	})
	if at := block.IndexAt(from); at > 0 {
		chunk := block.ChunkAt(from)
		end := min(block.Offset(chunk+1, 0), (old+block.Size-1)&^(block.Size-1))
		a.zero(chunk, at, int((end-from)/block.Size), old, part)
		from = block.Offset(chunk+1, 0)
	} else {
		part(nil)
	}
	if from < old {
		a.mark(block.ChunkAt(from), block.ChunkAt(old-1)+1, old, part)
	} else {
		part(nil)
	}
}

// flatten continues the change unless the volume has snapshots, which still need the parent. No new
// snapshot can be taken until s ends.
func (s *settingsChange) flatten() {
	c, id, now := s.a.client, s.a.vol.ID, s.a.vol.Generation
	var err error
	c.loop.Do(loop.Meta, func() { err = meta.CheckFlat(s.ctx, c.cfg.Store, id, now) }, func() {
		if err != nil {
			s.fail(err)
			return
		}
		s.fence()
	})
}

// stagePolicy stores the policy as pending, so that whoever adopts the new settings also applies it.
func (s *settingsChange) stagePolicy() {
	c, id, nonce := s.a.client, s.a.vol.ID, s.a.owner.Nonce
	pending := &meta.PendingPolicy{Settings: s.a.vol.Settings + 1, Policy: s.want.Policy}
	var err error
	c.loop.Do(loop.Meta, func() {
		_, err = meta.UpdateVolume(s.ctx, c.cfg.Store, id, nonce, func(v *meta.VolumeMeta) error {
			v.Pending = pending
			return nil
		})
	}, func() {
		if err != nil {
			s.fail(err)
			return
		}
		s.pending = pending
		s.fence()
	})
}

// fence sends the settings to all groups. From here on the change no longer depends on the caller.
func (s *settingsChange) fence() {
	a := s.a
	if s.over() {
		return
	}
	if s.want.Policy != (meta.Policy{}) && s.pending == nil {
		s.stagePolicy()
		return
	}
	// The name and the layout may have changed since the change began.
	v := a.vol
	v.SizeBytes, v.ReadOnly, v.Settings, v.WantBytes = s.vol.SizeBytes, s.vol.ReadOnly, a.vol.Settings+1, 0
	v.Parent, v.Revert = s.vol.Parent, s.vol.Revert
	v.Source = s.vol.Source
	v.Site = cmp.Or(s.want.Site, v.Site)
	v.Pending, v.LastRevert = s.pending, cmp.Or(s.want.finished, v.LastRevert)
	s.vol = v
	a.client.fenceAll(a.client.ctx, s.vol, a.owner, func(f fenceResult) {
		switch {
		case s.over():
		case f.refused:
			a.refuted() // ends s with the attachment
		case f.err != nil:
			s.fail(f.err)
		default:
			for _, st := range a.streams {
				st.raise(f.tokens[st.group.id])
			}
			s.store()
		}
	})
}

// store writes the settings to the metadata store. The groups already have them.
func (s *settingsChange) store() {
	a := s.a
	c := a.client
	if s.over() {
		return
	}
	var v meta.VolumeMeta
	var err error
	rec := wire.VolumeRecord{Volume: s.vol.ID, Size: s.vol.SizeBytes, ReadOnly: s.vol.ReadOnly,
		Settings: s.vol.Settings, VolumeValue: meta.EncodeVolume(s.vol)}
	nonce := a.owner.Nonce
	c.loop.Do(loop.Meta, func() {
		v, err = adoptSettings(c.ctx, c.cfg.Store, rec.Volume, nonce, rec)
	}, func() {
		switch {
		case s.over():
		case err == nil:
			a.vol.SizeBytes, a.vol.WantBytes = v.SizeBytes, v.WantBytes
			a.vol.ReadOnly, a.vol.Settings = v.ReadOnly, v.Settings
			a.vol.Revert, a.vol.Site, a.vol.Admission = v.Revert, v.Site, v.Admission
			a.vol.Pending, a.vol.LastRevert, a.vol.Limits = v.Pending, v.LastRevert, v.Limits
			a.vol.QuotaBytes, a.vol.TierAfter, a.vol.Replicas = v.QuotaBytes, v.TierAfter, v.Replicas
			a.vol.Source = s.vol.Source
			if a.vol.Parent = v.Parent; a.parent != nil && v.Parent == nil && !a.vol.Restoring() {
				a.parent.over = true
			}
			s.end(nil)
		case block.KindOf(err) == block.Fenced:
			a.checkOwner()
			c.loop.After(metaRetry, s.store)
		default:
			c.loop.After(metaRetry, s.store)
		}
	})
}

// over reports whether the change has ended. A change also ends when its attachment ends.
func (s *settingsChange) over() bool { return s.a.setting != s }

func (s *settingsChange) fail(err error) {
	if !s.over() {
		s.end(err)
	}
}

func (s *settingsChange) end(err error) {
	a := s.a
	a.setting, a.draining = nil, nil
	a.bound = a.vol.SizeBytes
	if a.over == nil {
		a.changed()
	}
	s.done(a.vol, err)
}

// waitingTimeout is how long AwaitVolume waits for a blocked volume before it gives up and reports the reason.
const waitingTimeout = 3 * time.Second

// The pause between polls of a volume doubles each time. It starts short, because the coordinator needs
// only one transaction if the groups already exist.
const (
	firstPoll   = 4 * time.Millisecond
	slowestPoll = 2 * tickEvery
)

// AwaitVolume polls the volume until cond holds, then calls done. It gives up when ctx ends, or when the volume
// has been blocked for the duration waitingTimeout. Waiting for the volume's groups to be created does not
// count as being blocked. The error names what blocks the volume. Even after an error, the volume becomes ready
// once that cause is gone.
func (c *Client) AwaitVolume(ctx context.Context, id block.VolumeID, cond func(meta.VolumeMeta) bool,
	done func(meta.VolumeMeta, error)) {
	var last meta.VolumeMeta
	var look func()
	var since clock.Instant // when the volume began to wait; 0 if it is not waiting
	pause := firstPoll
	look = func() {
		var v meta.VolumeMeta
		var err error
		c.loop.Do(loop.Meta, func() { v, err = meta.GetVolume(ctx, c.cfg.Store, id) }, func() {
			now := c.loop.Now()
			if err == nil {
				last = v
			}
			if last.Waiting == "" || last.Waiting == meta.WaitsForGroups {
				since = 0
			} else if since == 0 {
				since = now
			}
			switch {
			case err == nil && cond(v):
				done(v, nil)
			case last.Waiting != "" && (ctx.Err() != nil || since != 0 && now.Sub(since) >= waitingTimeout):
				done(last, block.Errorf(block.Unavailable, "volume %q is there but waits: %s. It becomes ready by itself then",
					last.Name, last.Waiting))
			case ctx.Err() != nil:
				done(last, block.Errorf(block.Unavailable,
					"volume %s: no coordinator has served it yet; are nodes running?", id))
			case err != nil && block.KindOf(err) != block.Unavailable:
				done(last, err)
			default:
				c.loop.After(pause, look)
				pause = min(2*pause, slowestPoll)
			}
		})
	}
	look()
}

// DeleteInGroup turns the volume into a tombstone in a group. The coordinator uses it. It calls
// done on the loop when apply has answered or ctx has ended.
func (c *Client) DeleteInGroup(ctx context.Context, v meta.VolumeMeta, g block.GroupID, done func(error)) {
	op := c.newOperation()
	op.group, op.ctx = c.groupAt(g), ctx
	op.req.Kind, op.req.Group, op.req.Layout = wire.ReqPropose, g, v.Layout
	op.req.Command = wire.Command{Type: wire.CmdDelete, Cluster: c.cfg.Cluster, Volume: v.ID, Epoch: v.Epoch,
		Layout: v.Layout}
	op.responded = func(res *wire.ApplyResult, err error) {
		if err == nil && res.Outcome != wire.OutcomeApplied {
			err = block.Errorf(block.Internal, "group %d refuses to delete volume %s with outcome %d",
				g, v.ID, res.Outcome)
		}
		done(err)
	}
	op.group.submit(op)
}
