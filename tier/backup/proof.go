package backup

import (
	"context"
	"maps"
	"path"
	"slices"
	"sync"

	"firn.io/firn/internal/block"
)

// damageFindings is what is known to be wrong with the backups of a volume.
type damageFindings struct {
	mu sync.Mutex
	// damage holds a reason for each backup that cannot be restored.
	damage map[ID]error
	// opaque holds the backups whose manifest or table cannot be read, so that nobody knows what they need.
	opaque map[ID]bool
	// read holds the objects that were read, and found good. archived holds the names of those that cannot be read.
	read     map[chunkObject]bool
	archived map[string]bool
	// owners holds backups that are known to have stored objects. So each has a mark by now, or does not run.
	owners map[ID]bool
}

// blame records err against backups if it means damage, and otherwise returns it.
func (f *damageFindings) blame(err error, opaque bool, ids ...ID) error {
	if err == nil || !isBad(err) {
		return err
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, id := range ids {
		f.damage[id], f.opaque[id] = err, f.opaque[id] || opaque
	}
	return nil
}

// inspect checks that the manifests and tables of the backups can be read, and that the store has each of their
// objects, in the right size.
func (s *Store) inspect(ctx context.Context, h *backupHistory) (*damageFindings, error) {
	f := &damageFindings{damage: map[ID]error{}, opaque: map[ID]bool{}, read: map[chunkObject]bool{},
		archived: map[string]bool{},
		owners:   map[ID]bool{}}
	users := map[int][]*Manifest{} // by part
	for _, e := range h.backups {
		if e.Err != nil {
			f.damage[e.ID], f.opaque[e.ID] = e.Err, true
			continue
		}
		for _, ref := range e.Manifest.Tables {
			users[ref.Part] = append(users[ref.Part], e.Manifest)
		}
	}
	for _, part := range slices.Sorted(maps.Keys(users)) {
		if err := s.inspectPart(ctx, h.volume, part, users[part], f); err != nil {
			return nil, err
		}
	}
	return f, nil
}

func (s *Store) inspectPart(ctx context.Context, v block.VolumeID, part int, all []*Manifest, f *damageFindings) error {
	there, err := s.listFor(ctx, part, all...)
	if err != nil {
		return err
	}
	for _, item := range there {
		if item.Archived {
			f.archived[item.Name] = true
		}
	}
	suspects := map[chunkObject][]ID{}
	err = each(ctx, len(all), func(ctx context.Context, i int) error {
		t, err := s.table(ctx, all[i], part)
		if err != nil {
			return f.blame(err, true, all[i].ID)
		}
		f.mu.Lock()
		defer f.mu.Unlock()
		for _, o := range t.chunkObjects(part) {
			f.owners[o.Backup] = true
			if there[path.Base(o.name(v, o.chunk))].Size != int64(o.Bytes) {
				suspects[o] = append(suspects[o], all[i].ID)
			}
		}
		return nil
	})
	if err != nil {
		return err
	}
	// A listing may be wrong, so each object has the last word.
	objects := slices.Collect(maps.Keys(suspects))
	return each(ctx, len(objects), func(ctx context.Context, i int) error {
		_, err := s.blocksOf(ctx, v, objects[i].chunk, objects[i].Object)
		return f.blame(err, false, suspects[objects[i]]...)
	})
}

// chunkObjects returns the objects in the table of a part.
func (t Table) chunkObjects(part int) (out []chunkObject) {
	for i, objects := range t {
		for _, o := range objects {
			out = append(out, chunkObject{block.Chunk(part*PartChunks + i), o})
		}
	}
	return out
}

// readSuccessors reads what takes the place of the backups that go: the objects of the next whole
// backup that stays, as far as the oldest one that it replaces has others. That finds damage which
// leaves the size alone, at a cost that grows with the changes.
func (s *Store) readSuccessors(ctx context.Context, h *backupHistory, goes, stays func(Entry) bool,
	f *damageFindings) error {
	var oldest *Manifest
	for _, e := range h.backups {
		switch {
		case f.damage[e.ID] != nil:
		case oldest == nil && goes(e):
			oldest = e.Manifest
		case oldest != nil && stays(e):
			if err := s.readSuccessor(ctx, oldest, e.Manifest, f); err != nil {
				return err
			}
			oldest = nil
		}
	}
	return nil
}

func (s *Store) readSuccessor(ctx context.Context, old, heir *Manifest, f *damageFindings) error {
	for _, ref := range heir.Tables {
		before, err := s.table(ctx, old, ref.Part)
		if err != nil {
			return f.blame(err, true, old.ID)
		}
		t, err := s.table(ctx, heir, ref.Part)
		if err != nil {
			return f.blame(err, true, heir.ID)
		}
		objects := slices.DeleteFunc(t.chunkObjects(ref.Part), func(o chunkObject) bool {
			i := int(o.chunk) % PartChunks
			return i < len(before) && slices.Contains(before[i], o.Object) || f.read[o] ||
				f.archived[o.name(heir.Volume, o.chunk)]
		})
		err = each(ctx, len(objects), func(ctx context.Context, i int) error {
			_, err := s.object(ctx, heir.Volume, objects[i].chunk, objects[i].Object)
			return err
		})
		if err != nil {
			return f.blame(err, false, heir.ID)
		}
		for _, o := range objects {
			f.read[o] = true
		}
	}
	return nil
}
