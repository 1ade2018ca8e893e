package meta

import (
	"cmp"
	"context"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// Policy holds the volume settings that can be changed without involving the owner, since nodes read
// them from the catalog. A nil field leaves the setting unchanged.
type Policy struct {
	QuotaBytes, TierAfter *int64 // see VolumeMeta
	// Replicas: the coordinator orders those that the volume's groups lack. A lower count removes none
	// (see ShrinkGroup).
	Replicas *int
}

// SetPolicy changes the policy of a volume, attached or not. Kinds of errors: NotFound, Invalid, Unsupported.
func SetPolicy(ctx context.Context, s Store, name string, p Policy) (VolumeMeta, error) {
	var out VolumeMeta
	err := attempt(ctx, "change the volume", func() (bool, error) {
		v, kv, err := findVolume(ctx, s, name)
		if err != nil {
			return false, err
		}
		if out, err = p.Applied(ctx, s, v); err != nil {
			return false, err
		}
		b := EncodeVolume(out)
		if string(b) == string(kv.Value) {
			return true, nil
		}
		r, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv)}, Then: []Op{Put(kv.Key, b, 0)}})
		return r.Succeeded, err
	})
	return out, err
}

// Applied returns v with the policy, or the reason why SetPolicy would refuse it. It stores nothing.
func (p Policy) Applied(ctx context.Context, s Store, v VolumeMeta) (VolumeMeta, error) {
	if p.Replicas != nil && *p.Replicas != v.Replicas {
		if err := checkReplicas(ctx, s, v, *p.Replicas); err != nil {
			return v, err
		}
	}
	p.Apply(&v)
	return v, cmp.Or(checkQuota(v.QuotaBytes), checkTierAfter(v.TierAfter))
}

// Apply gives v the policy, which Applied must have accepted.
func (p Policy) Apply(v *VolumeMeta) {
	if p.QuotaBytes != nil {
		v.QuotaBytes = *p.QuotaBytes
	}
	if p.TierAfter != nil {
		v.TierAfter = *p.TierAfter
	}
	if p.Replicas != nil {
		v.Replicas = *p.Replicas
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
