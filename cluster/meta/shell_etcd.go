package meta

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// EtcdConfig configures the connection to an etcd cluster.
type EtcdConfig struct {
	// Endpoints are host:port pairs or URLs.
	Endpoints []string
	// Creds, if not nil, secure all endpoints except http:// ones.
	Creds credentials.TransportCredentials
}

// EtcdPage is the most keys that List asks for in one call.
const EtcdPage = 10_000

// Time limits of calls to etcd. A context that ends earlier ends the call.
const (
	// etcdCallTime is the time limit of most calls. The members usually elect a new leader within it.
	etcdCallTime      = 5 * time.Second
	etcdKeepAliveTime = time.Second
	etcdDialTime      = 2 * time.Second
	// etcdPingEvery is the shortest ping interval that stock etcd allows a client.
	etcdPingEvery   = 5 * time.Second
	etcdPingTimeout = 2 * time.Second
	watchRetry      = 300 * time.Millisecond
	// watchPoll is the interval at which a watch ticks. If the watch's member is not the preferred one
	// (Etcd.best), each tick checks that the member still answers. Once in watchCheck ticks, every
	// watch also checks whether the store was restored from a backup and has lost changes that the
	// watch has seen (see Etcd.behind).
	watchPoll  = 500 * time.Millisecond
	watchCheck = 6
)

// etcdRedial sets how often a broken connection is retried. After a long outage stock gRPC waits up
// to two minutes. Meanwhile live owners would lose their leases, and live nodes would count as
// gone.
var etcdRedial = grpc.ConnectParams{
	Backoff: backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2,
		MaxDelay: time.Second},
	MinConnectTimeout: etcdDialTime,
}

// Etcd is the Store of a real cluster. It keeps one connection to each member.
type Etcd struct {
	members atomic.Pointer[[]*clientv3.Client] // one per endpoint; replaced, never modified
	best    atomic.Pointer[clientv3.Client]    // the member that answered last: see callMembers
	names   etcdNames
	// managed means that Firn's servers run this etcd themselves.
	managed  bool
	guidance atomic.Pointer[Guidance]
	// calls is held for reading during requests, so that SetEndpoints can wait for those to an embedded etcd.
	calls sync.RWMutex

	ctx     context.Context // of the watches; ends with Close
	cancel  context.CancelFunc
	watches sync.WaitGroup

	mu       sync.Mutex
	watching []*etcdWatch
}

// etcdWatch holds the newest change that a watch has seen, from its own stream or from a list. Lists count
// because a list can show a change before the stream does. If a restore then undoes that change, the stream
// never reports it. Etcd.mu guards the struct.
type etcdWatch struct {
	prefix string
	newest Change
}

var _ Store = (*Etcd)(nil)

// OpenEtcd connects to etcd. It waits until the store answers or ctx ends.
func OpenEtcd(ctx context.Context, cfg EtcdConfig) (*Etcd, error) {
	e := newEtcd("")
	if err := e.SetEndpoints(cfg); err != nil {
		return nil, errors.Join(err, e.Close())
	}
	for {
		_, err := e.Get(ctx, ClusterKey)
		if err == nil {
			return e, nil
		}
		if k := block.KindOf(err); k != block.Unavailable || ctx.Err() != nil {
			return nil, errors.Join(err, e.Close())
		}
		select {
		case <-time.After(watchRetry):
		case <-ctx.Done():
		}
	}
}

// WrapEtcd returns a Store that uses a connected client, such as that of an etcd in this process.
// names appears in error texts. Close closes the client.
func WrapEtcd(client *clientv3.Client, names string) *Etcd {
	e := newEtcd(names)
	e.members.Store(&[]*clientv3.Client{client})
	e.managed = true
	return e
}

func newEtcd(names string) *Etcd {
	e := &Etcd{}
	e.names.Store(&names)
	e.Guide(Guidance{})
	e.members.Store(new([]*clientv3.Client))
	e.ctx, e.cancel = context.WithCancel(context.Background())
	return e
}

