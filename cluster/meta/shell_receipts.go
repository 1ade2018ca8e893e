package meta

import (
	"context"
	"crypto/rand"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// A write that meets an election gets no answer, whether it has happened or not. So it also stores a random text, its
// receipt, on the condition that the receipt's key is unchanged. The next value of that key then decides: either it is
// the receipt, or the write can never happen, and may be sent again.
const (
	// receiptsPrefix is followed by the first two letters of a receipt, so all processes share 1,024 keys.
	receiptsPrefix = Root + "receipts/"
	// writePatience is how long a write is waited for, before its receipt is looked up.
	writePatience = time.Second
	// etcdSettleTime replaces etcdCallTime once something may have been changed. It outlasts several elections.
	etcdSettleTime = 15 * time.Second
)

// Outcomes of a write that has no response.
var (
	errNotWritten = errors.New("the write has not happened")
	errUnsettled  = errors.New("the write may have happened")
)

type commandKey struct{}

// AsCommand returns a context for the steps of one command. Once one of them has changed etcd, the others wait longer
// for it, and their errors say that the command may have taken effect.
func AsCommand(ctx context.Context) context.Context {
	return context.WithValue(ctx, commandKey{}, new(atomic.Bool))
}

func noteChange(ctx context.Context) {
	if changed, ok := ctx.Value(commandKey{}).(*atomic.Bool); ok {
		changed.Store(true)
	}
}

func hasChanged(ctx context.Context) bool {
	changed, ok := ctx.Value(commandKey{}).(*atomic.Bool)
	return ok && changed.Load()
}

func callTime(ctx context.Context) time.Duration {
	if hasChanged(ctx) {
		return etcdSettleTime
	}
	return etcdCallTime
}

// receipt belongs to one attempt at a write. modified and version describe its key before that.
type receipt struct {
	key, text         string
	modified, version int64
}

// newReceipt returns nil if t changes nothing or has no room for one, and if there is no other member to elect.
func (e *Etcd) newReceipt(t *Txn) *receipt {
	if len(e.clients()) < 2 || !slices.ContainsFunc(t.Then, Op.changes) || max(len(t.If), len(t.Then)) >= MaxTxnOps {
		return nil
	}
	text := rand.Text()
	return &receipt{key: receiptsPrefix + text[:2], text: text}
}

func (r *receipt) unchanged() clientv3.Cmp {
	return clientv3.Compare(clientv3.ModRevision(r.key), "=", r.modified)
}

// writeWithReceipt runs t.Then if the conditions still hold. Otherwise it fails with errNotWritten.
func (e *Etcd) writeWithReceipt(ctx context.Context, member *clientv3.Client, t *Txn, r *receipt) (TxnResult, error) {
	brief, cancel := context.WithTimeout(clientv3.WithRequireLeader(ctx), writePatience)
	defer cancel()
	done, err := member.Txn(brief).If(append(etcdConds(t.If), r.unchanged())...).
		Then(append(etcdOps(t.Then), clientv3.OpPut(r.key, r.text))...).Commit()
	switch {
	case err == nil && done.Succeeded:
		return resultOf(t, done), nil
	case err == nil:
		return TxnResult{}, errNotWritten
	case refused(err):
		return TxnResult{}, err
	}
	at, err := e.settle(ctx, r)
	if err != nil {
		return TxnResult{}, err
	}
	out := TxnResult{Succeeded: true, Revision: Revision(at)}
	for i, op := range t.Then {
		if op.changes() {
			continue
		}
		rev := at - 1
		if slices.ContainsFunc(t.Then[:i], func(o Op) bool { return o.changes() && o.key == op.key }) {
			rev = at
		}
		found, _, err := e.get(ctx, op.key, clientv3.WithRev(rev))
		if err != nil {
			return TxnResult{}, errUnsettled
		}
		out.Read = append(out.Read, fromRange(op.key, found))
	}
	return out, nil
}

// refused reports whether an error of a write is etcd's last word. The write that fills etcd is stored, although it
// gets ErrNoSpace like the later ones.
func refused(err error) bool { return definite(err) && !errors.Is(err, rpctypes.ErrNoSpace) }

// settle returns the revision at which a write has happened, or makes sure that it never will. ctx limits it.
func (e *Etcd) settle(ctx context.Context, r *receipt) (int64, error) {
	for rev := int64(0); ctx.Err() == nil; {
		found, member, err := e.get(ctx, r.key, clientv3.WithRev(rev))
		switch {
		case definite(err):
			return 0, errUnsettled
		case err != nil:
		case len(found.Kvs) == 0 && r.version == 0, len(found.Kvs) > 0 && found.Kvs[0].ModRevision == r.modified:
			brief, cancel := context.WithTimeout(clientv3.WithRequireLeader(ctx), writePatience)
			_, err := member.Txn(brief).If(r.unchanged()).Then(clientv3.OpPut(r.key, "void")).Commit()
			if cancel(); definite(err) {
				return 0, errors.Join(errUnsettled, err)
			}
		case len(found.Kvs) == 0 || found.Kvs[0].Version <= r.version: // etcd was restored
			return 0, errUnsettled
		case string(found.Kvs[0].Value) == r.text:
			return found.Kvs[0].ModRevision, nil
		case found.Kvs[0].Version == r.version+1:
			return 0, errNotWritten
		default: // others have used the key since
			rev = found.Kvs[0].ModRevision - 1
		}
	}
	return 0, errUnsettled
}
