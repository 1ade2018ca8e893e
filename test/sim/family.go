package sim

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

const (
	familyBytes = 2 * block.ChunkBytes
	// familySize is how many volumes a family keeps, unless clones need more.
	familySize  = 2
	familyPause = 20 * time.Millisecond
	// roundLimit is how long the last round may take after the faults.
	roundLimit = 5 * recoveryLimit
)

// FamilyCounts counts what was done to the volumes of the family.
type FamilyCounts struct {
	Clones, Reverts, Flattens, Trashed, Deleted int
	// Compared counts the volumes that were read whole and matched their models.
	Compared int
	// GivenUp counts the rounds that a full disk or a restore of the metadata has ended early.
	GivenUp int
}

// family is a small volume and its clones. While the load runs and faults strike, its members are written, cloned,
// reverted, flattened, put into the trash and brought back. After each of these, they must match their models.
type family struct {
	c       *Cluster
	members []*cloned // oldest first
	named   int
	stopped bool
	counts  *FamilyCounts
}

// run is the script of an actor. It finishes the round in which it is stopped.
func (f *family) run() error {
	for !f.stopped {
		if err := f.excuse(f.round()); err != nil {
			return fmt.Errorf("family: %w", err)
		}
		f.c.runFor(familyPause)
	}
	return nil
}

// excuse returns err, unless a full disk or a restore of the metadata explains it. Neither excuses wrong data. Since
// a member may be half reverted, or unknown to the catalog, the family then begins anew.
func (f *family) excuse(err error) error {
	if err == nil || errors.Is(err, errWrongData) ||
		!errors.Is(err, block.NoSpace) && !(f.c.restored && errors.Is(err, block.NotFound)) {
		return err
	}
	f.c.logf("family: given up: %v", err)
	f.counts.GivenUp++
	for _, k := range f.members {
		_ = k.close() // the volume is never used again
	}
	f.members = nil
	return nil
}

// round clones a snapshot of a member, and then works on both in a random order.
func (f *family) round() error {
	c, r := f.c, f.c.World.Rand()
	if len(f.members) == 0 {
		_, err := f.add(meta.NewVolume{SizeBytes: familyBytes, Replicas: c.volume.Replicas}, make([]byte, familyBytes))
		if err != nil {
			return err
		}
	}
	parent := f.members[r.IntN(len(f.members))]
	if err := f.use(parent); err != nil {
		return err
	}
	snapshot, err := f.snapshot(parent)
	if err != nil {
		return err
	}
	image, name := bytes.Clone(parent.content), parent.id.String()+"@"+snapshot.String()
	clone, err := f.add(meta.NewVolume{CloneOf: name}, image)
	if err != nil {
		return err
	}
	f.counts.Clones++
	revert := func() error {
		_, err := parent.revert(name, image, func() error { return nil })
		if err != nil {
			return err
		}
		f.counts.Reverts++
		return c.catalog(func(s meta.Store) error {
			if err := meta.RemoveSnapshot(c.ctx, s, parent.id, snapshot); !c.restored {
				return err
			}
			return nil // a restored store may believe that the revert still needs the snapshot
		})
	}
	flatten := func() error {
		if r.IntN(3) == 0 {
			return nil // so that later rounds revert and clone a clone
		}
		if err := clone.flatten(clone.step); err != nil {
			return err
		}
		f.counts.Flattens++
		return nil
	}
	trash := func() error { return f.trash([]*cloned{parent, clone}[r.IntN(2)]) }
	actions := []func() error{revert, flatten, trash}
	r.Shuffle(len(actions), func(i, j int) { actions[i], actions[j] = actions[j], actions[i] })
	for _, action := range actions {
		if err := inTurn(func() error { return f.use(parent, clone) }, action,
			func() error { return f.compare(parent, clone) }); err != nil {
			return err
		}
	}
	return inTurn(func() error { return cmp.Or(parent.close(), clone.close()) }, f.prune)
}

