package csi

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"os"
	"sync"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/host/remote"
	"firn.io/firn/internal/block"
)

const (
	registerEvery = meta.HostLease / 3
	// registerTime limits one attempt, and is the pause after one that has failed.
	registerTime = 10 * time.Second
)

// registration tells the cluster that this node exists, and learns whether another one has its host name. A node
// that cannot reach the admin API works without it.
type registration struct {
	cluster remote.Cluster
	log     *slog.Logger
	request *api.RegisterNodeRequest
	limit   int64 // as Config.MaxVolumes

	mu           sync.Mutex
	taken        error // the cluster's last definite answer
	gatewayLimit int64
	warned       bool
}

func newRegistration(cluster remote.Cluster, cfg Config, log *slog.Logger) (*registration, error) {
	if cfg.NodeName == "" { // older manifests had no limit, and shared claims count toward one
		cfg.MaxVolumes = cmp.Or(cfg.MaxVolumes, -1)
	}
	host, err := os.Hostname()
	return &registration{cluster: cluster.Sticky(), log: log, limit: cfg.MaxVolumes,
		request: &api.RegisterNodeRequest{Host: host, NodeName: cfg.NodeName}}, err
}

// renew registers the node, and reports whether that has worked.
func (r *registration) renew(ctx context.Context) bool {
	attempt, cancel := context.WithTimeout(ctx, registerTime)
	defer cancel()
	var answer *api.RegisterNodeResponse
	err := r.cluster.Call(func(rpc *client.Client) (err error) {
		answer, err = rpc.Hosts.RegisterNode(attempt, r.request)
		return err
	})
	r.mu.Lock()
	defer r.mu.Unlock()
	if err == nil {
		r.taken, r.gatewayLimit = nil, answer.MaxConnections
	} else if errors.Is(err, block.Exists) {
		r.taken = block.Errorf(block.Busy, "%v", err)
	}
	if err != nil && !r.warned && ctx.Err() == nil {
		r.log.Warn("cannot register this node; still trying", "err", err)
	}
	r.warned = err != nil
	return err == nil
}

// conflict returns an error if another node has this one's host name.
func (r *registration) conflict() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.taken
}

// maxVolumes returns how many volumes the node takes, or 0 for any number.
func (r *registration) maxVolumes() int64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return max(cmp.Or(r.limit, r.gatewayLimit), 0)
}

// start keeps the node registered until stop is called.
func (r *registration) start() (stop func(context.Context) error) {
	ctx, cancel := context.WithCancel(context.Background())
	var task sync.WaitGroup
	task.Go(func() {
		for ctx.Err() == nil {
			pause := registerTime
			if r.renew(ctx) {
				pause = registerEvery
			}
			select {
			case <-ctx.Done():
			case <-time.After(pause):
			}
		}
	})
	return func(context.Context) error {
		cancel()
		task.Wait()
		return nil
	}
}
