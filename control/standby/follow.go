package standby

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
	"firn.io/firn/tier/backup"
)

// pinAfter is how long a copy goes without a pin. A pruned backup stays whole for a day, so most copies need none.
const pinAfter = time.Hour

// Step does some seconds of a standby's work. done means that it holds the newest backup, or is no standby. An
// error may come with that: then only the report to the primary has failed.
func (f *Follower) Step(ctx context.Context) (done bool, err error) {
	v, err := f.Volume.Record(ctx)
	switch {
	case err != nil || !v.IsStandby():
		return err == nil, err
	case undoing(*v.Site) || v.Site.Promoting != 0:
		return false, f.settle(ctx, v)
	}
	now, m, err := f.look(ctx)
	if err != nil || siteOf(now) != *v.Site {
		return false, err
	}
	unreported := f.report(ctx, v, m)
	if done, err = f.advance(ctx, v, m); done {
		err = unreported
	}
	return done, err
}

// settle takes a step of an undo, or else finishes a promotion. Neither needs the store.
func (f *Follower) settle(ctx context.Context, v meta.VolumeMeta) error {
	return f.attached(ctx, v, func(d Disk) error {
		if undoing(*v.Site) {
			return f.undo(ctx, d)
		}
		return finishPromotion(ctx, d)
	})
}

// advance takes a step towards the newest backup of the present primary.
func (f *Follower) advance(ctx context.Context, v meta.VolumeMeta, m *family) (done bool, err error) {
	site := *v.Site
	head, err := m.head(v)
	switch {
	case err != nil:
		return false, err
	case !site.Pinned.IsZero() && !site.Copy.To.Exists():
		if err := f.unpin(ctx, v); err != nil {
			return false, err
		}
		site.Pinned = block.VolumeID{}
		return false, f.save(ctx, v, site)
	case head != site.Primary && site.Copy.To.Exists():
		return false, f.save(ctx, v, abandoned(site))
	case head != site.Primary:
		if ok, err := f.descends(ctx, m, head, v.ID, site.Applied); !ok {
			return false, cmp.Or(err, errBothWritten(v.Name, site))
		}
		site.Primary = head
		return false, f.save(ctx, v, site)
	}
	target, err := f.target(ctx, m, site)
	switch {
	case err != nil:
		return false, err
	case !site.Copy.To.Exists() && target.ID == site.Applied.ID:
		return true, nil
	}
	return false, f.attached(ctx, v, func(d Disk) error {
		err := f.apply(ctx, d, cmp.Or(site.Copy.To, target))
		hopeless := isLost(err) || errors.Is(err, block.NoSpace) && site.Applied.Exists()
		if hopeless && site.Copy.To.Exists() && target.ID != site.Copy.To.ID {
			return d.Save(ctx, abandoned(siteOf(d.Record()))) // the newer backup may be whole, or smaller
		}
		if isLost(err) && m.has(demoted, site.Primary) {
			return block.Wrap(block.KindOf(err), err,
				"only the demoted volume has all writes, so promote it, run `firn backup verify`, and demote it again")
		}
		if isLost(err) {
			return block.Wrap(block.KindOf(err), err,
				"standby %q stays as it is until the primary makes a whole backup, as it does after `firn backup verify`",
				v.Name)
		}
		return err
	})
}

func (f *Follower) save(ctx context.Context, v meta.VolumeMeta, site meta.SiteMeta) error {
	return f.attached(ctx, v, func(d Disk) error { return d.Save(ctx, site) })
}

func isLost(err error) bool {
	return errors.Is(err, block.NotFound) || errors.Is(err, block.Corrupt) || errors.Is(err, tier.ErrArchived)
}

func undoing(site meta.SiteMeta) bool { return site.Applied.Exists() && site.Copy.To == site.Applied }

// abandoned returns the state of a standby whose content since the applied backup is of no use.
func abandoned(site meta.SiteMeta) meta.SiteMeta {
	site.Copy = meta.SiteCopy{To: site.Applied, Compare: !site.Applied.Exists()}
	return site
}

// head returns the primary that a standby should follow.
func (m *family) head(v meta.VolumeMeta) (meta.Primary, error) {
	all := m.primaries(v.Site.Primary)
	if len(all) == 0 {
		return v.Site.Primary, nil
	}
	if second, tied := m.rival(all[0]); tied {
		first, _ := m.find(promoted, all[0])
		return all[0], block.Errorf(block.Busy,
			"volume %q was promoted in the clusters %.8s and %.8s: run `firn volume follow --force` in the one that is to give way",
			v.Name, first.Cluster, second.Cluster)
	}
	return all[0], nil
}

