package meta_test

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/meta/metatest"
)

// twoEndpoints returns a store that takes one member for two.
func twoEndpoints(t *testing.T) (*meta.Etcd, []string) {
	at := metatest.StartMembers(t, 1)[0].Endpoint
	both := []string{at, strings.Replace(at, "127.0.0.1", "localhost", 1)}
	s, err := meta.OpenEtcd(t.Context(), meta.EtcdConfig{Endpoints: both})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.Close() })
	return s, both
}

// electingKV gives the next write to instead, and fails it as an election does.
type electingKV struct {
	pb.KVClient
	instead *atomic.Pointer[func(*pb.TxnRequest)]
}

func (kv electingKV) Txn(ctx context.Context, q *pb.TxnRequest, opts ...grpc.CallOption) (*pb.TxnResponse, error) {
	if q.Success[len(q.Success)-1].GetRequestPut() != nil {
		if instead := kv.instead.Swap(nil); instead != nil {
			(*instead)(q)
			return nil, rpctypes.ErrGRPCTimeoutDueToLeaderFail
		}
	}
	return kv.KVClient.Txn(ctx, q, opts...)
}

func TestWriteDuringAnElection(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	s, _ := twoEndpoints(t)
	var direct pb.KVClient
	var instead atomic.Pointer[func(*pb.TxnRequest)]
	s.Intercept(func(kv pb.KVClient) pb.KVClient { direct = kv; return electingKV{kv, &instead} })
	must := func(_ any, err error) {
		if t.Helper(); err != nil {
			t.Fatal(err)
		}
	}
	// The write is stored, a rival makes the same change, or another write uses the key of the receipt.
	for _, events := range []string{"", "stored", "rival", "other", "other other", "stored other other"} {
		key := "/t/" + events
		var sent *pb.TxnRequest
		instead.Store(new(func(q *pb.TxnRequest) {
			sent = q
			for _, event := range strings.Fields(events) {
				switch event {
				case "stored":
					must(direct.Txn(ctx, q))
				case "rival":
					must(direct.Put(ctx, q.Success[1].GetRequestPut()))
				default:
					must(direct.Put(ctx, &pb.PutRequest{Key: q.Success[len(q.Success)-1].GetRequestPut().Key}))
				}
			}
		}))
		r, err := s.Txn(ctx, meta.Txn{If: []meta.Cond{meta.Absent(key)},
			Then: []meta.Op{meta.Read(key), meta.Put(key, []byte("v"), 0), meta.Read(key)}})
		if err != nil || r.Succeeded != (events != "rival") ||
			r.Succeeded && (r.Read[0].Exists() || r.Read[1].Created != r.Revision) {
			t.Fatalf("%q: the outcome is wrong: %+v, %v", events, r, err)
		}
		must(s.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Delete(key)}}))
		if late, err := direct.Txn(ctx, sent); err != nil || late.Succeeded {
			t.Errorf("%q: the first attempt lands late: %v", events, err)
		}
	}

	if found, err := meta.Scrub(ctx, s, false); err != nil || !found.Proved() {
		t.Errorf("receipts count as damage: %+v, %v", found, err)
	}

	status, err := s.Usage(ctx)
	must(nil, err)
	must(s.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Put("/t/full", nil, 0)}}))
	must(nil, s.RaiseNoSpace(ctx, status.Members[0].ID))
	must(s.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Delete("/t/full")}}))
	if kv, err := s.Get(ctx, "/t/full"); err != nil || kv.Exists() {
		t.Errorf("a full etcd takes no deletion: %v", err)
	}
}

func TestAvoidedMemberIsAskedLast(t *testing.T) {
	t.Parallel()
	s, both := twoEndpoints(t)
	for i := range both {
		if s.Guide(meta.Guidance{Avoid: both[i : i+1]}); s.AskedFirst() != both[1-i] {
			t.Errorf("%s is asked first", both[i])
		}
	}
	s.Guide(meta.Guidance{Avoid: both})
	if n, err := s.CountApplying(t.Context(), both[:1]); n != 1 || err != nil {
		t.Errorf("%d members apply: %v", n, err)
	}
}
