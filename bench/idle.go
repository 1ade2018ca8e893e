package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"firn.io/firn/test/process"
)

const (
	// Each node has idleDisks disks and at least idleReplicas replicas. Volumes of three replicas get 33
	// groups on each disk.
	idleDisks    = 10
	idleReplicas = 300
	// idleSettling is how long the cluster is left unchanged before an idle node is measured. By
	// then, the checkpoints after the creation of the groups are done.
	idleSettling = 90 * time.Second
	idleTime     = 30 * time.Second
)

// measureIdle measures the processor time of a node with many idle groups.
func measureIdle(ctx context.Context, firn, dir string, o options) ([]string, error) {
	c, err := startCluster(ctx, firn, dir, idleDisks, 3<<30)
	if err != nil {
		return nil, err
	}
	defer c.stop()
	g := c.gateway
	fewest := func(s clusterStatus) int {
		return min(s.Nodes[0].Replicas, s.Nodes[1].Replicas, s.Nodes[2].Replicas)
	}
	for made, has := 0, 0; has < idleReplicas; made++ {
		if _, err := g.command(ctx, "volume", "create", fmt.Sprintf("idle%d", made), "64T",
			"--replicas", "3"); err != nil {
			return nil, errors.Join(err, g.died())
		}
		s, err := g.status(ctx)
		if err != nil {
			return nil, errors.Join(err, g.died())
		}
		if fewest(s) == has {
			return nil, fmt.Errorf("with %d volumes a node has %d replicas, as many as with one less", made+1, has)
		}
		has = fewest(s)
	}
	if err := pass(ctx, idleSettling); err != nil {
		return nil, err
	}
	pids := map[string]int{"a node": c.nodes[1].PID(), "etcd": c.parts[0].PID(), "the gateway": g.PID()}
	before := map[string]time.Duration{}
	for what, pid := range pids {
		if before[what], err = process.CPUTime(pid); err != nil {
			return nil, err
		}
	}
	if err := pass(ctx, idleTime); err != nil {
		return nil, err
	}
	share := map[string]float64{}
	for what, pid := range pids {
		after, err := process.CPUTime(pid)
		if err != nil {
			return nil, err
		}
		share[what] = float64(after-before[what]) / float64(idleTime) * 100
	}
	if o.profiles != "" {
		if err := download(ctx, c.nodes[1].pprof+"?seconds=30",
			filepath.Join(o.profiles, "idle-node.pb.gz")); err != nil {
			return nil, err
		}
	}
	s, err := g.status(ctx)
	if err != nil {
		return nil, errors.Join(err, g.died())
	}
	fmt.Fprintf(os.Stderr, "idle node of %d replicas: %.2f %% of a core\n", s.Nodes[1].Replicas, share["a node"])
	return []string{"", "### Idle", "",
		fmt.Sprintf("Three nodes of %d disks, etcd and a gateway as processes of their own, no load, over %v. "+
			"A node of %d replicas, a third of which lead: **%.2f %% of a core** (aim: under 1 %%); etcd %.2f %%, the gateway %.2f %%.",
			idleDisks, idleTime, s.Nodes[1].Replicas, share["a node"], share["etcd"], share["the gateway"])}, nil
}

// pass sleeps for the duration d, or until ctx ends.
func pass(ctx context.Context, d time.Duration) error {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
