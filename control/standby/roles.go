package standby

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// Consent says what a promotion may do without.
type Consent struct {
	// Force does without the demotion of the primary.
	Force bool
	// AsIs does without that, without newer backups, and without the store.
	AsIs bool
}

// Promote takes a step towards making a standby writable.
func (f *Follower) Promote(ctx context.Context, c Consent) (done bool, err error) {
	v, err := f.Volume.Record(ctx)
	switch site := siteOf(v); {
	case err != nil:
		return false, err
	case !site.Standby:
		if !c.AsIs {
			_, _, _ = f.look(ctx) // Watch repeats the note if this fails
		}
		return true, nil
	case site.Promoting != 0:
		return false, f.settle(ctx, v)
	case c.AsIs:
		return false, f.beginPromotion(ctx, v, nextTerm(site, &family{}))
	}
	v, m, err := f.look(ctx)
	if err != nil || !v.IsStandby() {
		return false, orAsIs(v, err)
	}
	head, err := m.head(v)
	switch {
	case err != nil:
		return false, err
	case !c.Force && !m.has(demoted, head):
		return false, errNotDemoted(v, m, head)
	case undoing(*v.Site) || v.Site.Promoting != 0:
		return false, f.settle(ctx, v)
	}
	if done, err := f.advance(ctx, v, m); !done {
		return false, orAsIs(v, err)
	}
	// This site knows of its own demotion even at an empty mount point, which shows no promotion either.
	if !c.Force && head.Volume == v.ID {
		if _, err := f.manifest(ctx, v.Site.Applied); err != nil {
			return false, block.Wrap(block.KindOf(err), err,
				"the store may hide a promotion of %q (mount it or, if no other site was promoted, add --force)",
				v.Name)
		}
	}
	term := nextTerm(*v.Site, m)
	if err := f.claim(ctx, v, m, term); err != nil && !c.Force {
		return false, err
	}
	return false, f.beginPromotion(ctx, v, term)
}

func errNotDemoted(v meta.VolumeMeta, m *family, head meta.Primary) error {
	where := "is still writable at its first site"
	if n, ok := m.find(promoted, head); ok {
		where = fmt.Sprintf("was promoted in cluster %.8s", n.Cluster)
	}
	return block.Errorf(block.Busy,
		"volume %q %s: run `firn volume demote` there or, if that site is gone, add --force, which does without the writes since its last backup",
		v.Name, where)
}

// orAsIs adds the way out to an error that keeps a standby from catching up.
func orAsIs(v meta.VolumeMeta, err error) error {
	if err == nil || errors.Is(err, ErrContended) || !siteOf(v).Applied.Exists() {
		return err
	}
	return block.Wrap(block.KindOf(err), err,
		"standby %q cannot catch up (--as-is promotes its backup of %s, without any later writes)", v.Name,
		time.Unix(v.Site.Applied.Taken, 0).UTC().Format("2006-01-02 15:04:05 UTC"))
}

func nextTerm(site meta.SiteMeta, m *family) uint32 {
	term := max(site.Primary.Term, site.Applied.Term, site.Left.Term)
	for _, n := range m.notes {
		if n.Kind == promoted {
			term = max(term, n.Term)
		}
	}
	return term + 1
}

// claim writes a note, and then looks for those of others. So of two standbys, at most one finds none.
func (f *Follower) claim(ctx context.Context, v meta.VolumeMeta, m *family, term uint32) error {
	refuse := func(m *family) error {
		for _, n := range m.notes {
			if n.Volume != v.ID && n.Term >= term {
				return block.Errorf(block.Busy,
					"volume %q is being promoted in cluster %.8s, too: add --force only if it has stayed a standby there",
					v.Name, n.Cluster)
			}
		}
		return nil
	}
	if err := refuse(m); err != nil {
		return err
	}
	if _, err := f.put(ctx, m, note{Kind: claimed, Primary: meta.Primary{Term: term, Volume: v.ID}}); err != nil {
		return block.Wrap(block.KindOf(err), err, "the other sites cannot be told (--force does without that)")
	}
	m, err := f.readFamily(ctx, m.id)
	if err != nil {
		return err
	}
	return refuse(m)
}

// beginPromotion decides the promotion. From here on, any Step finishes it.
func (f *Follower) beginPromotion(ctx context.Context, v meta.VolumeMeta, term uint32) error {
	if !v.Site.Applied.Exists() {
		return block.Errorf(block.Invalid,
			"standby %q holds no whole backup yet: wait for that, or use `firn restore --live`", v.Name)
	}
	return f.attached(ctx, v, func(d Disk) error {
		site := siteOf(d.Record())
		if site.Promoting = term; site.Copy.To.Exists() {
			site = abandoned(site)
		}
		return d.Save(ctx, site)
	})
}

// finishPromotion opens a volume that equals its applied backup to clients.
func finishPromotion(ctx context.Context, d Disk) error {
	v := d.Record()
	site := *v.Site
	snapshot, err := appliedSnapshot(ctx, d)
	if err == nil {
		err = cmp.Or(tidy(ctx, d, ""), d.BeginAs(ctx, site.Applied, snapshot))
	}
	if err != nil {
		return err
	}
	site.Standby, site.Primary, site.Promoting = false, meta.Primary{Term: site.Promoting, Volume: v.ID}, 0
	return d.Save(ctx, site)
}