// target returns the newest content of the primary that a standby follows.
func (f *Follower) target(ctx context.Context, m *family, site meta.SiteMeta) (meta.SiteBackup, error) {
	if last, ok := m.find(demoted, site.Primary); ok && last.Backup.Exists() {
		return last.Backup, nil
	}
	newest, err := f.tail.Newest(ctx, f.Store, site.Primary.Volume)
	if err != nil {
		return site.Applied, err
	}
	begun, known := m.find(promoted, site.Primary)
	same := site.Applied.Exists() && site.Applied.Primary == site.Primary
	switch {
	case newest != nil && (site.Primary.Term == 0 || known && newest.Sequence > begun.Stale):
		b := backupOf(site.Primary, newest)
		if same && !succeeds(b, site) {
			return site.Applied, nil // never go back, whatever the store has lost
		}
		return b, nil
	case !same && begun.Backup.Exists():
		return begun.Backup, nil
	}
	return site.Applied, block.Errorf(block.NotFound,
		"%s has no backup of the primary: see that the store is mounted, and back the primary up", f.Store)
}

// succeeds reports whether b was made after the applied backup, which is of the same primary. The sequences of
// deleted backups are used again, so a date that no earlier backup had counts, too.
func succeeds(b meta.SiteBackup, site meta.SiteMeta) bool {
	return b.Sequence > site.Applied.Sequence ||
		b.Taken > site.Applied.Taken && (b.Taken < site.Misdated[0] || b.Taken > site.Misdated[1])
}

// descends reports whether the history of the primary p has every write that the volume self holds in its backup b.
func (f *Follower) descends(ctx context.Context, m *family, p meta.Primary, self block.VolumeID,
	b meta.SiteBackup) (bool, error) {
	if !b.Exists() || b.Primary == p {
		return true, nil
	}
	for range m.notes { // forged notes may form a circle
		begun, ok := m.find(promoted, p)
		switch fork := begun.Backup; {
		case !ok:
			return false, nil
		case fork.Primary != b.Primary:
			p = fork.Primary
		// Sequences begin again in a store that has lost a volume's backups. Nothing is later than one's own last one.
		case fork.ID == b.ID || fork.Sequence > b.Sequence && fork.Taken >= b.Taken && b.Volume != self:
			return true, nil
		default: // a primary that comes back makes backups, even if nobody writes
			return f.equal(ctx, fork, b)
		}
	}
	return false, nil
}

// equal reports whether two backups are certain to have the same content.
func (f *Follower) equal(ctx context.Context, a, b meta.SiteBackup) (bool, error) {
	first, noFirst := f.manifest(ctx, a)
	second, noSecond := f.manifest(ctx, b)
	err := cmp.Or(noFirst, noSecond)
	if err == nil {
		err = f.Store.Diff(ctx, first, second, 0, second.SizeBytes, func(int64, int64, bool) error { return errEnough })
	}
	if isLost(err) || errors.Is(err, errEnough) {
		return false, nil
	}
	return err == nil && a.SizeBytes == b.SizeBytes, err
}

func errBothWritten(name string, site meta.SiteMeta) error {
	return block.Errorf(block.Busy,
		"both sites were written: volume %q has changes that the other one lacks; to keep them as a snapshot and follow anyway, run `firn volume follow %s %[1]s --force`",
		name, site.Store)
}

// apply writes some more of a backup into the volume, and commits it when all is there.
func (f *Follower) apply(ctx context.Context, d Disk, to meta.SiteBackup) error {
	site := siteOf(d.Record())
	c, err := f.newCopy(ctx, d, to)
	if err != nil {
		return err
	}
	if !site.Copy.To.Exists() {
		if err := d.Guard(ctx, c.next); err != nil {
			return err
		}
		if err := c.fits(ctx); err != nil {
			return err
		}
		if site.Stale, err = f.stale(ctx, site); err != nil {
			return err
		}
		site.Copy.To, site.Copy.Began = to, f.Now().Unix()
		if err := d.Save(ctx, site); err != nil {
			return err
		}
	}
	if err := f.pin(ctx, d, c.next); err != nil {
		return err
	}
	if done, err := f.copySome(ctx, d, c.next.SizeBytes, c.batch); !done {
		return err
	}
	return f.commit(ctx, d, c.next)
}

