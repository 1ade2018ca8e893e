package meta

import (
	"context"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

const (
	// quotasKey holds all quotas for patterns. It is absent if there are none.
	quotasKey = Root + "quota/all"
	// MaxQuotas bounds the quotas of a cluster.
	MaxQuotas = 1024
)

// Quota limits what the volumes of a pattern may take together. It counts the most that they can come to hold, so it
// is kept by the catalog alone, and never refuses a write.
type Quota struct {
	// Pattern is a name, or a prefix followed by "*". Like names, it ignores case.
	Pattern          string `json:"pattern"`
	Bytes            int64  `json:"bytes"`
	WithoutSnapshots bool   `json:"without_snapshots,omitempty"`
}

type quotasMeta struct {
	V      int     `json:"v"`
	Quotas []Quota `json:"quotas"` // sorted by pattern
}

// Covers reports whether a volume of that name counts. NAME covers NAME.part, which an import or a restore fills.
func (q Quota) Covers(name string) bool {
	if prefix, ok := strings.CutSuffix(q.Pattern, "*"); ok {
		return len(name) >= len(prefix) && strings.EqualFold(name[:len(prefix)], prefix)
	}
	return strings.EqualFold(name, q.Pattern) || strings.EqualFold(strings.TrimSuffix(name, ".part"), q.Pattern)
}

func (q Quota) check() error {
	name, open := strings.CutSuffix(q.Pattern, "*")
	if CheckVolumeName(name) != nil && (!open || CheckVolumeName(name+"a") != nil) {
		return block.Errorf(block.Invalid,
			"no volume can match %.80q: give a name, or its beginning followed by *, such as 'team-a-*'", q.Pattern)
	}
	if q.Bytes != 0 && q.Bytes < block.ChunkBytes {
		return block.Errorf(block.Invalid, "a quota of %d bytes: give at least %d MiB, with a unit as in 500G",
			q.Bytes, int64(block.ChunkBytes)>>20)
	}
	return nil
}

// GetQuotas returns all quotas, sorted by pattern.
func GetQuotas(ctx context.Context, s Store) ([]Quota, error) {
	quotas, _, err := readQuotas(ctx, s)
	return quotas, err
}

func readQuotas(ctx context.Context, s Store) ([]Quota, KV, error) {
	kv, err := s.Get(ctx, quotasKey)
	if err != nil || !kv.Exists() {
		return nil, kv, err
	}
	var all quotasMeta
	err = decode(kv, &all, &all.V)
	return all.Quotas, kv, err
}

// SetQuota adds or replaces a quota. If withoutSnapshots is nil, that setting stays. Kinds of errors: Invalid,
// Unsupported.
func SetQuota(ctx context.Context, s Store, pattern string, bytes int64, withoutSnapshots *bool) (Quota, error) {
	q := Quota{Pattern: pattern, Bytes: bytes}
	if err := q.check(); err != nil {
		return q, err
	}
	if err := Require(ctx, s, feature.Quotas); err != nil {
		return q, err
	}
	err := changeQuota(ctx, s, pattern, func(was *Quota) ([]Quota, error) {
		if q.WithoutSnapshots = was != nil && was.WithoutSnapshots; withoutSnapshots != nil {
			q.WithoutSnapshots = *withoutSnapshots
		}
		return []Quota{q}, nil
	})
	return q, err
}

// RemoveQuota lifts a quota. It fails with NotFound if the pattern has none.
func RemoveQuota(ctx context.Context, s Store, pattern string) error {
	return changeQuota(ctx, s, pattern, func(was *Quota) ([]Quota, error) {
		if was == nil {
			return nil, block.Errorf(block.NotFound, "there is no quota for %.80q; `firn quota ls` lists them", pattern)
		}
		return nil, nil
	})
}

// changeQuota replaces the quota of a pattern, which may be nil, with what change returns.
func changeQuota(ctx context.Context, s Store, pattern string, change func(was *Quota) ([]Quota, error)) error {
	return attempt(ctx, "change the quota", func() (bool, error) {
		all, kv, err := readQuotas(ctx, s)
		if err != nil {
			return false, err
		}
		var was *Quota
		if i := slices.IndexFunc(all, func(q Quota) bool { return strings.EqualFold(q.Pattern, pattern) }); i >= 0 {
			was = new(all[i])
			all = slices.Delete(all, i, i+1)
		}
		now, err := change(was)
		if err != nil {
			return false, err
		}
		if all = append(all, now...); len(all) > MaxQuotas {
			return false, block.Errorf(block.Invalid,
				"there are %d quotas, which is the limit: remove one with `firn quota rm`", MaxQuotas)
		}
		slices.SortFunc(all, func(a, b Quota) int { return strings.Compare(a.Pattern, b.Pattern) })
		op := Delete(quotasKey)
		if len(all) > 0 {
			op = Put(quotasKey, encode(quotasMeta{Format, all}), 0)
		}
		r, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv)}, Then: []Op{op}})
		return r.Succeeded, err
	})
}
