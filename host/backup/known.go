package backup

import (
	"context"
	"errors"
	"net/url"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	store "firn.io/firn/tier/backup"
)

// knownBackups is what a cluster knows of its backups, with the store that is checked against it (O3).
// The cluster is asked before the store, so that a backup which ends meanwhile does not look lost.
type knownBackups struct {
	image.Remote
	store *store.Store
	// url is the store's URL as it was before the first request. The store's own URL may change if that
	// request reveals that the bucket is in another region.
	url string
	// all has the last backups in all stores.
	all []*api.LastBackup
	// older is set if the gateway is of a build that knows only their times.
	older bool
	// responded is set if the cluster could be asked.
	responded bool
}

// lastBackups asks the cluster for the last backup of each volume in each store.
func lastBackups(ctx context.Context, r image.Remote) (all []*api.LastBackup, older bool, err error) {
	response, err := progress.Call(ctx, r, "asking the cluster for its backups", r.Client.Backups.ListBackups,
		&api.ListBackupsRequest{})
	if !errors.Is(err, block.Unsupported) {
		return response.GetBackups(), false, err
	}
	volumes, err := listVolumes(ctx, r)
	for _, v := range volumes {
		for _, b := range v.Backups {
			all = append(all, &api.LastBackup{VolumeId: v.Id, Volume: v.Name, Store: b.Store, Taken: b.Taken})
		}
	}
	return all, true, err
}

// queryCluster returns what the cluster knows. With an error, that is nothing.
func queryCluster(ctx context.Context, r image.Remote, s *store.Store) (k *knownBackups, err error) {
	k = &knownBackups{Remote: r, store: s, url: s.String()}
	k.all, k.older, err = lastBackups(ctx, r)
	k.responded = err == nil
	return k, err
}

// optionalTime is how long a command that needs no cluster waits for its answer.
const optionalTime = 5 * time.Second

// queryAnyCluster is like queryCluster, for commands that need no cluster. Nobody need be at the
// default address. If another one does not answer, the user is told.
func queryAnyCluster(ctx context.Context, r image.Remote, s *store.Store) *knownBackups {
	if r.Client == nil {
		return &knownBackups{Remote: r, store: s, url: s.String()}
	}
	ctx, cancel := context.WithTimeout(ctx, optionalTime)
	defer cancel()
	k, err := queryCluster(ctx, r, s)
	addr := r.Client.Gateway()
	if err != nil && (addr != api.DefaultAPI || errors.Is(ctx.Err(), context.DeadlineExceeded)) {
		WarnUnreachable(r, addr)
	}
	return k
}

// WarnUnreachable says what follows if work that needs no cluster cannot ask the one at addr.
func WarnUnreachable(r progress.Reporter, addr string) {
	r.Warn("the cluster at " + addr + " cannot be asked, so a lost last backup would go unnoticed")
}

// sameStore reports whether two URLs, as stores print them, lead to the same place.
func sameStore(a, b string) bool { return a == b || canonicalURL(a) == canonicalURL(b) }

// canonicalURL returns a store's URL without what differs between its spellings: symbolic links, the
// region, and the endpoint's case and scheme. At Amazon, the endpoint follows from the region.
func canonicalURL(address string) string {
	if dir, ok := strings.CutPrefix(address, "file://"); ok {
		if plain, err := url.PathUnescape(dir); err == nil { // older builds wrote paths without escapes
			dir = plain
		}
		if real, err := filepath.EvalSymlinks(dir); err == nil {
			dir = real
		}
		return "file://" + dir
	}
	bucket, query, _ := strings.Cut(address, "?")
	values, _ := url.ParseQuery(query) // what cannot be read names no endpoint
	_, host, _ := strings.Cut(strings.ToLower(values.Get("endpoint")), "://")
	if strings.HasSuffix(host, ".amazonaws.com") && strings.HasPrefix(host, "s3.") {
		host = "amazonaws.com"
	}
	return bucket + "?" + strings.Replace(host, "localhost", "127.0.0.1", 1)
}

func (k *knownBackups) here(last *api.LastBackup) bool { return sameStore(last.Store, k.url) }

// of returns the complete backups in the store for which wanted holds.
func (k *knownBackups) of(wanted func(*api.LastBackup) bool) []*api.LastBackup {
	return slices.DeleteFunc(slices.Clone(k.all), func(last *api.LastBackup) bool {
		return last.Taken == 0 || !wanted(last) || !k.here(last)
	})
}