// fail converts an error of the etcd client to an error with a block.Kind. outer is the caller's context.
func (e *Etcd) fail(outer context.Context, err error, what string) error {
	switch {
	case errors.Is(outer.Err(), context.Canceled):
		return block.Wrap(block.Canceled, err, "%s", what)
	case errors.Is(err, rpctypes.ErrLeaseNotFound):
		return block.Wrap(block.NotFound, err, "%s", what)
	case errors.Is(err, rpctypes.ErrNoSpace) && e.managed:
		return block.Wrap(block.NoSpace, err,
			"%s: the quota of the embedded etcd is used up; try again, since this process makes room in it every few seconds", what)
	case errors.Is(err, rpctypes.ErrNoSpace):
		return block.Wrap(block.NoSpace, err,
			"%s: etcd's quota is used up; compact and defragment it, then `etcdctl alarm disarm`", what)
	case errors.Is(err, rpctypes.ErrTooManyOps), errors.Is(err, rpctypes.ErrRequestTooLarge),
		errors.Is(err, rpctypes.ErrDuplicateKey):
		return block.Wrap(block.Invalid, err, "%s", what)
	case errors.Is(err, rpctypes.ErrPermissionDenied), errors.Is(err, rpctypes.ErrAuthFailed),
		errors.Is(err, rpctypes.ErrUserEmpty):
		return block.Wrap(block.Denied, err, "%s: etcd at %s", what, &e.names)
	}
	if errors.Is(err, rpctypes.ErrCorrupt) {
		return block.Errorf(block.Unavailable,
			"etcd at %s answers nothing, because its members disagree about their data: `firn health` says what to do",
			&e.names)
	}
	if errors.Is(err, errUnsettled) || hasChanged(outer) {
		return block.Wrap(block.Unavailable, e.silence(err), "the change may have taken effect")
	}
	return e.silence(err)
}

// silence explains why etcd has not answered.
func (e *Etcd) silence(err error) error {
	if g := e.guidance.Load(); g.MajorityDown {
		return block.Errorf(block.Unavailable, "etcd has no majority that answers: %s", g.Remedy())
	} else if e.managed && !e.embedded() {
		return block.Errorf(block.Unavailable, "etcd does not answer in time: %s", g.Remedy())
	}
	if errors.Is(err, rpctypes.ErrNoLeader) {
		return block.Errorf(block.Unavailable,
			"etcd at %s has no leader: start its members that are down, and check the network between them; attached volumes keep working, the rest waits", &e.names)
	}
	if errors.Is(err, context.DeadlineExceeded) || errors.Is(err, errUnsettled) {
		return block.Errorf(block.Unavailable,
			"etcd at %s does not answer in time; start it, or check the network to it: attached volumes keep working, the rest waits", &e.names)
	}
	return block.Wrap(block.Unavailable, err, "etcd at %s does not answer", &e.names)
}

// Get implements Store.
func (e *Etcd) Get(ctx context.Context, key string) (KV, error) {
	r, _, err := e.get(ctx, key)
	if err != nil {
		return KV{}, e.fail(ctx, err, "read "+key)
	}
	return fromRange(key, r), nil
}

// get reads a range from the member that answers first. It also returns that member.
func (e *Etcd) get(ctx context.Context, key string,
	opts ...clientv3.OpOption) (*clientv3.GetResponse, *clientv3.Client, error) {
	return callMembers(ctx, e, callTime(ctx), func(ctx context.Context, c *clientv3.Client) (*clientv3.GetResponse,
		error) {
		return c.Get(ctx, key, opts...)
	})
}

func fromRange(key string, r *clientv3.GetResponse) KV {
	if len(r.Kvs) == 0 {
		return KV{Key: key}
	}
	return fromEtcd(r.Kvs[0].Key, r.Kvs[0].Value, r.Kvs[0].CreateRevision, r.Kvs[0].ModRevision, r.Kvs[0].Lease)
}

func fromEtcd(key, value []byte, created, modified, lease int64) KV {
	return KV{Key: string(key), Value: value, Created: Revision(created), Modified: Revision(modified),
		Lease: LeaseID(lease)}.Verified()
}

// List implements Store. It reads pages of one revision, and starts again if that revision is
// compacted meanwhile.
func (e *Etcd) List(ctx context.Context, prefix string) ([]KV, Revision, error) {
	if prefix == "" {
		return nil, 0, errNoPrefix
	}
	for {
		kvs, at, err := e.listOnce(ctx, prefix)
		if err == nil {
			e.listed(prefix, kvs)
			return kvs, at, nil
		}
		if !errors.Is(err, rpctypes.ErrCompacted) {
			return nil, 0, e.fail(ctx, err, "list "+prefix)
		}
	}
}

func (e *Etcd) listOnce(ctx context.Context, prefix string) (kvs []KV, at Revision, err error) {
	end := clientv3.WithRange(clientv3.GetPrefixRangeEnd(prefix))
	from := prefix
	for {
		r, _, err := e.get(ctx, from, end, clientv3.WithLimit(EtcdPage), clientv3.WithRev(int64(at)))
		if err != nil {
			return nil, 0, err
		}
		if at == 0 {
			at = Revision(r.Header.Revision)
		}
		for _, kv := range r.Kvs {
			kvs = append(kvs, fromEtcd(kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Lease))
		}
		if !r.More || len(r.Kvs) == 0 {
			return kvs, at, nil
		}
		from = kvs[len(kvs)-1].Key + "\x00"
	}
}

