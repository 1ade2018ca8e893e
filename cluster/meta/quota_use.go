package meta

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
)

const (
	// quotaTurnKey is written by each change that takes more of a quota. Of two that have counted at the same time,
	// one fails on it, and counts again. No sum is stored, so none can be wrong after a crash or a restore.
	quotaTurnKey = Root + "quota/turn"
	// spareSnapshots of each volume do not count, if they belong to a backup or their schedule is about to remove
	// them. So backups and schedules go on when a quota is used up.
	spareSnapshots = 2
)

// QuotaUse is what the volumes of a quota take. SnapshotBytes and TrashBytes are separate parts of TakenBytes.
type QuotaUse struct {
	Quota
	TakenBytes, SnapshotBytes, TrashBytes int64
	Volumes                               int
}

// MeasureQuotas returns what is taken of each quota.
func MeasureQuotas(ctx context.Context, s Store, quotas ...Quota) ([]QuotaUse, error) {
	if len(quotas) == 0 {
		return nil, nil
	}
	h, err := readHoldings(ctx, s)
	return h.measure(quotas), err
}

// holdings are all volumes and snapshots of the cluster.
type holdings struct {
	volumes   []VolumeMeta
	snapshots map[block.VolumeID]SnapshotsMeta
}

func readHoldings(ctx context.Context, s Store) (h holdings, err error) {
	if h.volumes, err = ListVolumes(ctx, s); err != nil {
		return h, err
	}
	h.volumes = slices.DeleteFunc(h.volumes, func(v VolumeMeta) bool { return v.State == Deleting })
	all, err := ListSnapshots(ctx, s)
	h.snapshots = make(map[block.VolumeID]SnapshotsMeta, len(all))
	for _, of := range all {
		h.snapshots[of.Volume] = of
	}
	return h, err
}

// claimedReplicas includes a change that the groups may have already.
func (v *VolumeMeta) claimedReplicas() int {
	if v.Pending != nil && v.Pending.Policy.Replicas != nil {
		return max(v.Replicas, *v.Pending.Policy.Replicas)
	}
	return v.Replicas
}

func (h *holdings) measure(quotas []Quota) []QuotaUse {
	out := make([]QuotaUse, len(quotas))
	for i, q := range quotas {
		out[i].Quota = q
	}
	for i := range h.volumes {
		h.volumes[i].Replicas = h.volumes[i].claimedReplicas()
	}
	demands := Demands(h.volumes)
	for _, v := range h.volumes {
		if v.Trash != nil { // see RaiseTrashedAncestors
			v.Name, v.Replicas = v.Trash.Name, demands[v.ID].Replicas
		}
		own, snapshots := claimOf(v, h.snapshots[v.ID])
		for i := range out {
			if out[i].Covers(v.Name) {
				out[i].add(own, snapshots, v.Trash != nil)
			}
		}
	}
	return out
}

// claimOf returns the most that a volume and its snapshots can hold, on all replicas.
func claimOf(v VolumeMeta, all SnapshotsMeta) (own, snapshots int64) {
	own = max(v.SizeBytes, v.WantBytes)
	all.Snapshots = slices.Clone(all.Snapshots)
	for i, one := range all.Snapshots {
		if one.State == SnapshotTaking {
			all.Snapshots[i].State = SnapshotReady
		}
	}
	surplus, stores := all.Surplus(), map[string]bool{}
	var passing []int64
	for _, one := range all.Snapshots {
		if one.State == SnapshotRemoving {
			continue
		}
		own = max(own, one.SizeBytes) // a revert would grow it again
		_, ofBackup := BackupOf(one.Name)
		if ofBackup && one.Store != "" && !one.Removed() {
			stores[one.Store] = true
		}
		if ofBackup || slices.Contains(surplus, one) {
			passing = append(passing, one.SizeBytes)
		} else {
			snapshots += one.SizeBytes
		}
	}
	// Each further store keeps a snapshot for good. If that were a spare one, none would be left for the next backup.
	further := max(len(stores)-1, 0)
	for _, size := range passing[min(spareSnapshots, len(passing)-further):] {
		snapshots += size
	}
	return own * int64(v.Replicas), snapshots * int64(v.Replicas)
}

