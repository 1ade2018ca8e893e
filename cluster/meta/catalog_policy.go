package meta

import (
	"cmp"
	"context"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// Policy holds the volume settings that can be changed without involving the owner, since they are read
// from the catalog. A nil field leaves the setting unchanged.
type Policy struct {
	QuotaBytes *int64 `json:"quota,omitempty"`
	TierAfter  *int64 `json:"tier_after,omitempty"`
	IOPS       *int64 `json:"iops,omitempty"`
	Bandwidth  *int64 `json:"bandwidth,omitempty"`
	// Replicas: the coordinator orders those that the volume's groups lack. A lower count removes none
	// (see ShrinkGroup).
	Replicas *int            `json:"replicas,omitempty"`
	Schedule *ScheduleChange `json:"schedule,omitempty"`
}

// ScheduleChange is a new schedule, and when it was ordered, in seconds since 1970.
type ScheduleChange struct {
	To Schedule `json:"to"`
	At int64    `json:"at"`
}

// PendingPolicy is a policy that takes effect together with settings which the groups get first (F8). The owner
// stores it before its Fence, and sends it along. It counts only if a group has it under that counter.
type PendingPolicy struct {
	Settings block.SettingsCounter `json:"settings"`
	Policy   Policy                `json:"policy"`
}

func (p *PendingPolicy) belongsTo(settings block.SettingsCounter) bool {
	return p != nil && p.Settings == settings
}

// SetPolicy changes the policy of a volume, attached or not. Kinds of errors: NotFound, Invalid, Unsupported.
func SetPolicy(ctx context.Context, s Store, name string, p Policy) (VolumeMeta, error) {
	return setPolicy(ctx, s, p, func() (VolumeMeta, KV, error) { return findVolume(ctx, s, name) })
}

func setPolicy(ctx context.Context, s Store, p Policy, read func() (VolumeMeta, KV, error)) (VolumeMeta, error) {
	var out VolumeMeta
	err := attempt(ctx, "change the volume", func() (bool, error) {
		v, kv, err := read()
		if err != nil {
			return false, err
		}
		if v.State == Deleting {
			return false, block.Errorf(block.NotFound, "volume %q is being deleted", v.Name)
		}
		if out, err = p.Applied(ctx, s, v); err != nil {
			return false, err
		}
		var t Txn
		if err := p.prepare(ctx, s, &out, &t); err != nil {
			return false, err
		}
		if err := claimReplicas(ctx, s, &t, v.claimedReplicas(), out); err != nil {
			return false, err
		}
		return commitVolume(ctx, s, out, kv, t)
	})
	return out, err
}

// SetPolicyAsOwner stores a policy that Applied has accepted. It fails like UpdateVolume.
func SetPolicyAsOwner(ctx context.Context, s Store, id block.VolumeID, by block.Nonce, p Policy) (VolumeMeta, error) {
	return updateVolume(ctx, s, id, by, func(v *VolumeMeta, t *Txn) error {
		before := v.claimedReplicas()
		if err := p.prepare(ctx, s, v, t); err != nil {
			return err
		}
		return claimReplicas(ctx, s, t, before, *v)
	})
}

// prepare gives v the policy, and adds the schedule to t, since that has another key.
func (p Policy) prepare(ctx context.Context, s Store, v *VolumeMeta, t *Txn) error {
	if p.Schedule == nil {
		p.apply(v, nil)
		return nil
	}
	kv, err := s.Get(ctx, SnapshotsKey(v.ID))
	if err != nil {
		return err
	}
	all, err := DecodeSnapshots(kv)
	if err != nil {
		return err
	}
	p.apply(v, &all)
	t.If, t.Then = append(t.If, Unchanged(kv)), append(t.Then, all.put())
	return nil
}

// Applied returns v with the policy, or the reason why SetPolicy would refuse it. It stores nothing.
func (p Policy) Applied(ctx context.Context, s Store, v VolumeMeta) (VolumeMeta, error) {
	if p.Replicas != nil && *p.Replicas != v.Replicas {
		if err := checkReplicas(ctx, s, v, *p.Replicas); err != nil {
			return v, err
		}
	}
	if p.Schedule != nil {
		if err := p.Schedule.To.require(ctx, s); err != nil {
			return v, err
		}
	}
	p.apply(&v, &SnapshotsMeta{})
	if p.IOPS != nil && *p.IOPS != 0 || p.Bandwidth != nil && *p.Bandwidth != 0 {
		if err := checkLimits(ctx, s, v.Limits); err != nil {
			return v, err
		}
	}
	return v, cmp.Or(checkQuota(v.QuotaBytes), checkTierAfter(v.TierAfter))
}

// apply gives a volume the policy, which Applied must have accepted. What it sets is no longer pending, so that an
// interrupted change does not undo a later one.
func (p Policy) apply(v *VolumeMeta, all *SnapshotsMeta) {
	pending := &Policy{}
	if v.Pending != nil {
		v.Pending = new(*v.Pending) // copies of v share it
		pending = &v.Pending.Policy
	}
	if c := p.Schedule; c != nil {
		if all.Schedule, all.Tended, pending.Schedule = c.To, (Tending{}), nil; len(c.To) > 0 {
			all.Tended.Since = c.At
		}
	}
	if p.QuotaBytes != nil {
		v.QuotaBytes, pending.QuotaBytes = *p.QuotaBytes, nil
	}
	if p.IOPS != nil {
		v.Limits.IOPS, pending.IOPS = *p.IOPS, nil
	}
	if p.Bandwidth != nil {
		v.Limits.Bandwidth, pending.Bandwidth = *p.Bandwidth, nil
	}
	if p.TierAfter != nil {
		v.TierAfter, pending.TierAfter = *p.TierAfter, nil
	}
	if p.Replicas != nil {
		v.Replicas, pending.Replicas = *p.Replicas, nil
	}
}

// checkReplicas returns an error if the volume cannot get that many replicas.
func checkReplicas(ctx context.Context, s Store, v VolumeMeta, replicas int) error {
	if replicas < 1 || replicas > MaxReplicas || replicas%2 == 0 {
		return block.Errorf(block.Invalid, "%d replicas: use 1, 3 or 5", replicas)
	}
	if replicas < v.Replicas {
		return Require(ctx, s, feature.FewerReplicas)
	}
	if err := checkNodes(ctx, s, replicas); err != nil {
		return err
	}
	return Require(ctx, s, feature.MoreReplicas)
}

func checkLimits(ctx context.Context, s Store, l block.Limits) error {
	if err := l.Check(); err != nil || l == (block.Limits{}) {
		return err
	}
	return Require(ctx, s, feature.Limits)
}

func checkTierAfter(seconds int64) error {
	if seconds < TierNever || seconds > MaxTierAfter {
		return block.Errorf(block.Invalid, "data cannot become cold after %d seconds: give at most 100 years, or never",
			seconds)
	}
	return nil
}

func checkQuota(bytes int64) error {
	if bytes != 0 && bytes < block.ChunkBytes {
		return block.Errorf(block.Invalid, "a quota of %d bytes: give at least %d MiB, or none",
			bytes, int64(block.ChunkBytes)>>20)
	}
	return nil
}