// expects reports whether the cluster has heard of a volume's backups to the store.
func (k *knownBackups) expects(volume string) bool {
	return slices.ContainsFunc(k.all,
		func(last *api.LastBackup) bool { return last.VolumeId == volume && k.here(last) })
}

// urlFor returns the spelling of the store's URL under which the cluster keeps a volume's backups.
func (k *knownBackups) urlFor(volume string) string {
	spelled := k.url
	for _, last := range k.all {
		if last.VolumeId == volume && k.here(last) {
			if spelled = last.Store; spelled == k.url {
				break
			}
		}
	}
	return spelled
}

// knownOf converts the cluster's answer. What is no UUID stays zero, as if it were unknown.
func knownOf(last *api.LastBackup) store.Known {
	b := store.Known{Sequence: last.Sequence, Taken: time.Unix(last.Taken, 0)}
	b.Volume, _ = block.ParseUUID(last.VolumeId)
	b.ID, _ = block.ParseUUID(last.Id)
	return b
}

// check looks for a backup in the store, and tells the cluster if it knows no better. verified has the backups that
// were read whole just now.
func (k *knownBackups) check(ctx context.Context, last *api.LastBackup, verified []store.Verified) (store.Fate, error) {
	b := knownOf(last)
	fate, newest, err := k.store.Locate(ctx, b)
	if err != nil {
		return fate, err
	}
	lost := api.BackupMissing
	switch fate {
	case store.Ended:
		k.replace(ctx, last, newest)
		return fate, nil
	case store.Unreadable:
		lost = api.BackupDamaged
	case store.Kept:
		damaged := last.Lost == api.BackupDamaged
		for _, v := range verified {
			if b.Is(store.Entry{Volume: v.Volume, ID: v.ID, Taken: v.Taken}) {
				damaged = v.Err != nil
			}
		}
		if lost = ""; damaged {
			lost = api.BackupDamaged
		}
	}
	if lost != last.Lost {
		k.correct(ctx, last, &api.LastBackup{Taken: last.Taken, Id: last.Id, Sequence: last.Sequence, Lost: lost})
	}
	return fate, nil
}

// replace tells the cluster that another backup is the last one, or none if newest is nil.
func (k *knownBackups) replace(ctx context.Context, last *api.LastBackup, newest *store.Entry) (told bool) {
	is := &api.LastBackup{}
	if newest != nil {
		is.Taken, is.Id, is.Sequence = newest.Taken.Unix(), newest.ID.String(), newest.Manifest.Sequence
	}
	return k.correct(ctx, last, is)
}

// correct tells the cluster what the store has in place of a backup. If that fails, the next check repeats it.
func (k *knownBackups) correct(ctx context.Context, was, is *api.LastBackup) (told bool) {
	ctx, cancel := context.WithTimeout(ctx, optionalTime)
	defer cancel()
	_, err := k.Client.Backups.CorrectBackup(ctx, &api.CorrectBackupRequest{Was: was, Is: is})
	return err == nil
}

// lost returns an error of kind Corrupt if that fate means that the store lacks a backup, and otherwise nil.
func (k *knownBackups) lost(last *api.LastBackup, fate store.Fate) error {
	at := time.Unix(last.Taken, 0).Local().Format(minutes)
	switch fate {
	case store.Missing:
		return block.Errorf(block.Corrupt, "%s has lost the last backup of %s, of %s", k.url, last.Volume, at)
	case store.Bare:
		return block.Errorf(block.Corrupt,
			"%s has lost all backups of %s, up to that of %s, unless it is not mounted", k.url, last.Volume, at)
	}
	return nil
}

// recognize returns an error if the cluster has made backups in the store, and the store has no trace of any.
func (k *knownBackups) recognize(ctx context.Context) error {
	made := k.of(func(*api.LastBackup) bool { return true })
	if len(made) == 0 {
		return nil
	}
	volumes, err := k.store.Volumes(ctx)
	if err != nil {
		return err
	}
	for _, last := range made {
		if b := knownOf(last); slices.Contains(volumes, b.Volume) {
			if fate, _, err := k.store.Locate(ctx, b); err != nil || fate != store.Bare {
				return err
			}
		}
	}
	return block.Errorf(block.Unavailable,
		"%s has none of the backups that this cluster has made there, such as that of %s of %s: it is not mounted, or was emptied. Mount it, or start anew there with --full",
		k.url, made[0].Volume, time.Unix(made[0].Taken, 0).Local().Format(minutes))
}