// listed takes the result of a list, and records its most recently changed key in every watch of the same prefix.
func (e *Etcd) listed(prefix string, kvs []KV) {
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, w := range e.watching {
		if w.prefix != prefix {
			continue
		}
		for _, kv := range kvs {
			if kv.Modified > w.newest.KV.Modified {
				w.newest = Change{KV: KV{Key: kv.Key, Modified: kv.Modified}}
			}
		}
	}
}

// onWatchEvent records a change reported by the watch.
func (e *Etcd) onWatchEvent(w *etcdWatch, c Change) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if c.KV.Modified >= w.newest.KV.Modified {
		w.newest = c
	}
}

// Txn implements Store.
func (e *Etcd) Txn(ctx context.Context, t Txn) (TxnResult, error) {
	if err := t.check(); err != nil {
		return TxnResult{}, err
	}
	c, cancel := context.WithTimeout(ctx, etcdSettleTime)
	defer cancel()
	r, err := e.commit(c, &t)
	for errors.Is(err, errNotWritten) && c.Err() == nil {
		r, err = e.commit(c, &t)
	}
	if err != nil {
		return TxnResult{}, e.fail(ctx, err, "change the metadata")
	}
	if slices.ContainsFunc(t.branch(r.Succeeded), Op.changes) {
		noteChange(ctx)
	}
	return r, nil
}

func resultOf(t *Txn, r *clientv3.TxnResponse) TxnResult {
	out := TxnResult{Succeeded: r.Succeeded, Revision: Revision(r.Header.Revision)}
	for i, op := range t.branch(r.Succeeded) {
		if op.kind == opRead {
			out.Read = append(out.Read, fromRange(op.key, (*clientv3.GetResponse)(r.Responses[i].GetResponseRange())))
		}
	}
	return out
}

// commit first runs the transaction with its reads only, and sends the writes only if the chosen branch has
// any. This is because an etcd that is out of space refuses any transaction that contains a Put, even in the
// branch that does not run. The writes are sent only once, to the member that has just answered.
func (e *Etcd) commit(ctx context.Context, t *Txn) (TxnResult, error) {
	reads, receipt := etcdReads(t.Then), e.newReceipt(t)
	if receipt != nil {
		reads = append(reads, clientv3.OpGet(receipt.key))
	}
	limited, cancel := context.WithTimeout(clientv3.WithRequireLeader(ctx), callTime(ctx))
	defer cancel()
	r, member, err := callMembers(ctx, e, callTime(ctx),
		func(ctx context.Context, member *clientv3.Client) (*clientv3.TxnResponse, error) {
			return member.Txn(ctx).If(etcdConds(t.If)...).Then(reads...).Else(etcdReads(t.Else)...).Commit()
		})
	switch {
	case err != nil:
		return TxnResult{}, err
	case !slices.ContainsFunc(t.branch(r.Succeeded), Op.changes):
		return resultOf(t, r), nil
	case r.Succeeded && receipt != nil:
		for _, kv := range r.Responses[len(reads)-1].GetResponseRange().Kvs {
			receipt.modified, receipt.version = kv.ModRevision, kv.Version
		}
		// A full etcd takes no receipt, but it takes deletions.
		if out, err := e.writeWithReceipt(ctx, member, t, receipt); !errors.Is(err, rpctypes.ErrNoSpace) ||
			slices.ContainsFunc(t.Then, func(op Op) bool { return op.kind == opPut }) {
			return out, err
		}
	}
	r, err = member.Txn(limited).If(etcdConds(t.If)...).Then(etcdOps(t.Then)...).Else(etcdOps(t.Else)...).Commit()
	switch {
	case err == nil:
		return resultOf(t, r), nil
	case errors.Is(err, rpctypes.ErrNoLeader):
		err = errors.Join(errNotWritten, err)
	case !definite(err):
		err = errors.Join(errUnsettled, err)
	}
	return TxnResult{}, err
}

func etcdConds(conds []Cond) []clientv3.Cmp {
	out := make([]clientv3.Cmp, len(conds))
	for i, c := range conds {
		switch c.kind {
		case condCreated:
			out[i] = clientv3.Compare(clientv3.CreateRevision(c.key), "=", int64(c.revision))
		case condModified:
			out[i] = clientv3.Compare(clientv3.ModRevision(c.key), "=", int64(c.revision))
		case condValue:
			out[i] = clientv3.Compare(clientv3.Value(c.key), "=", string(c.value))
		case condPresent:
			out[i] = clientv3.Compare(clientv3.CreateRevision(c.key), ">", 0)
		}
	}
	return out
}

