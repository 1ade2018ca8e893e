package meta

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"slices"
	"strconv"
	"strings"
	"time"

	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

const (
	// AccessKey holds the digest of each part of the access rules. Every change of a part compares and writes it.
	AccessKey = Root + "access/head"
	// accessPartsPrefix, followed by a number, is the key of an accessPart.
	accessPartsPrefix = Root + "access/part/"
)

func accessPartKey(i int) string { return accessPartsPrefix + strconv.Itoa(i) }

type accessHead struct {
	V       int                 `json:"v"`
	Digests [accessParts]string `json:"digests"` // empty for an absent part
}

func partDigest(value []byte) string {
	if len(value) == 0 {
		return ""
	}
	sum := sha256.Sum256(value)
	return hex.EncodeToString(sum[:8])
}

func decodeAccessPart(kv KV) (p accessPart, err error) {
	if kv.Exists() {
		err = decode(kv, &p, &p.V)
		p.Entries = latest(p.Entries)
	}
	return p, err
}

// StoredAccess is the access rules as the store had them at one moment. The zero value has read nothing.
type StoredAccess struct {
	Access
	// Cluster is the cluster that the store belongs to. It is zero in an empty store.
	Cluster ClusterMeta

	digests         [accessParts]string
	head, clusterKV KV
}

// Refresh reads the parts that differ in the store. It goes by their content, so neither a restore nor a compaction
// can mislead it. After an error, a is unchanged.
func (a *StoredAccess) Refresh(ctx context.Context, s Store) error {
	var wanted []int
	for { // each round wants more parts than the last
		reads := []Op{Read(AccessKey), Read(ClusterKey)}
		for _, i := range wanted {
			reads = append(reads, Read(accessPartKey(i)))
		}
		r, err := s.Txn(ctx, Txn{Then: reads})
		if err != nil {
			return err
		}
		var head accessHead
		if r.Read[0].Exists() {
			if err := decode(r.Read[0], &head, &head.V); err != nil {
				return err
			}
		}
		had := len(wanted)
		for i, digest := range head.Digests {
			// An older build writes the head without the digest of the sessions.
			omitted := i == sessionPart && digest == "" && !slices.Equal(r.Read[0].Value, a.head.Value)
			if (digest != a.digests[i] || omitted) && !slices.Contains(wanted, i) {
				wanted = append(wanted, i)
			}
		}
		if len(wanted) == had {
			return a.adopt(r.Read[0], r.Read[1], wanted, r.Read[2:])
		}
	}
}

func (a *StoredAccess) adopt(head, cluster KV, numbers []int, parts []KV) (err error) {
	next := StoredAccess{Access: a.Access, digests: a.digests, head: head, clusterKV: cluster}
	if cluster.Exists() {
		if next.Cluster, err = DecodeCluster(cluster); err != nil {
			return err
		}
	}
	for at, i := range numbers {
		if next.parts[i], err = decodeAccessPart(parts[at]); err != nil {
			return err
		}
		next.digests[i] = partDigest(parts[at].Value)
	}
	*a = next
	return nil
}

// clusterVersion returns the version of the cluster's record. An older build would let in those whom the rules keep
// out, so it must not start.
func (a Access) clusterVersion() int {
	for e := range a.entries {
		if e.Kind == kindRevoked && !e.Gone || e.Kind == kindMode && e.Mode != authz.Open && e.Mode != authz.Report {
			return feature.Access.RecordVersion()
		}
	}
	return Format
}

// Write makes the store hold want, and updates a. It reports false if the store has changed since Refresh. More than
// MaxValueBytes of changed parts take several transactions, the first of which has the mode.
func (a *StoredAccess) Write(ctx context.Context, s Store, want Access) (bool, error) {
	for {
		next, bytes := *a, 0
		t := Txn{If: []Cond{Unchanged(a.head), Unchanged(a.clusterKV)}}
		if a.head.Exists() {
			t.If = append(t.If, sameValue(a.head)) // a restored store gives out revisions twice
		}
		for i, p := range want.parts {
			if p.equal(a.parts[i]) {
				continue
			}
			value := encode(p)
			if bytes += len(value); bytes > MaxValueBytes && len(t.Then) > 0 {
				break
			}
			next.parts[i], next.digests[i] = p, partDigest(value)
			t.Then = append(t.Then, Put(accessPartKey(i), value, 0))
		}
		if v := want.clusterVersion(); a.clusterKV.Exists() && v != a.Cluster.V {
			next.Cluster.V = v
			t.Then = append(t.Then, Put(ClusterKey, encode(next.Cluster), 0))
		}
		if len(t.Then) == 0 {
			return true, nil
		}
		t.Then = append(t.Then, Put(AccessKey, encode(accessHead{V: Format, Digests: next.digests}), 0),
			Read(AccessKey), Read(ClusterKey))
		r, err := s.Txn(ctx, t)
		if err != nil || !r.Succeeded {
			return false, err
		}
		next.head, next.clusterKV = r.Read[0], r.Read[1]
		*a = next
	}
}

// Change is the compare-and-set of the access rules. It calls want after each Refresh, and writes the result.
func (a *StoredAccess) Change(ctx context.Context, s Store, want func() (Access, error)) error {
	return attempt(ctx, "change the access rules", func() (bool, error) {
		if err := a.Refresh(ctx, s); err != nil {
			return false, err
		}
		next, err := want()
		if err != nil {
			return false, err
		}
		return a.Write(ctx, s, next)
	})
}

// volumeGrantsKey returns the key of the part with the grants for a volume's UUID.
func volumeGrantsKey(id block.VolumeID) string {
	return accessPartKey(AccessEntry{Pattern: authz.Pattern(id.String())}.part())
}

// removeVolumeGrants removes the grants for a volume's UUID. It returns their part as it was before, which is
// therefore unchanged only if there were none.
func removeVolumeGrants(ctx context.Context, s Store, id block.VolumeID) (KV, error) {
	kv, err := s.Get(ctx, volumeGrantsKey(id))
	if err != nil {
		return kv, err
	}
	p, err := decodeAccessPart(kv)
	var removals []AccessEntry
	pattern := authz.Pattern(id.String())
	for _, e := range p.Entries {
		if e.Pattern == pattern && !e.Gone {
			removals = append(removals, e.Removal())
		}
	}
	if err != nil || len(removals) == 0 {
		return kv, nil // a part that cannot be read must not keep the volume
	}
	var a StoredAccess
	return kv, a.Change(ctx, s, func() (Access, error) { return a.With(time.Time{}, removals...) })
}

// AnyVolumeMatches reports whether a pattern selects the name of a volume.
func AnyVolumeMatches(ctx context.Context, s Store, p authz.Pattern) (bool, error) {
	kvs, _, err := s.List(ctx, NameKey(strings.TrimSuffix(string(p), string(authz.All))))
	return slices.ContainsFunc(kvs, func(kv KV) bool {
		return p.Matches(authz.Volume{Name: strings.TrimPrefix(kv.Key, NamesPrefix)})
	}), err
}
