package meta

import (
	"context"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
)

// maxAttempts bounds the retries of a contended compare-and-set.
const maxAttempts = 64

// attempt is the retry loop of a compare-and-set. It calls the function try until that returns true or an
// error, at most maxAttempts times. Each call should read keys and then run a transaction on the condition
// that those keys are unchanged. It should return false if that condition did not hold.
func attempt(ctx context.Context, what string, try func() (done bool, err error)) error {
	for range maxAttempts {
		done, err := try()
		if err != nil {
			return err
		}
		if done {
			return nil
		}
		if err := ctx.Err(); err != nil {
			return block.Wrap(block.Canceled, err, "%s", what)
		}
	}
	return block.Errorf(block.Unavailable, "%s: others change the same keys all the time", what)
}

// leased runs a transaction whose Puts depend on a lease. If the lease has ended, the store returns
// NotFound. For callers of the catalog this is a temporary state, because their session gets
// another lease, so leased returns Unavailable.
func leased(ctx context.Context, s Store, t Txn) (TxnResult, error) {
	r, err := s.Txn(ctx, t)
	if err != nil && block.KindOf(err) == block.NotFound {
		err = block.Wrap(block.Unavailable, err, "the lease of this process has ended")
	}
	return r, err
}

// InitCluster stores the cluster's id if there is none yet. It returns the stored value, which may
// be from an earlier caller.
func InitCluster(ctx context.Context, s Store, id block.ClusterID) (ClusterMeta, error) {
	t := Txn{
		If:   []Cond{Absent(ClusterKey)},
		Then: []Op{Put(ClusterKey, encode(ClusterMeta{V: Format, ID: id}), 0), Read(ClusterKey)},
		Else: []Op{Read(ClusterKey)},
	}
	r, err := s.Txn(ctx, t)
	if err != nil {
		return ClusterMeta{}, err
	}
	return DecodeCluster(r.Read[0])
}

// list returns all decoded values below a prefix, in key order.
func list[T any](ctx context.Context, s Store, prefix string, decode func(KV) (T, error)) ([]T, error) {
	kvs, _, err := s.List(ctx, prefix)
	if err != nil {
		return nil, err
	}
	out := make([]T, 0, len(kvs))
	for _, kv := range kvs {
		v, err := decode(kv)
		if err != nil {
			return nil, err
		}
		out = append(out, v)
	}
	return out, nil
}

// ListNodes returns all nodes that ever registered, sorted by id.
func ListNodes(ctx context.Context, s Store) ([]NodeMeta, error) {
	nodes, err := list(ctx, s, NodesPrefix, DecodeNode)
	slices.SortFunc(nodes, func(a, b NodeMeta) int { return int(a.ID) - int(b.ID) })
	return nodes, err
}

// ListLive returns the LiveMeta of all nodes that are alive.
func ListLive(ctx context.Context, s Store) (map[block.NodeID]LiveMeta, error) {
	kvs, _, err := s.List(ctx, LivePrefix)
	if err != nil {
		return nil, err
	}
	live := map[block.NodeID]LiveMeta{}
	for _, kv := range kvs {
		id, err := ParseNodeKey(kv.Key)
		if err != nil {
			return nil, err
		}
		if live[id], err = DecodeLive(kv); err != nil {
			return nil, err
		}
	}
	return live, nil
}

// ListGroups returns all groups except those that have ended, sorted by id.
func ListGroups(ctx context.Context, s Store) ([]GroupMeta, error) {
	groups, err := list(ctx, s, GroupsPrefix, DecodeGroup)
	groups = slices.DeleteFunc(groups, func(g GroupMeta) bool { return g.Ended })
	slices.SortFunc(groups, func(a, b GroupMeta) int {
		if a.ID < b.ID {
			return -1
		}
		return 1
	})
	return groups, err
}

// ListVolumes returns all volumes, in any state, sorted by name.
func ListVolumes(ctx context.Context, s Store) ([]VolumeMeta, error) {
	return sortedList(ctx, s, VolumesPrefix, DecodeVolume, byVolumeName)
}

// scanVolumes is ListVolumes for a caller that leaves the slice as it is.
func scanVolumes(ctx context.Context, s Store) ([]VolumeMeta, error) {
	return sharedList(ctx, s, VolumesPrefix, DecodeVolume, byVolumeName)
}