// etcdReads returns the reads in ops, or a substitute read if there are none. Without a read, etcd
// would answer from the member's own state, however old that is.
func etcdReads(ops []Op) []clientv3.Op {
	var reads []Op
	for _, op := range ops {
		if !op.changes() {
			reads = append(reads, op)
		}
	}
	if len(reads) == 0 {
		return []clientv3.Op{clientv3.OpGet(ClusterKey, clientv3.WithCountOnly())}
	}
	return etcdOps(reads)
}

func etcdOps(ops []Op) []clientv3.Op {
	out := make([]clientv3.Op, len(ops))
	for i, op := range ops {
		switch op.kind {
		case opPut:
			out[i] = clientv3.OpPut(op.key, string(op.stored()), clientv3.WithLease(clientv3.LeaseID(op.lease)))
		case opDelete:
			out[i] = clientv3.OpDelete(op.key)
		case opRead:
			out[i] = clientv3.OpGet(op.key)
		}
	}
	return out
}

// Grant implements Store.
func (e *Etcd) Grant(ctx context.Context, ttl time.Duration) (LeaseID, error) {
	// ask may call several etcd members, and each may grant a lease. The unused leases expire.
	r, _, err := callMembers(ctx, e, etcdCallTime,
		func(ctx context.Context, c *clientv3.Client) (*clientv3.LeaseGrantResponse, error) {
			// A member drops a write for a leader that has died, but keeps a read until there is a new one.
			if _, err := c.Get(ctx, ClusterKey, clientv3.WithCountOnly()); err != nil {
				return nil, err
			}
			return c.Grant(ctx, int64((ttl+time.Second-1)/time.Second))
		})
	if err != nil {
		return 0, e.fail(ctx, err, "grant a lease")
	}
	return LeaseID(r.ID), nil
}

// KeepAlive implements Store.
func (e *Etcd) KeepAlive(ctx context.Context, id LeaseID) error {
	_, _, err := callMembers(ctx, e, etcdKeepAliveTime, func(ctx context.Context, c *clientv3.Client) (any, error) {
		return nil, keepAlive(ctx, c, clientv3.LeaseID(id))
	})
	if err != nil {
		return e.fail(ctx, err, "keep a lease alive")
	}
	return nil
}

// Revoke implements Store. It does not wait long, because the lease expires anyway.
func (e *Etcd) Revoke(ctx context.Context, id LeaseID) error {
	_, _, err := callMembers(ctx, e, etcdKeepAliveTime,
		func(ctx context.Context, c *clientv3.Client) (*clientv3.LeaseRevokeResponse, error) {
			return c.Revoke(ctx, clientv3.LeaseID(id))
		})
	if err != nil && !errors.Is(err, rpctypes.ErrLeaseNotFound) {
		return e.fail(ctx, err, "revoke a lease")
	}
	return nil
}

// Watch implements Store. Each watch has a goroutine that reads etcd's stream and posts each notice
// to the loop. It reads the next notice only once the loop has handled the previous one.
func (e *Etcd) Watch(l loop.Loop, prefix string, fn func(Notice)) (stop func()) {
	ctx, cancel := context.WithCancel(e.ctx)
	stopped := false // used only on the loop
	deliver := func(n Notice) {
		taken := make(chan struct{})
		l.Post(func() {
			if !stopped {
				fn(n)
			}
			close(taken)
		})
		select {
		case <-taken:
		case <-ctx.Done():
		}
	}
	w := &etcdWatch{prefix: prefix}
	e.mu.Lock()
	e.watching = append(e.watching, w)
	e.mu.Unlock()
	e.watches.Add(1)
	go func() {
		defer e.watches.Done()
		defer func() {
			e.mu.Lock()
			defer e.mu.Unlock()
			e.watching = slices.DeleteFunc(e.watching, func(o *etcdWatch) bool { return o == w })
		}()
		for ctx.Err() == nil {
			e.follow(ctx, w, deliver)
			select {
			case <-time.After(watchRetry):
			case <-ctx.Done():
			}
		}
	}()
	return func() {
		stopped = true
		cancel()
	}
}

