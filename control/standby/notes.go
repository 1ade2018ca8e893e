package standby

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"maps"
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/tier/backup"
)

// The kinds of notes.
const (
	claimed  = "claimed"  // a standby is about to begin the term
	promoted = "promoted" // it has begun the term, with the content of Backup
	demoted  = "demoted"  // the term has ended with Backup, and any standby may go on from there
	yielded  = "yielded"  // the term has ended in favour of another primary
	applied  = "applied"  // a standby holds Backup
)

const (
	noteFormat = 1
	// maxTerm keeps a forged note from making terms overflow.
	maxTerm = 1 << 30
	// maxOldReports bounds the outdated reports that a standby leaves in a store where it may not delete.
	maxOldReports = 16
	// MaxFollowers bounds the standbys that a primary shows.
	MaxFollowers = 16
)

// note is what one site tells the others. docs/internals/format/standby.md has its format.
type note struct {
	Format  int             `json:"format"`
	Kind    string          `json:"kind"`
	Cluster block.ClusterID `json:"cluster"`
	// Primary has the writer's volume. In a report, its term is 0.
	meta.Primary
	Backup meta.SiteBackup `json:"backup,omitzero"`
	Stale  uint64          `json:"stale,omitempty"`
	MaxLag int64           `json:"max_lag,omitempty"`
	// Order rises with each report of a standby.
	Order block.Generation `json:"order,omitempty"`

	name string
}

func parseNote(p []byte) (n note, err error) {
	err = json.Unmarshal(p, &n)
	switch {
	case n.Format > noteFormat:
		return n, block.Errorf(block.Unsupported, "a newer build of Firn has written it: upgrade this cluster")
	case err != nil || n.Format != noteFormat || n.Volume.IsZero() || max(n.Term, n.Backup.Term) > maxTerm:
		return n, block.Errorf(block.Corrupt, "it is no note of a standby: delete it")
	}
	return n, nil
}

// family is what the store says about the copies of a volume.
type family struct {
	id    block.VolumeID
	notes []note
	// bare means that the store has no backups and none of these notes. It may be a mount point, so it gets no notes.
	bare bool
}

func (f *Follower) readFamily(ctx context.Context, id block.VolumeID) (*family, error) {
	raw, err := f.Store.SiteNotes(ctx, id, f.notes)
	if err != nil {
		return nil, err
	}
	f.notes = raw
	out := &family{id: id}
	for _, name := range slices.Sorted(maps.Keys(raw)) {
		n, err := parseNote(raw[name])
		if err != nil {
			return nil, block.Wrap(block.KindOf(err), err, "%s: standby/%s/%s", f.Store, id, name)
		}
		n.name = name
		out.notes = append(out.notes, n)
	}
	return out, nil
}

func (m *family) find(kind string, p meta.Primary) (note, bool) {
	for _, n := range m.notes {
		if n.Kind == kind && n.Primary == p {
			return n, true
		}
	}
	return note{}, false
}

func (m *family) has(kind string, p meta.Primary) bool {
	_, there := m.find(kind, p)
	return there
}

// primaries returns the last term of each volume unless it has yielded, the highest first. known counts even if the
// listing lacks it.
func (m *family) primaries(known meta.Primary) (out []meta.Primary) {
	all := []meta.Primary{{Volume: m.id}, known}
	for _, n := range m.notes {
		if n.Kind == promoted {
			all = append(all, n.Primary)
		}
	}
	slices.SortFunc(all, func(a, b meta.Primary) int {
		return cmp.Or(cmp.Compare(b.Term, a.Term), slices.Compare(a.Volume[:], b.Volume[:]))
	})
	seen := map[block.VolumeID]bool{}
	for _, p := range all {
		if !seen[p.Volume] && !m.has(yielded, p) {
			out = append(out, p)
		}
		seen[p.Volume] = true
	}
	return out
}

// rival returns the promotion that contests the primary p, if there is one.
func (m *family) rival(p meta.Primary) (note, bool) {
	for _, other := range m.primaries(p) {
		if other.Volume != p.Volume && other.Term >= p.Term {
			return m.find(promoted, other)
		}
	}
	return note{}, false
}

// reports returns the newest report of each standby, and the outdated ones.
func (m *family) reports() (newest, old []note) {
	all := slices.DeleteFunc(slices.Clone(m.notes), func(n note) bool { return n.Kind != applied })
	slices.SortStableFunc(all, func(a, b note) int {
		return cmp.Or(slices.Compare(a.Volume[:], b.Volume[:]), cmp.Compare(b.Order, a.Order))
	})
	for i, n := range all {
		if i > 0 && all[i-1].Volume == n.Volume {
			old = append(old, n)
		} else {
			newest = append(newest, n)
		}
	}
	return newest, old
}

// put writes a note unless the store has it, and returns its name.
func (f *Follower) put(ctx context.Context, m *family, n note) (string, error) {
	n.Format, n.Cluster = noteFormat, f.Cluster
	for _, there := range m.notes {
		if n.name = there.name; n == there {
			return n.name, nil
		}
	}
	if m.bare {
		m.notes = append(m.notes, n)
		return "", nil
	}
	p, err := json.Marshal(n)
	if err != nil {
		return "", err
	}
	if n.name, err = f.Store.PutSiteNote(ctx, m.id, p); err == nil {
		m.notes = append(m.notes, n)
	}
	return n.name, err
}