func (u *QuotaUse) add(own, snapshots int64, trashed bool) {
	raise := func(sum *int64, by int64) { *sum += min(by, math.MaxInt64-*sum) }
	if u.Volumes++; u.WithoutSnapshots {
		snapshots = 0
	}
	if raise(&u.TakenBytes, own+snapshots); trashed {
		raise(&u.TrashBytes, own+snapshots)
	} else {
		raise(&u.SnapshotBytes, snapshots)
	}
}

// refusal returns the error for a change that needs more bytes than are left.
func (u *QuotaUse) refusal(name string, more int64) error {
	parts, remedy := "", "remove volumes or snapshots"
	if u.SnapshotBytes > 0 {
		parts = fmt.Sprintf(", %s by snapshots", units.FormatSize(u.SnapshotBytes))
	}
	if u.TrashBytes > 0 {
		parts = fmt.Sprintf("%s, %s by the trash", parts, units.FormatSize(u.TrashBytes))
		remedy = "have the trash emptied"
	}
	return block.Errorf(block.NoSpace,
		"the quota for %q is %s, of which %s is taken%s, and %s needs %s more (size times replicas): %s, or ask an admin to raise it with `firn quota set`",
		u.Pattern, units.FormatSize(u.Bytes), units.FormatSize(u.TakenBytes), parts, name, units.FormatSize(more),
		remedy)
}

// claim returns an error of kind NoSpace if storing v would take more of a quota than is left. Otherwise it makes t
// depend on what it has counted. Every change that a client asks for, and that may take more, must call it. What the
// groups have already is never refused (S8).
func claim(ctx context.Context, s Store, t *Txn, v VolumeMeta) error {
	return claimAll(ctx, s, t, []Begun{{Volume: v}})
}

// claimReplicas is claim for a change of v's policy. before is its claimedReplicas until then.
func claimReplicas(ctx context.Context, s Store, t *Txn, before int, v VolumeMeta) error {
	if v.claimedReplicas() <= before {
		return nil
	}
	return claim(ctx, s, t, v)
}

// claimAll is claim for several volumes, each of which may get a snapshot.
func claimAll(ctx context.Context, s Store, t *Txn, changes []Begun) error {
	quotas, kv, err := readQuotas(ctx, s)
	t.If = append(t.If, Unchanged(kv))
	quotas = slices.DeleteFunc(quotas, func(q Quota) bool { // a clone's replicas may count for its ancestors, too
		return !slices.ContainsFunc(changes,
			func(c Begun) bool { return q.Covers(c.Volume.Name) || c.Volume.Parent != nil })
	})
	if err != nil || len(quotas) == 0 {
		return err
	}
	turn, err := s.Get(ctx, quotaTurnKey)
	if err != nil {
		return err
	}
	h, err := readHoldings(ctx, s)
	if err != nil {
		return err
	}
	before := h.measure(quotas)
	for _, c := range changes {
		if err := h.apply(c); err != nil {
			return err
		}
	}
	for i, after := range h.measure(quotas) {
		more := after.TakenBytes - before[i].TakenBytes
		if after.TakenBytes > after.Bytes && (more > 0 || after.TakenBytes == math.MaxInt64) {
			name := changes[0].Volume.Name
			if one := changes[0].Snapshot; one.Name != "" {
				name = "snapshot " + one.Name
			}
			return before[i].refusal(name, more)
		}
	}
	t.If, t.Then = append(t.If, Unchanged(turn)), append(t.Then, Put(quotaTurnKey, []byte("1"), 0))
	return nil
}

// apply changes or adds a volume. That its name is taken goes before any quota, since callers that repeat a creation
// rely on that error.
func (h *holdings) apply(c Begun) error {
	v := c.Volume
	h.volumes = slices.DeleteFunc(h.volumes, func(o VolumeMeta) bool { return o.ID == v.ID })
	if slices.ContainsFunc(h.volumes, func(o VolumeMeta) bool { return strings.EqualFold(o.Name, v.Name) }) {
		return taken(v.Name)
	}
	h.volumes = append(h.volumes, v)
	if all := h.snapshots[v.ID]; !c.Snapshot.ID.IsZero() {
		all.Snapshots = append(all.Snapshots, c.Snapshot)
		h.snapshots[v.ID] = all
	}
	return nil
}
