package meta

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"firn.io/firn/internal/block"
)

const (
	// SitesPrefix, followed by a volume's id, is the key of that volume's SiteReport.
	SitesPrefix = Root + "sites/"
	// StandbySnapshot stands for the snapshot of the backup that a standby has applied, as in db@standby.
	StandbySnapshot = "standby"
)

// Primary is one volume's time as the writable copy. Each promotion begins a higher term.
type Primary struct {
	Term   uint32         `json:"term"`
	Volume block.VolumeID `json:"volume"`
}

// SiteBackup is a backup that a primary has made.
type SiteBackup struct {
	Primary
	ID        block.VolumeID `json:"id"`
	Sequence  uint64         `json:"sequence"`
	SizeBytes int64          `json:"size"`
	// Taken is in seconds since 1970.
	Taken int64 `json:"taken"`
}

// Exists reports whether b names a backup.
func (b SiteBackup) Exists() bool { return !b.ID.IsZero() }

// SiteMeta is the state of a volume that is a standby, or was one. It changes only with VolumeMeta.Settings, so the
// groups know it, and no restored etcd turns a promoted volume back into a standby (S17).
type SiteMeta struct {
	// Store is the name of the store between the sites.
	Store string `json:"store"`
	// Family is the UUID of the first primary. All copies of that volume share it.
	Family block.VolumeID `json:"family"`
	// Standby means that only the follower may attach the volume.
	Standby bool `json:"standby,omitempty"`
	// Primary is whom a standby follows, and the volume itself after its promotion.
	Primary Primary `json:"primary"`
	// Applied is the last backup that was applied whole. Generation is that of the snapshot which holds it.
	Applied    SiteBackup       `json:"applied,omitzero"`
	Generation block.Generation `json:"gen,omitempty"`
	// Misdated is the span of the dates of those backups that precede Applied, but are dated after it.
	Misdated [2]int64 `json:"misdated,omitzero"`
	// Since is the generation in which a primary became this standby, and Base what Generation was then. Its other
	// snapshots from before are not the follower's.
	Since block.Generation `json:"since,omitempty"`
	Base  block.Generation `json:"base,omitempty"`
	// Copy is set from before the first write after that snapshot until the volume equals a backup again.
	Copy SiteCopy `json:"copy,omitzero"`
	// Pinned is the volume on one of whose backups the standby may have a pin.
	Pinned block.VolumeID `json:"pinned,omitzero"`
	// Promoting is the term in which the volume becomes the primary as soon as it equals Applied, or 0.
	Promoting uint32 `json:"promoting,omitempty"`
	// Left is the volume's last term as the primary. It names a backup if the volume was demoted with that one.
	Left SiteBackup `json:"left,omitzero"`
	// Stale is the highest sequence among the volume's own backups from earlier terms.
	Stale uint64 `json:"stale,omitempty"`
	// MaxLag is how many seconds a standby may be behind. 0 derives that from Every, the seconds between backups.
	MaxLag int64 `json:"max_lag,omitempty"`
	Every  int64 `json:"every,omitempty"`
	// ReadOnly is the setting that the volume gets when it is promoted.
	ReadOnly bool `json:"ro,omitempty"`
}

// SiteCopy is a backup that is being written into a standby. If it is the applied one, it comes from its snapshot.
type SiteCopy struct {
	To SiteBackup `json:"to"`
	// DoneBytes is the offset below which the volume is certain to equal To.
	DoneBytes int64 `json:"done,omitempty"`
	// Compare means that nothing is known of the volume's content.
	Compare bool `json:"compare,omitempty"`
	// Began is in seconds since 1970.
	Began int64 `json:"began,omitempty"`
}

// IsStandby reports whether the volume follows the backups of another one.
func (v *VolumeMeta) IsStandby() bool { return v.Site != nil && v.Site.Standby }

// ErrStandby is wrapped by the error that CheckNotStandby returns.
var ErrStandby = errors.New("until then only backups change it")

// CheckNotStandby returns an error of kind ReadOnly if the volume is a standby.
func (v *VolumeMeta) CheckNotStandby() error {
	if !v.IsStandby() {
		return nil
	}
	return block.Wrap(block.ReadOnly, ErrStandby,
		"volume %q is a standby, so read %[1]s@standby, write to a copy from `firn volume clone %[1]s NEW`, or take over with `firn volume promote %[1]s`",
		v.Name)
}