// follow runs one stream from one member. It returns when the stream breaks and may have missed
// changes, or when its member does not answer and another one does.
func (e *Etcd) follow(ctx context.Context, w *etcdWatch, deliver func(Notice)) {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
	defer cancel()
	_, member, err := e.get(ctx, w.prefix, clientv3.WithCountOnly())
	if err != nil {
		return
	}
	look := time.NewTicker(watchPoll)
	defer look.Stop()
	patience := time.AfterFunc(etcdCallTime, cancel) // Watch returns only after the member has answered
	stream := member.Watch(ctx, w.prefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	patience.Stop()
	lost := make(chan struct{}) // closed when the connection is lost
	if conn := member.ActiveConnection(); conn != nil {
		e.watches.Go(func() {
			conn.WaitForStateChange(ctx, connectivity.Ready)
			close(lost)
		})
	}
	var seen int64
	for looks := 1; ; {
		select {
		case <-lost:
			return
		case r, ok := <-stream:
			if !ok || r.Err() != nil {
				return
			}
			seen = max(seen, r.Header.Revision)
			if r.Created {
				// Read the newest change before delivering the resync, which makes the caller list the
				// prefix. If it were read after the list, a restore between the two would go unnoticed:
				// Etcd.behind would compare the store only with its state after the restore.
				newest, err := e.newest(ctx, w.prefix)
				if err != nil {
					return
				}
				e.mu.Lock()
				w.newest = newest
				e.mu.Unlock()
				deliver(Notice{Resync: true})
			}
			if len(r.Events) > 0 {
				changes := fromEvents(r.Events)
				e.onWatchEvent(w, changes[len(changes)-1])
				deliver(Notice{Changes: changes})
			}
		case <-look.C:
			if looks++; looks%watchCheck > 0 && e.best.Load() == member {
				continue
			}
			e.mu.Lock()
			newest := w.newest
			e.mu.Unlock()
			if e.behind(ctx, member, seen, newest) {
				return
			}
		case <-ctx.Done():
			return
		}
	}
}

// newest returns the last change below prefix, as far as the existing keys show it. Etcd.behind uses it
// to detect a restore before the watch has reported any change.
func (e *Etcd) newest(ctx context.Context, prefix string) (Change, error) {
	r, _, err := e.get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithKeysOnly(), clientv3.WithLimit(1),
		clientv3.WithSort(clientv3.SortByModRevision, clientv3.SortDescend))
	if err != nil || len(r.Kvs) == 0 {
		return Change{KV: KV{Key: prefix}, Deleted: true}, err
	}
	return Change{KV: fromRange(prefix, r)}, nil
}

// behind reports whether a watch must start again. This is the case if its member does not answer and
// another one does, or if the store was set back. A store that was set back has a lower revision than one
// already seen. If later changes have raised the revision again, the store still lacks the newest change
// that the watch has reported. A false alarm is possible if the key was deleted and the watch has not
// reported that yet. It only costs an extra list.
func (e *Etcd) behind(ctx context.Context, member *clientv3.Client, seen int64, newest Change) bool {
	key := cmp.Or(newest.KV.Key, ClusterKey) // nothing was reported yet
	c, cancel := context.WithTimeout(ctx, 2*etcdSilence)
	defer cancel()
	e.calls.RLock()
	if !slices.Contains(e.clients(), member) || e.avoids(member) && !e.avoids(e.best.Load()) {
		e.calls.RUnlock()
		return true
	}
	r, err := member.Get(c, key, clientv3.WithKeysOnly())
	e.calls.RUnlock()
	switch {
	case err != nil:
		_, other, err := e.get(ctx, key, clientv3.WithKeysOnly())
		return err == nil && other != member
	case newest.KV.Key == "":
		return false
	case r.Header.Revision < seen:
		return true
	case len(r.Kvs) == 0:
		return !newest.Deleted
	}
	return Revision(r.Kvs[0].ModRevision) < newest.KV.Modified
}

func fromEvents(events []*clientv3.Event) []Change {
	out := make([]Change, len(events))
	for i, ev := range events {
		out[i] = Change{
			KV:      fromEtcd(ev.Kv.Key, ev.Kv.Value, ev.Kv.CreateRevision, ev.Kv.ModRevision, ev.Kv.Lease),
			Deleted: !ev.IsCreate() && !ev.IsModify(),
		}
	}
	return out
}

// Close implements Store.
func (e *Etcd) Close() error {
	e.cancel()
	e.watches.Wait()
	var first error
	for _, c := range e.clients() {
		// The client of an in-process etcd reports its own shutdown as an error.
		if err := c.Close(); err != nil && !errors.Is(err, context.Canceled) && first == nil {
			first = block.Wrap(block.Unavailable, err, "disconnect from etcd at %s", &e.names)
		}
	}
	return first
}