// inTurn runs steps until one fails.
func inTurn(steps ...func() error) error {
	for _, step := range steps {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}

func (f *family) name() string {
	f.named++
	return fmt.Sprintf("family%d", f.named)
}

// add creates a member, which must have that content.
func (f *family) add(n meta.NewVolume, content []byte) (*cloned, error) {
	c := f.c
	k := &cloned{c: c, id: c.uuid(), size: familyBytes, content: bytes.Clone(content), pause: familyPause}
	n.ID, n.Name = k.id, f.name()
	c.logf("family: %s is %v, a clone of %q", n.Name, n.ID, n.CloneOf)
	create := func(s meta.Store) error {
		_, err := meta.CreateVolume(c.ctx, s, n)
		return err
	}
	err := c.catalog(create)
	// New volumes are refused while too few nodes have a working disk, until the failed one is replaced.
	for left := recoveryLimit / familyPause; left > 0 && errors.Is(err, block.Invalid) &&
		strings.Contains(err.Error(), "with a working disk"); left-- {
		c.runFor(familyPause)
		err = c.catalog(create)
	}
	if err != nil {
		return nil, err
	}
	f.members = append(f.members, k)
	for range int(recoveryLimit / familyPause) {
		if v, err := k.record(); err != nil || v.State == meta.Ready {
			return k, err
		}
		c.runFor(familyPause)
	}
	return nil, fmt.Errorf("progress: volume %s does not become ready", n.Name)
}

func (f *family) use(members ...*cloned) error {
	for _, k := range members {
		for range 5 {
			if err := k.step(); err != nil {
				return err
			}
		}
	}
	return nil
}

// snapshot takes a snapshot of a member, and returns its id.
func (f *family) snapshot(k *cloned) (id block.VolumeID, err error) {
	for range maxAttempts {
		if err := k.attached(); err != nil {
			return id, err
		}
		want, ok := meta.Snapshot{ID: f.c.uuid(), Name: f.name()}, false
		if ok, err = k.on(func(done func(error)) {
			k.a.StartSnapshot(f.c.ctx, want, func(_ meta.Snapshot, err error) { done(err) })
		}); ok && err == nil {
			return want.ID, nil
		}
		if err := k.close(); err != nil {
			return id, err
		}
	}
	return id, fmt.Errorf("progress: no snapshot can be taken: %w", err)
}

// trash puts a member into the trash for a while, and brings it back under a new name.
func (f *family) trash(k *cloned) error {
	c := f.c
	for attempt := 1; ; attempt++ {
		if err := k.close(); err != nil {
			return err
		}
		v, err := k.record()
		if err != nil {
			return err
		}
		if v.Trash == nil {
			v, err = meta.TrashParent(c.ctx, c.Meta.Client(), v.Name, k.id)
		}
		if err == nil {
			break
		}
		if attempt == maxAttempts {
			return fmt.Errorf("progress: a volume does not go to the trash: %w", err)
		}
		if err := k.open(); err != nil { // its last owner may have died without releasing it
			return err
		}
		k.wait(true)
	}
	f.counts.Trashed++
	c.runFor(time.Duration(c.World.Rand().Int64N(int64(300 * time.Millisecond))))
	return k.untrash()
}

// untrash brings the volume back if it is in the trash.
func (k *cloned) untrash() error {
	return k.c.catalog(func(s meta.Store) error {
		v, err := meta.GetVolume(k.c.ctx, s, k.id)
		if err == nil && v.Trash != nil {
			_, err = meta.RestoreVolume(k.c.ctx, s, v.Name, "back-"+k.id.String())
		}
		return err
	})
}

// prune tries to delete the oldest members. The catalog must refuse those that a clone still needs: if it did not,
// that clone would differ from its model.
func (f *family) prune() error {
	for _, k := range slices.Clone(f.members) {
		if len(f.members) <= familySize {
			break
		}
		v, err := k.record()
		if err != nil {
			return err
		}
		switch _, err := meta.DeleteVolumeAs(f.c.ctx, f.c.Meta.Client(), v.Name, k.id); {
		case err == nil:
			f.counts.Deleted++
			f.members = slices.DeleteFunc(f.members, func(o *cloned) bool { return o == k })
		case !errors.Is(err, block.Busy):
			return err
		}
	}
	return nil
}

func (f *family) compare(members ...*cloned) error {
	for _, k := range members {
		if err := k.readAll(); err != nil {
			return err
		}
		f.counts.Compared++
	}
	return nil
}

// check waits for the last round, and compares all members with their models.
func (f *family) check() error {
	if c := f.c; !c.runUntil(roundLimit, c.actor.ended) {
		return fmt.Errorf("progress: the family's last round does not end within %v\n%s", roundLimit, c.state())
	}
	for _, k := range f.members {
		if err := inTurn(func() error { return f.compare(k) }, k.close); err != nil {
			return f.excuse(err)
		}
	}
	return nil
}