// losses returns an error for each last backup that the store lacks, among those for which wanted holds.
func (k *knownBackups) losses(ctx context.Context, wanted func(*api.LastBackup) bool,
	verified []store.Verified) (out []error, err error) {
	var volumes []block.VolumeID
	for _, last := range k.all {
		if last.Taken == 0 || !wanted(last) {
			continue
		}
		var fate store.Fate
		if k.here(last) {
			fate, err = k.check(ctx, last, verified)
		} else {
			if volumes == nil {
				volumes, err = k.store.Volumes(ctx)
			}
			if b := knownOf(last); err == nil && slices.Contains(volumes, b.Volume) {
				fate, err = k.elsewhere(ctx, b)
			}
		}
		if err != nil {
			return nil, err
		}
		if lost := k.lost(last, fate); lost != nil {
			out = append(out, lost)
		}
	}
	return out, nil
}

// elsewhere returns the fate of a backup that was made under another URL. That counts only if it has left a sign in
// this store, which was then moved, or has two addresses. It may also be a copy, so the cluster is not told.
func (k *knownBackups) elsewhere(ctx context.Context, b store.Known) (store.Fate, error) {
	begun, err := k.store.Begun(ctx, b.Volume, []store.ID{b.ID})
	if err != nil || !begun[0] {
		return store.Kept, err
	}
	fate, _, err := k.store.Locate(ctx, b)
	return fate, err
}

// named returns a test for the volume that text names in the cluster, and for those with these UUIDs.
func named(text string, volumes ...block.VolumeID) func(*api.LastBackup) bool {
	return func(last *api.LastBackup) bool {
		return strings.EqualFold(last.Volume, text) || strings.EqualFold(last.VolumeId, text) ||
			slices.Contains(volumes, knownOf(last).Volume)
	}
}

// warnOfLoss warns if the store has lost the last backup of the volume that a restore has asked for. m is the backup
// that it has found instead, or nil. A lost backup never keeps an older one from being restored.
func (k *knownBackups) warnOfLoss(ctx context.Context, volume string, m *store.Manifest) {
	wanted, instead := named(volume), ""
	if m != nil {
		wanted, instead = named(volume, m.Volume), ". This restores that of "+m.Taken.Local().Format(minutes)
	}
	lost, _ := k.losses(ctx, wanted, nil) // if the store fails, so will the restore
	for _, why := range lost {
		k.Warnf("%v%s", why, instead)
	}
	if m != nil {
		k.warnOfStranger(ctx, m)
	}
}

// warnOfStranger warns if m claims to follow the last backup that the cluster has made, which the store still has.
// Whoever may add objects can write such a manifest.
func (k *knownBackups) warnOfStranger(ctx context.Context, m *store.Manifest) {
	for _, last := range k.of(named("", m.Volume)) {
		b := knownOf(last)
		if b.Sequence == 0 || b.ID == m.ID || m.Sequence < b.Sequence && (m.Sequence > 0 || !m.Taken.After(b.Taken)) {
			continue
		}
		if fate, _, err := k.store.Locate(ctx, b); err == nil && fate == store.Kept {
			k.Warnf("this restores backup %s, but the last one of %s that the cluster knows is of %s: for that one, write %s in place of the volume",
				m.ID.Short(), last.Volume, b.Taken.Local().Format(minutes), b.ID.Short())
		}
	}
}

// notifyRemoved tells the cluster, if one answers, that backups of a volume were removed on purpose.
// The notes about them must still be in the store. told reports that the cluster knows the volume's
// backups there, and counts on none that is gone. If all were meant, one that was lost before counts as
// removed, too.
func notifyRemoved(ctx context.Context, r image.Remote, s *store.Store, volume block.VolumeID, all bool) (told bool) {
	k := queryAnyCluster(ctx, r, s)
	for _, last := range k.of(named("", volume)) {
		fate, newest, err := s.Locate(ctx, knownOf(last))
		switch {
		case err != nil:
			return false
		case fate == store.Kept:
			told = true
		case fate == store.Ended, fate != store.Unreadable && (all || last.Id == ""): // no note matches an unknown id
			told = k.replace(ctx, last, newest)
		default:
			return false
		}
		if !told {
			return false
		}
	}
	return told
}
