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
// the set is abandoned.

// SetOwners are the owners of the volumes of a set, and the catalog, as the gateway that leads the set reaches
// them. A method may block and call done before it returns, or call done later.
type SetOwners interface {
	// Hold calls StartHold for every volume, and returns the values of each Held in the order of the set.
	Hold(done func([]Hold, error))
	// Take calls Held.Take for every volume.
	Take(next []block.Generation, done func(error))
	// Release calls Held.Release for every volume that was held.
	Release(done func())
	// Catalog runs work on the metadata store.
	Catalog(work func(context.Context, meta.Store) error, done func(error))
	// Abandon calls meta.AbandonSet, even if the caller has given up.
	Abandon(set []meta.Member, done func())
}

// Hold has the values of a Held for the fields of the same names in meta.Begin.
type Hold struct {
	By  block.Nonce
	Now block.Generation
}

// TakeSet leads a set through its steps. want[i] is the snapshot of volumes[i]. After an error, none of the
// snapshots remains, unless etcd committed meta.FinishSet and only its response was lost.
func TakeSet(o SetOwners, volumes []block.VolumeID, want []meta.Snapshot, done func([]meta.Snapshot, error)) {
	s := &takingSet{o: o, done: done}
	for i, one := range want {
		one.Set = true
		s.members = append(s.members, meta.Member{Volume: volumes[i], Snapshot: one.ID})
		s.begins = append(s.begins, meta.Begin{Volume: volumes[i], Want: one})
	}
	o.Hold(s.begin)
}

// takingSet is a set in progress.
type takingSet struct {
	o       SetOwners
	members []meta.Member
	begins  []meta.Begin
	begun   []meta.Begun
	done    func([]meta.Snapshot, error)
}

func (s *takingSet) begin(holds []Hold, err error) {
	if err != nil {
		s.end(err)
		return
	}
	for i, h := range holds {
		s.begins[i].By, s.begins[i].Now = h.By, h.Now
	}
	s.o.Catalog(func(ctx context.Context, store meta.Store) (err error) {
		s.begun, err = meta.BeginSnapshots(ctx, store, s.begins)
		return err
	}, s.take)
}

func (s *takingSet) take(err error) {
	if err != nil {
		s.end(err)
		return
	}
	var next []block.Generation
	for _, b := range s.begun {
		next = append(next, b.Volume.Generation)
	}
	s.o.Take(next, s.finish)
}

func (s *takingSet) finish(err error) {
	if err != nil {
		s.end(err)
		return
	}
	s.o.Catalog(func(ctx context.Context, store meta.Store) error { return meta.FinishSet(ctx, store, s.members) },
		s.end)
}

func (s *takingSet) end(err error) {
	s.o.Release(func() {
		if err != nil {
			s.o.Abandon(s.members, func() { s.done(nil, err) })
			return
		}
		var taken []meta.Snapshot
		for _, b := range s.begun {
			b.Snapshot.State = meta.SnapshotReady
			taken = append(taken, b.Snapshot)
		}
		s.done(taken, nil)
	})
}

// holdTime is the longest time for which new changes are held.
const holdTime = time.Second

// Held is a volume whose new changes wait for a snapshot. Its methods are called on the client's
// loop. Until Release, the volume takes no other snapshot, and keeps its size.
type Held struct {
	Hold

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
	done(&Held{Hold: Hold{By: a.owner.Nonce, Now: a.vol.Generation}, t: t}, nil)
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
