package meta

import (
	"context"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"

	"firn.io/firn/internal/block"
)

// EtcdPeer is a member of etcd, as its Raft group lists it.
type EtcdPeer struct {
	ID uint64
	// Name is empty until the member has started.
	Name, URL string
	Learner   bool
}

// Peers returns the members of etcd. A majority has confirmed the list.
func (e *Etcd) Peers(ctx context.Context) (out []EtcdPeer, _ error) {
	r, _, err := callMembers(ctx, e, etcdCallTime,
		func(ctx context.Context, c *clientv3.Client) (*clientv3.MemberListResponse, error) {
			return c.MemberList(ctx)
		})
	if err != nil {
		return nil, e.fail(ctx, err, "list the members of etcd")
	}
	for _, m := range r.Members {
		out = append(out, EtcdPeer{m.ID, m.Name, strings.Join(m.PeerURLs, ","), m.IsLearner})
	}
	return out, nil
}

// AddLearner adds a member that does not vote.
func (e *Etcd) AddLearner(ctx context.Context, url string) error {
	return e.changePeers(ctx, "add", func(ctx context.Context, c *clientv3.Client) (any, error) {
		return c.MemberAddAsLearner(ctx, []string{url})
	})
}

// PromotePeer makes a learner a voter. Etcd refuses one that is behind.
func (e *Etcd) PromotePeer(ctx context.Context, id uint64) error {
	return e.changePeers(ctx, "promote",
		func(ctx context.Context, c *clientv3.Client) (any, error) { return c.MemberPromote(ctx, id) })
}

// RemovePeer removes a member. Its id is refused for good.
func (e *Etcd) RemovePeer(ctx context.Context, id uint64) error {
	return e.changePeers(ctx, "remove",
		func(ctx context.Context, c *clientv3.Client) (any, error) { return c.MemberRemove(ctx, id) })
}

// MovePeer changes the address of a voter.
func (e *Etcd) MovePeer(ctx context.Context, id uint64, url string) error {
	return e.changePeers(ctx, "change the address of", func(ctx context.Context, c *clientv3.Client) (any, error) {
		return c.MemberUpdate(ctx, id, []string{url})
	})
}

// changePeers sends a change once, to a member that has just answered. Raft drops a change without a word while
// another one is under way, so the wait is short.
func (e *Etcd) changePeers(ctx context.Context, verb string,
	change func(context.Context, *clientv3.Client) (any, error)) error {
	_, member, err := e.get(ctx, ClusterKey, clientv3.WithCountOnly())
	if err == nil {
		limited, cancel := context.WithTimeout(ctx, etcdDialTime)
		defer cancel()
		_, err = change(limited, member)
	}
	if err != nil {
		return block.Wrap(block.Unavailable, err, "%s a member of etcd", verb)
	}
	return nil
}
