package meta

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// Guidance is what servers know about the members of etcd from each other.
type Guidance struct {
	// Avoid lists the endpoints that are asked last.
	Avoid []string
	// MajorityDown means that no election can succeed.
	MajorityDown bool
}

// Remedy says what to do while etcd does not answer.
func (g Guidance) Remedy() string {
	if g.MajorityDown {
		return "start the servers that `firn server ls` shows as down, or see `firn rescue` if they are gone for good"
	}
	return "it may be electing a leader, so try again; if this lasts, check the servers' network and system disks"
}

// Guide replaces the guidance.
func (e *Etcd) Guide(g Guidance) { e.guidance.Store(&g) }

func isAt(c *clientv3.Client, endpoints []string) bool {
	return len(endpoints) > 0 &&
		slices.ContainsFunc(c.Endpoints(), func(at string) bool { return slices.Contains(endpoints, at) })
}

func (e *Etcd) avoids(c *clientv3.Client) bool { return isAt(c, e.guidance.Load().Avoid) }

// inOrder returns the members as they are to be asked: from the one that answered last, with the avoided ones last.
func (e *Etcd) inOrder() []*clientv3.Client {
	all := e.clients()
	first := max(0, slices.Index(all, e.best.Load()))
	var good, avoided []*clientv3.Client
	for i := range all {
		if c := all[(first+i)%len(all)]; e.avoids(c) {
			avoided = append(avoided, c)
		} else {
			good = append(good, c)
		}
	}
	return append(good, avoided...)
}

// CountApplying returns how many of the endpoints apply a new entry of etcd's log in time. While nothing is written,
// a member whose disk hangs answers like any other.
func (e *Etcd) CountApplying(ctx context.Context, endpoints []string) (int, error) {
	// This entry changes nothing, and even a full etcd takes it.
	_, _, err := callMembers(ctx, e, etcdCallTime,
		func(ctx context.Context, c *clientv3.Client) (any, error) { return c.Revoke(ctx, clientv3.NoLease) })
	if err != nil && !errors.Is(err, rpctypes.ErrLeaseNotFound) {
		return 0, e.fail(ctx, err, "test the members of etcd")
	}
	ctx, cancel := context.WithTimeout(ctx, etcdCallTime)
	defer cancel()
	var applying atomic.Int32
	var asked sync.WaitGroup
	for _, c := range e.clients() {
		if isAt(c, endpoints) {
			asked.Go(func() {
				if _, err := c.Get(ctx, ClusterKey, clientv3.WithCountOnly()); err == nil {
					applying.Add(1)
				}
			})
		}
	}
	asked.Wait()
	return int(applying.Load()), nil
}
