package meta

import (
	"bytes"
	"context"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"firn.io/firn/internal/block"
)

// confirm fails if a member that answers had another catalog at that revision. What has no checksum may be damaged in
// the member that it was read from, and writing it would damage the others.
func (e *Etcd) confirm(ctx context.Context, all []KV, at Revision) error {
	members := e.clients()
	if len(members) == 1 {
		return nil
	}
	same := func(mine KV, theirs *mvccpb.KeyValue) bool {
		other := KV{Key: string(theirs.Key), Value: theirs.Value}.Verified()
		return mine.Key == other.Key && bytes.Equal(mine.Value, other.Value)
	}
	for _, member := range members {
		limited, cancel := context.WithTimeout(ctx, etcdCallTime)
		r, err := member.Get(limited, Root, clientv3.WithPrefix(), clientv3.WithRev(int64(at)))
		cancel()
		if err == nil && !slices.EqualFunc(all, r.Kvs, same) {
			return block.Errorf(block.Corrupt, "the members of etcd at %s have different records at revision %d",
				&e.names, at)
		}
	}
	return nil
}
