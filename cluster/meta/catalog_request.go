package meta

import (
	"cmp"
	"context"
	"encoding/hex"
	"slices"

	"firn.io/firn/internal/block"
)

const (
	requestsPrefix = Root + "requests/" // <hash>: RequestMeta

	// MaxRequests bounds the records of requests. Each first byte of the hash has an equal share, in which a new
	// record replaces the oldest.
	MaxRequests = 4096
)

// RequestMeta is a call of the API that its caller may repeat.
type RequestMeta struct {
	V int `json:"v"`
	// Digest identifies the method and its arguments.
	Digest []byte `json:"digest"`
	// Began is in seconds since 1970.
	Began int64 `json:"began"`
	// Attempts has, for each attempt that may have taken effect, the UUID of what it creates.
	Attempts []block.VolumeID `json:"attempts"`
	// Answer is set once an attempt has succeeded.
	Answer []byte `json:"answer,omitempty"`
}

func readRequest(ctx context.Context, s Store, hash [32]byte) (r RequestMeta, kv KV, err error) {
	if kv, err = s.Get(ctx, requestsPrefix+hex.EncodeToString(hash[:])); err == nil && kv.Exists() {
		err = decode(kv, &r, &r.V)
	}
	return r, kv, err
}

// GetRequest returns the record of a request, which is zero if there is none.
func GetRequest(ctx context.Context, s Store, hash [32]byte) (RequestMeta, error) {
	r, _, err := readRequest(ctx, s, hash)
	return r, err
}

// ChangeRequest stores what change makes of a record, if it returns true. A record without attempts is deleted.
// change may run several times.
func ChangeRequest(ctx context.Context, s Store, hash [32]byte, change func(*RequestMeta) (bool, error)) error {
	return attempt(ctx, "note the request", func() (bool, error) {
		r, kv, err := readRequest(ctx, s, hash)
		if err != nil {
			return false, err
		}
		if changed, err := change(&r); !changed || err != nil {
			return true, err
		}
		r.V = Format
		t := Txn{If: []Cond{Unchanged(kv)}, Then: []Op{Put(kv.Key, encode(r), 0)}}
		if len(r.Attempts) == 0 {
			t.Then = []Op{Delete(kv.Key)}
		} else if !kv.Exists() {
			share, _, err := s.List(ctx, kv.Key[:len(requestsPrefix)+2])
			if err != nil {
				return false, err
			}
			slices.SortFunc(share, func(a, b KV) int { return cmp.Compare(b.Modified, a.Modified) })
			const most = MaxRequests / 256
			for i := most - 1; i < min(len(share), 2*most); i++ {
				t.Then = append(t.Then, Delete(share[i].Key))
			}
		}
		result, err := s.Txn(ctx, t)
		return result.Succeeded, err
	})
}
