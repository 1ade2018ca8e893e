package meta

import (
	"context"
	"errors"
	"io"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
)

// etcdSilence is how long an etcd member may take to answer before another one is asked too. A paused
// member, or one whose machine vanished, accepts requests and never answers. gRPC notices this
// after 12 s at the earliest, but a lease lasts only 3 s.
const etcdSilence = 300 * time.Millisecond

// callMembers calls the etcd members until one answers, and also returns that member. It asks them as
// inOrder says. It moves on to the next one when a member is silent or cannot answer, for
// example because it is cut off from the others. So a request may be carried out more than once.
func callMembers[T any](ctx context.Context, e *Etcd, limit time.Duration,
	call func(context.Context, *clientv3.Client) (T, error)) (T, *clientv3.Client, error) {
	type answer struct {
		member int
		value  T
		err    error
	}
	e.calls.RLock()
	defer e.calls.RUnlock()
	members := e.inOrder()
	ctx, cancel := context.WithTimeout(clientv3.WithRequireLeader(ctx), limit)
	var asked sync.WaitGroup
	defer asked.Wait()
	defer cancel()
	answers := make(chan answer, len(members))
	busy := make([]bool, len(members))
	next := 0
	askNext := func() {
		for range members {
			i := next
			next = (next + 1) % len(members)
			if busy[i] {
				continue
			}
			busy[i] = true
			asked.Go(func() {
				v, err := call(ctx, members[i])
				answers <- answer{i, v, err}
			})
			return
		}
	}
	silence := time.NewTicker(etcdSilence)
	defer silence.Stop()
	askNext()
	var why error // from an etcd member that could not answer
	for failed := 0; ; {
		select {
		case a := <-answers:
			if a.err == nil || definite(a.err) {
				e.best.Store(members[a.member])
				return a.value, members[a.member], a.err
			}
			busy[a.member] = false
			if ctx.Err() == nil {
				why = a.err
			}
			// Try the next etcd member at once after a failure. Once every member has failed, the ticker
			// paces the attempts.
			if failed++; failed < len(members) {
				askNext()
			}
		case <-silence.C:
			askNext()
		case <-ctx.Done():
			var none T
			if why == nil {
				why = ctx.Err()
			}
			return none, nil, why
		}
	}
}

// definite reports whether an error is etcd's actual answer, not a failure of one etcd member to answer
// now.
func definite(err error) bool {
	var said rpctypes.EtcdError
	return errors.As(err, &said) && said.Code() != codes.Unavailable &&
		said.Error() != rpctypes.ErrorDesc(rpctypes.ErrGRPCNotSupportedForLearner)
}

// keepAlive does the work of KeepAliveOnce, but returns when there is no leader or no connection.
// KeepAliveOnce would retry without a pause.
func keepAlive(ctx context.Context, c *clientv3.Client, id clientv3.LeaseID) error {
	conn := c.ActiveConnection()
	if conn == nil { // etcd is in this process
		_, err := c.KeepAliveOnce(ctx, id)
		return err
	}
	ctx, cancel := context.WithCancel(ctx) // ends the stream
	defer cancel()
	stream, err := pb.NewLeaseClient(conn).LeaseKeepAlive(ctx)
	if err != nil {
		return rpctypes.Error(err)
	}
	if err := stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(id)}); err != nil && !errors.Is(err, io.EOF) {
		return rpctypes.Error(err)
	}
	r, err := stream.Recv() // returns the reason if the stream has ended
	if err == nil && r.TTL <= 0 {
		return rpctypes.ErrLeaseNotFound
	}
	return rpctypes.Error(err)
}