// checkFollower returns an error unless o is the kind of owner that the volume may have.
func (v *VolumeMeta) checkFollower(o OwnerMeta) error {
	switch {
	case !o.Follows:
		return v.CheckNotStandby()
	case v.Trash != nil:
		return block.Errorf(block.Invalid, "volume %q is in the trash", v.Name)
	}
	return nil
}

// findApplied returns the snapshot that holds the backup which a standby has applied last.
func findApplied(ctx context.Context, s Store, v VolumeMeta) (VolumeMeta, Snapshot, error) {
	for {
		all, err := GetSnapshots(ctx, s, v.ID)
		if err != nil {
			return v, Snapshot{}, err
		}
		for _, one := range all.Readable() {
			if one.Generation == v.Site.Generation {
				return v, one, nil
			}
		}
		now, err := GetVolume(ctx, s, v.ID) // it may have applied the next one since
		if err != nil || now.Site == nil || now.Site.Generation == v.Site.Generation {
			return v, Snapshot{}, cmp.Or(err, block.Errorf(block.NotFound,
				"standby %q holds no whole backup yet: `firn volume show %[1]s` says how far it has come", v.Name))
		}
		v = now
	}
}

// SiteReport is what a gateway has last learned about a volume's other sites. It only serves to show and warn.
type SiteReport struct {
	V      int            `json:"v"`
	Volume block.VolumeID `json:"volume"`
	// Problem is why a standby does not advance.
	Problem string `json:"problem,omitempty"`
	// Store is the name of the store that has told of Rival or Followers.
	Store string `json:"store,omitempty"`
	// Rival is the cluster that has promoted its copy although this one is writable.
	Rival     block.ClusterID `json:"rival,omitzero"`
	Followers []SiteFollower  `json:"followers,omitempty"`
}

// SiteFollower is a standby at another site. Its times are in seconds.
type SiteFollower struct {
	Cluster block.ClusterID `json:"cluster"`
	Applied SiteBackup      `json:"applied"`
	MaxLag  int64           `json:"max_lag"`
}

// SitesKey returns the key of a volume's SiteReport.
func SitesKey(volume block.VolumeID) string { return SitesPrefix + volume.String() }

func decodeSiteReport(kv KV) (r SiteReport, err error) {
	if kv.Exists() {
		err = decode(kv, &r, &r.V)
	}
	return r, err
}

// ListSiteReports returns the reports of all volumes that have one.
func ListSiteReports(ctx context.Context, s Store) (map[block.VolumeID]SiteReport, error) {
	all, err := list(ctx, s, SitesPrefix, decodeSiteReport)
	out := map[block.VolumeID]SiteReport{}
	for _, r := range all {
		out[r.Volume] = r
	}
	return out, err
}

// SetSiteReport replaces a volume's report. It writes nothing if that stays the same.
func SetSiteReport(ctx context.Context, s Store, volume block.VolumeID, r SiteReport) error {
	r.V, r.Volume = Format, volume
	value := encode(r)
	op := Put(SitesKey(volume), value, 0)
	if r.Problem == "" && r.Rival == (block.ClusterID{}) && len(r.Followers) == 0 {
		value, op = nil, Delete(SitesKey(volume))
	}
	return attempt(ctx, "note the state of other sites", func() (bool, error) {
		if kv, err := s.Get(ctx, SitesKey(volume)); err != nil || slices.Equal(value, kv.Value) {
			return true, err
		}
		_, kv, err := readVolume(ctx, s, volume)
		if err != nil {
			return false, err
		}
		done, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv)}, Then: []Op{op}})
		return done.Succeeded, err
	})
}

// useStore makes t fail if the store of a new standby is removed meanwhile.
func (site *SiteMeta) useStore(ctx context.Context, s Store, t *Txn) error {
	if site == nil {
		return nil
	}
	cond, op, err := UseBackupStore(ctx, s, site.Store)
	if !slices.ContainsFunc(t.Then, func(other Op) bool { return other.key == op.key }) {
		t.If, t.Then = append(t.If, cond), append(t.Then, op)
	}
	return err
}

// standbysOf names the standbys that follow through a store.
func standbysOf(ctx context.Context, s Store, store string) (users []string, err error) {
	all, err := scanVolumes(ctx, s)
	for _, v := range all {
		if v.IsStandby() && v.Site.Store == store && v.State != Deleting && v.Trash == nil {
			users = append(users, "the standby "+v.Name)
		}
	}
	return users, err
}