func byVolumeName(a, b *VolumeMeta) int {
	if a.Name != b.Name {
		if a.Name < b.Name {
			return -1
		}
		return 1
	}
	return slices.Compare(a.ID[:], b.ID[:])
}

// ListOwners returns the owners of all attached volumes.
func ListOwners(ctx context.Context, s Store) (map[block.VolumeID]OwnerMeta, error) {
	kvs, _, err := s.List(ctx, OwnersPrefix)
	if err != nil {
		return nil, err
	}
	owners := map[block.VolumeID]OwnerMeta{}
	for _, kv := range kvs {
		id, err := ParseVolumeKey(kv.Key)
		if err != nil {
			return nil, err
		}
		if owners[id], err = DecodeOwner(kv); err != nil {
			return nil, err
		}
	}
	return owners, nil
}

// ListGateways returns the gateways that are alive, sorted by id.
func ListGateways(ctx context.Context, s Store) ([]GatewayMeta, error) {
	return list(ctx, s, GatewaysPrefix, DecodeGateway)
}

// GetGroup returns a group. It fails with NotFound if there is none with that id.
func GetGroup(ctx context.Context, s Store, id block.GroupID) (GroupMeta, error) {
	kv, err := s.Get(ctx, GroupKey(id))
	if err != nil {
		return GroupMeta{}, err
	}
	if !kv.Exists() {
		return GroupMeta{}, block.Errorf(block.NotFound, "there is no group %d", id)
	}
	return DecodeGroup(kv)
}

// GetVolume returns a volume in any state. It fails with NotFound if there is none with that id.
func GetVolume(ctx context.Context, s Store, id block.VolumeID) (VolumeMeta, error) {
	v, _, err := readVolume(ctx, s, id)
	return v, err
}

func readVolume(ctx context.Context, s Store, id block.VolumeID) (VolumeMeta, KV, error) {
	kv, err := s.Get(ctx, VolumeKey(id))
	if err != nil {
		return VolumeMeta{}, kv, err
	}
	if !kv.Exists() {
		return VolumeMeta{}, kv, block.Errorf(block.NotFound, "there is no volume %s", id)
	}
	v, err := DecodeVolume(kv)
	return v, kv, err
}

// FindVolume returns the volume with that name or, if no volume has that name, with that UUID. It ignores case,
// and does not find volumes that are being deleted. It fails with NotFound if there is none.
func FindVolume(ctx context.Context, s Store, name string) (VolumeMeta, error) {
	v, _, err := findVolume(ctx, s, name)
	return v, err
}

func findVolume(ctx context.Context, s Store, name string) (VolumeMeta, KV, error) {
	v, kv, err := namedVolume(ctx, s, name)
	if err == nil && v.Trash != nil {
		return VolumeMeta{}, KV{}, v.checkNotInTrash()
	}
	return v, kv, err
}

// namedVolume is like findVolume, but also finds volumes in the trash.
func namedVolume(ctx context.Context, s Store, name string) (VolumeMeta, KV, error) {
	none := block.Errorf(block.NotFound, "there is no volume %.80q; `firn volume ls` lists them", name)
	if _, _, ok := CutSnapshotName(name); ok {
		none = block.Errorf(block.NotFound, "there is no volume %.80q: that is the name of a snapshot; see `firn snapshot --help`", name)
	}
	if len(name) > MaxVolumeName || name == "" {
		return VolumeMeta{}, KV{}, none
	}
	kv, err := s.Get(ctx, NameKey(name))
	if err != nil {
		return VolumeMeta{}, KV{}, err
	}
	if !kv.Exists() {
		return volumeByID(ctx, s, name, none)
	}
	id, err := block.ParseUUID(string(kv.Value))
	if err != nil {
		return VolumeMeta{}, KV{}, block.Wrap(block.Corrupt, err, "key %q does not decode", kv.Key)
	}
	v, vkv, err := readVolume(ctx, s, id)
	// A rename or a deletion may have come between the two reads.
	if err == nil && (!strings.EqualFold(v.Name, name) || v.State == Deleting || !inScope(ctx, &v)) ||
		err != nil && block.KindOf(err) == block.NotFound {
		return VolumeMeta{}, KV{}, none
	}
	return v, vkv, err
}
