package cluster

import (
	"context"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// A set is a snapshot of several volumes at one instant. The volumes may be attached to different gateways.
// The steps are:
//  1. Hold the new changes of every volume.
//  2. Call meta.BeginSnapshots.
//  3. Each volume resumes with its next generation, and fences its groups as usual.
//  4. Call meta.FinishSet.
//
// No volume resumes before all are held. So if the set contains a write, it contains everything that
// was acknowledged before that write began, in any of the volumes. No clocks are compared: each owner
// knows whether its own hold has timed out. If any hold has timed out, or anything else has failed,
// the caller calls meta.AbandonSet.

// holdTime is the longest time for which new changes are held.
const holdTime = time.Second

// Held is a volume whose new changes wait for a snapshot. Its methods are called on the client's
// loop. Until Release, the volume takes no other snapshot, and keeps its size.
type Held struct {
	// By and Now are the values for the fields of the same names in meta.Begin.
	By  block.Nonce
	Now block.Generation

	t *snapshotOp
}

// StartHold makes new changes of an attached volume wait, for at most a second. It calls done on
// the loop.
func (c *Client) StartHold(id block.VolumeID, done func(*Held, error)) {
	a := c.attachments[id]
	if a == nil {
		done(nil, block.Errorf(block.Unavailable, "volume %s is not attached here any more: try again", id))
		return
	}
	if err := a.canTake(); err != nil {
		done(nil, err)
		return
	}
	t := &snapshotOp{a: a, member: true, done: func(meta.Snapshot, error) {}}
	a.taking, a.held = t, true
	c.loop.After(holdTime, func() {
		if !t.over() && a.held {
			t.late = true
			a.resume()
		}
	})
	done(&Held{By: a.owner.Nonce, Now: a.vol.Generation, t: t}, nil)
}

// resume lets held changes go on.
func (a *Attachment) resume() {
	a.held = false
	for _, s := range a.streams {
		s.drain()
	}
}

// Release ends the volume's part in the set, whether or not the set is finished.
func (h *Held) Release() {
	if !h.t.over() {
		h.t.end(block.Errorf(block.Canceled, "the snapshot was given up"))
	}
}

// Take resumes the held changes and fences the volume's groups. Call it after the metadata store has recorded
// the snapshot and raised the volume's generation. The parameter next is the new generation. Take calls done on
// the loop when all groups have ended the snapshot's generation.
func (h *Held) Take(ctx context.Context, next block.Generation, done func(error)) {
	t := h.t
	if t.over() {
		done(block.Errorf(block.Unavailable, "volume %q was detached meanwhile: try again", t.a.vol.Name))
		return
	}
	t.ctx = ctx
	t.done = func(_ meta.Snapshot, err error) {
		t.done = func(meta.Snapshot, error) {}
		done(err)
	}
	t.a.vol.Generation = max(t.a.vol.Generation, next)
	if t.late {
		t.fail(block.Errorf(block.Unavailable,
			"etcd or another gateway took more than %v, and clients of volume %q could not wait longer: try again",
			holdTime, t.a.vol.Name))
		return
	}
	t.a.resume()
	t.fence()
}