// stale returns the new value of site.Stale. A backup that was running may have ended since the volume was demoted.
func (f *Follower) stale(ctx context.Context, site meta.SiteMeta) (uint64, error) {
	if site.Left.Volume.IsZero() {
		return site.Stale, nil
	}
	last, err := f.own.Newest(ctx, f.Store, site.Left.Volume)
	if last == nil {
		return site.Stale, err
	}
	return max(site.Stale, last.Sequence), nil
}

// pin keeps prune from taking a backup whose copy takes long. The state says so first, so that no pin is forgotten.
func (f *Follower) pin(ctx context.Context, d Disk, m *backup.Manifest) error {
	v := d.Record()
	site := siteOf(v)
	if f.pinned == m.ID || f.Now().Sub(time.Unix(site.Copy.Began, 0)) < pinAfter {
		return nil
	}
	site.Pinned = m.Volume
	if err := d.Save(ctx, site); err != nil {
		return err
	}
	err := f.Store.Pin(ctx, m, backup.Holder{Volume: v.ID,
		What: "the standby " + v.Name + " in cluster " + f.Cluster.String()})
	if err != nil && !errors.Is(err, block.Denied) { // keys that only read do without
		return err
	}
	f.pinned = m.ID
	return nil
}

func (f *Follower) unpin(ctx context.Context, v meta.VolumeMeta) error {
	if f.pinned = (backup.ID{}); siteOf(v).Pinned.IsZero() {
		return nil
	}
	return f.Store.Unpin(ctx, v.Site.Pinned, v.ID)
}

// commit makes the backup that the volume now equals the applied one. Its snapshot is named like that of a backup,
// so the first backup after a promotion removes it.
func (f *Follower) commit(ctx context.Context, d Disk, m *backup.Manifest) error {
	name := meta.BackupSnapshotPrefix + m.ID.String()
	if err := tidy(ctx, d, name); err != nil { // an interrupted commit may have left that name
		return err
	}
	taken, err := d.Take(ctx, name)
	if err != nil {
		return err
	}
	site := siteOf(d.Record())
	site.Applied, site.Generation, site.Copy = site.Copy.To, taken.Generation, meta.SiteCopy{}
	site.Applied.SizeBytes, site.ReadOnly, site.Every = m.SizeBytes, m.Settings.ReadOnly, m.Settings.Policy.EverySeconds
	site.Misdated = f.tail.Misdated(m)
	if err := d.Save(ctx, site); err != nil {
		return err
	}
	return tidy(ctx, d, "")
}

// ofFollower reports whether a snapshot is certain to be that of a backup in the standby's store (O1). A former primary
// may also have some for other stores, and some that only have such a name.
func ofFollower(one meta.Snapshot, all []meta.Snapshot, site meta.SiteMeta) bool {
	switch _, named := meta.BackupOf(one.Name); {
	case !named:
		return false
	case one.Store == "":
		return one.Generation >= site.Since || one.Generation == site.Base
	}
	return slices.ContainsFunc(all,
		func(s meta.Snapshot) bool { return s.Generation == site.Base && s.Store == one.Store })
}

// tidy removes the follower's snapshots, and any that has the name of the next one. That of the applied backup stays,
// and those in use stay until the next time.
func tidy(ctx context.Context, d Disk, next string) error {
	all, err := d.Snapshots(ctx)
	site := siteOf(d.Record())
	for _, one := range all {
		if one.Generation != site.Generation && (one.Name == next || ofFollower(one, all, site)) {
			// A later one may be that of a gateway which has taken over. Remove is not fenced, but Save is.
			if one.Generation > site.Generation {
				if err := d.Save(ctx, site); err != nil {
					return err
				}
			}
			if err := d.Remove(ctx, one); err != nil && !errors.Is(err, block.Busy) {
				return err
			}
		}
	}
	return err
}

// findSnapshot returns the snapshot that meets a condition. The error has kind NotFound if there is none.
func findSnapshot(ctx context.Context, d Disk, is func(meta.Snapshot) bool) (meta.Snapshot, error) {
	all, err := d.Snapshots(ctx)
	if i := slices.IndexFunc(all, is); i >= 0 {
		return all[i], nil
	}
	return meta.Snapshot{}, cmp.Or(err, block.Errorf(block.NotFound,
		"the catalog does not list the snapshot of the last backup of %q: after a restore of etcd, wait a minute",
		d.Record().Name))
}

func appliedSnapshot(ctx context.Context, d Disk) (meta.Snapshot, error) {
	return findSnapshot(ctx, d, func(s meta.Snapshot) bool { return s.Generation == siteOf(d.Record()).Generation })
}