// Demote turns a primary into a standby of whichever copy is promoted next. It is done only if the volume has not
// changed since its last backup, and otherwise changes nothing.
func (f *Follower) Demote(ctx context.Context, store string) (done bool, err error) {
	v, m, err := f.look(ctx)
	if err != nil || v.IsStandby() {
		return err == nil, err
	}
	if rival, ok := m.rival(siteOf(v).Primary); ok {
		return false, block.Errorf(block.Busy,
			"volume %q was promoted in cluster %.8s already: follow that with `firn volume follow %s %[1]s`", v.Name,
			rival.Cluster, store)
	}
	err = f.attached(ctx, v, func(d Disk) error {
		site, written, err := f.asStandby(ctx, d, store)
		if err != nil || written || site.Applied.Primary != site.Primary {
			return err
		}
		site.Left, done = site.Applied, true
		return d.Save(ctx, site)
	})
	if err == nil && done {
		_, _, err = f.look(ctx)
	}
	return done && err == nil, err
}

// asStandby returns the state in which a primary would be a standby that has applied its own last backup. written
// means that it may have changed since.
func (f *Follower) asStandby(ctx context.Context, d Disk, store string) (site meta.SiteMeta, written bool, err error) {
	v := d.Record()
	site = siteOf(v)
	site.Store, site.Standby, site.ReadOnly = store, true, v.ReadOnly
	last, err := f.own.Newest(ctx, f.Store, v.ID)
	if err != nil {
		return site, false, err
	}
	var snapshot meta.Snapshot
	if last != nil && (site.Primary.Term == 0 || last.Sequence > site.Stale) {
		site.Applied, site.Stale = backupOf(site.Primary, last), last.Sequence
		site.Every, site.Misdated = last.Settings.Policy.EverySeconds, f.own.Misdated(last)
		snapshot, err = findSnapshot(ctx, d, func(s meta.Snapshot) bool { return s.ID == last.Snapshot })
	} else {
		snapshot, err = appliedSnapshot(ctx, d)
	}
	site.Since, site.Base = v.Generation, snapshot.Generation
	if site.Generation = snapshot.Generation; err == nil {
		var changes Mapper
		if _, changes, err = d.Open(ctx, snapshot); err == nil {
			err = eachExtent(ctx, changes, 0, v.SizeBytes,
				func(int64, int64, block.ExtentState) error { return errEnough })
		}
	}
	if errors.Is(err, block.NotFound) {
		site.Applied, site.Generation = meta.SiteBackup{}, 0
		return site, true, nil
	}
	return site, err != nil || v.SizeBytes != site.Applied.SizeBytes, unlessEnough(err)
}

// Rejoin makes an existing copy follow the present primary. If the copy has writes that the primary lacks, that takes
// force, and kept names a snapshot with them. maxLag is in seconds; 0 leaves it as it is.
func (f *Follower) Rejoin(ctx context.Context, store string, maxLag int64, force bool) (kept string, err error) {
	v, m, err := f.look(ctx)
	if err != nil {
		return "", err
	}
	site := siteOf(v)
	head, err := m.successor(v, force)
	switch {
	case err != nil:
		return "", err
	case site.Standby && (head == site.Primary || !force):
		if site.Store, site.MaxLag = store, cmp.Or(maxLag, site.MaxLag); site == *v.Site {
			return "", nil
		}
		return "", f.save(ctx, v, site)
	case site.Copy.To.Exists() || site.Promoting != 0: // a snapshot must not hold half a backup
		_, err := f.Step(ctx)
		return "", cmp.Or(err, ErrContended)
	}
	err = f.attached(ctx, v, func(d Disk) (err error) {
		written := false
		if !site.Standby {
			if site, written, err = f.asStandby(ctx, d, store); err != nil {
				return err
			}
		}
		if site.Primary.Volume == v.ID {
			site.Left = meta.SiteBackup{Primary: site.Primary}
		}
		descends, err := f.descends(ctx, m, head, v.ID, site.Applied)
		switch {
		case err != nil:
			return err
		case descends && !written:
		case !force:
			return errBothWritten(v.Name, site)
		default:
			kept = fmt.Sprintf("before-follow-%d", d.Record().Generation)
			if _, err := d.Take(ctx, kept); err != nil {
				return err
			}
		}
		if site.Store, site.Primary, site.MaxLag = store, head, cmp.Or(maxLag, site.MaxLag); written {
			site = abandoned(site)
		}
		return d.Save(ctx, site)
	})
	return kept, err
}

// successor returns the primary that v would follow.
func (m *family) successor(v meta.VolumeMeta, force bool) (meta.Primary, error) {
	if v.IsStandby() {
		head, tied := m.head(v)
		if rival, ok := m.rival(v.Site.Primary); tied != nil && force && ok && v.Site.Primary.Volume == v.ID {
			return rival.Primary, nil // it was demoted before it heard of the other promotion
		}
		return head, tied
	}
	own := siteOf(v).Primary
	others := slices.DeleteFunc(m.primaries(own), func(p meta.Primary) bool { return p == own })
	switch {
	case len(others) == 0 || others[0].Volume == v.ID || others[0].Term < own.Term && m.has(demoted, others[0]):
		return own, block.Errorf(block.Invalid,
			"volume %q is the primary: run this at the other site, or hand over with `firn volume demote %[1]s`",
			v.Name)
	case others[0].Term <= own.Term && !force:
		return own, block.Errorf(block.Busy,
			"volume %q was promoted here: --force gives way to the other site, and keeps this one's changes as a snapshot",
			v.Name)
	}
	return others[0], nil
}
