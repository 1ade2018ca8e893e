//go:build e2e || system || long

package life

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"firn.io/firn/api"
)

// withSites marks operations that are drawn only where there are two sites.
func withSites(all []operation) []operation {
	for i := range all {
		all[i].theme, all[i].costly = sites, true
	}
	return all
}

func (w *world) hasPolicy(v *volume) bool { return w.seen.byID(v.id).BackupPolicy.GetStore() != "" }

// dueByPolicy says what a volume's policy has yet to do, or returns "". Policies run once a day here, so they rest
// after their first backup and their first upkeep.
func (w *world) dueByPolicy(v *api.Volume) string {
	p, b := v.BackupPolicy, find(v.Backups, func(b *api.VolumeBackup) bool { return b.ByPolicy })
	w.pruned[v.Id] = w.pruned[v.Id] || p.GetKeep() != ""
	if b == nil || v.RevertingTo != "" || p.Verified != 0 && p.UpkeepError == "" {
		return ""
	}
	return fmt.Sprintf("the policy of %s is not done: %v; %v", v.Name, p, b)
}

// backsUp returns a check that the step has made a backup of each volume, and all at one instant.
func (w *world) backsUp(all ...*volume) func(*outcome) {
	return func(o *outcome) {
		instants := map[time.Time]int{}
		for _, b := range w.backups {
			if b.step == w.number && find(all, func(v *volume) bool { return v.id == b.volume }) != nil &&
				b.condition == whole {
				instants[b.taken]++
			}
		}
		if !o.paired && slices.Max(append(slices.Collect(maps.Values(instants)), 0)) < len(all) {
			w.report(badBackup, "the backups of %d volumes are from %v", len(all), instants)
		}
	}
}

func setsPolicy(w *world, d dice) *step {
	fits := func(v *volume) bool { return !w.hasPolicy(v) && !v.locked && !w.seen.byID(v.id).Unfinished }
	v := w.preferred(d, func(v *volume) bool { return w.copies[v.id] != nil }, fits)
	if v == nil {
		return nil
	}
	s := &step{args: []string{"volume", "set", v.name}, subject: v, sure: true, check: w.backsUp(v)}
	if other := w.volume(d, fits, func(o *volume) bool { return o != v }); other != nil && d.oneIn(3) {
		s.args, s.check = append(s.args, other.name, fmt.Sprint("group=g", w.stamp())), w.backsUp(v, other)
	}
	s.args = append(s.args, "backup="+offsite, "every=1d", pick(d, "keep=all", "keep=7d,4w"))
	return s
}

var storeOperations = withSites([]operation{
	{name: "store add", weight: 1, plan: func(w *world, _ dice) *step {
		return &step{args: []string{"store", "add", "spare", w.store.url("spare/")}, usesGateway: true}
	}},
	{name: "store ls", weight: 1, plan: shows("store ls")},
	{name: "store test", weight: 1, plan: shows("store test " + offsite)},
	{name: "store set", weight: 2, plan: func(w *world, d dice) *step {
		return shows("store set "+offsite+pick(d, " --credentials", " --bandwidth 64M"))(w, d)
	}},
	{name: "store rm", weight: 2, plan: func(w *world, d dice) *step {
		if find(w.model.volumes, func(v *volume) bool { return v.standby || !v.trashed && w.hasPolicy(v) }) == nil {
			return &step{args: []string{"store", "rm", "spare"}}
		}
		return &step{args: []string{"store", "rm", offsite}, switches: true, does: []effect{refused}}
	}},
	{name: "volume set (policy)", weight: 12, then: "(write), volume backup", plan: setsPolicy},
	{name: "volume set (no policy)", weight: 1, plan: about("volume set", "backup=none")},
	{name: "volume default", weight: 1, plan: func(w *world, d dice) *step {
		return shows("volume default backup="+pick(d, offsite, "none"))(w, d)
	}},
	{name: "volume backup", weight: 16, then: "(write)", plan: func(w *world, d dice) *step {
		v := w.volume(d, w.hasPolicy, unlocked, func(v *volume) bool { return !w.seen.byID(v.id).Unfinished })
		if v == nil {
			return nil
		}
		return &step{args: []string{"volume", "backup", v.name}, subject: v, usesGateway: true, sure: true,
			check: w.backsUp(v)}
	}},
})