// look reads a volume and the notes of its family. It adds the notes about the volume's role that are missing.
func (f *Follower) look(ctx context.Context) (v meta.VolumeMeta, m *family, err error) {
	if v, err = f.Volume.Record(ctx); err != nil {
		return v, nil, err
	}
	site := siteOf(v)
	if m, err = f.readFamily(ctx, site.Family); err != nil {
		return v, nil, err
	}
	if len(m.notes) == 0 {
		volumes, unknown := f.Store.Volumes(ctx)
		m.bare = unknown == nil && len(volumes) == 0
	}
	if !site.Standby && site.Primary.Term > 0 {
		_, err = f.put(ctx, m, note{Kind: promoted, Primary: site.Primary, Backup: site.Applied, Stale: site.Stale})
	}
	switch {
	case err != nil:
	case site.Left.Exists():
		_, err = f.put(ctx, m, note{Kind: demoted, Primary: site.Left.Primary, Backup: site.Left})
	case !site.Left.Volume.IsZero():
		_, err = f.put(ctx, m, note{Kind: yielded, Primary: site.Left.Primary})
	}
	return v, m, err
}

// report tells the primary which backup a standby holds.
func (f *Follower) report(ctx context.Context, v meta.VolumeMeta, m *family) error {
	_, old := m.reports()
	if len(old) >= maxOldReports {
		if err := f.drop(ctx, m, func(n note) bool { return slices.Contains(old, n) }); err != nil {
			return block.Wrap(block.KindOf(err), err,
				"the primary hears no more of this standby until the keys of one site may delete below standby/")
		}
	}
	name, err := f.put(ctx, m, note{Kind: applied, Primary: meta.Primary{Volume: v.ID}, Backup: v.Site.Applied,
		MaxLag: MaxLag(*v.Site), Order: v.Site.Generation})
	if err != nil {
		return block.Wrap(block.KindOf(err), err, "the primary cannot be told how far this standby is")
	}
	// If these keys may not delete, those of the primary may.
	_ = f.drop(ctx, m, func(n note) bool { return n.Volume == v.ID && n.name != name })
	return nil
}

// drop deletes some reports. All other notes stay for good.
func (f *Follower) drop(ctx context.Context, m *family, is func(note) bool) error {
	for _, n := range m.notes {
		if n.Kind == applied && is(n) {
			if err := f.Store.DeleteSiteNote(ctx, m.id, n.name); err != nil {
				return err
			}
		}
	}
	return nil
}

// Watch returns what the store says about the other sites of a primary.
func (f *Follower) Watch(ctx context.Context) (r meta.SiteReport, err error) {
	v, m, err := f.look(ctx)
	if err != nil || v.IsStandby() {
		return r, err
	}
	rival, _ := m.rival(siteOf(v).Primary)
	r.Rival = rival.Cluster
	newest, old := m.reports()
	for _, n := range newest {
		if n.Volume != v.ID && n.Volume != rival.Volume && len(r.Followers) < MaxFollowers {
			r.Followers = append(r.Followers,
				meta.SiteFollower{Cluster: n.Cluster, Applied: n.Backup, MaxLag: n.MaxLag})
		}
	}
	// If these keys may not delete, those of the standby may.
	_ = f.drop(ctx, m, func(n note) bool { return n.Volume == v.ID || slices.Contains(old, n) })
	return r, f.unpin(ctx, v)
}

// Forget deletes the reports of all standbys of a primary, or what a standby has left in the store.
func (f *Follower) Forget(ctx context.Context, v meta.VolumeMeta) error {
	m, err := f.readFamily(ctx, Family(v))
	if err != nil {
		return err
	}
	return cmp.Or(f.unpin(ctx, v), f.drop(ctx, m, func(n note) bool { return !v.IsStandby() || n.Volume == v.ID }))
}

// Source finds a volume in a store by name or UUID. It returns one of its latest backups, and its family. Copies
// of one volume may share the name.
func Source(ctx context.Context, store *backup.Store, name string) (m *backup.Manifest, id block.VolumeID, err error) {
	found, err := store.Select(ctx, name)
	if err != nil {
		return nil, id, err
	}
	families, err := store.Families(ctx)
	if err != nil {
		return nil, id, err
	}
	familyOf := map[block.VolumeID]block.VolumeID{}
	for _, one := range families {
		of, err := (&Follower{Store: store}).readFamily(ctx, one)
		if err != nil {
			return nil, id, err
		}
		for _, n := range of.notes {
			familyOf[n.Volume] = one
		}
	}
	for _, history := range found {
		one := cmp.Or(familyOf[history[0].Volume], history[0].Volume)
		if id = cmp.Or(id, one); id != one {
			return nil, id, store.Ambiguous(name, found)
		}
		all, bad := backup.Manifests(history)
		if len(all) == 0 {
			return nil, id, errors.Join(bad...)
		}
		if last := all[len(all)-1]; m == nil || last.Taken.After(m.Taken) {
			m = last
		}
	}
	return m, id, nil
}
