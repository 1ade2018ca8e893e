package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"
)

// drainBytes is the size of the volume whose replicas are moved off the drained node.
const drainBytes = 1 << 30

// drainLoad is how long a client writes during the drain. Copies are rate-limited, so the drain lasts
// longer than this.
const drainLoad = 4 * time.Second

// measureDrain drains one of three nodes. It compares the bytes copied with the bytes that had to move,
// and a client's latency during the drain with its latency before. It returns lines of Markdown.
func measureDrain(ctx context.Context, firn, dir string, o options) ([]string, error) {
	c, err := startCluster(ctx, firn, dir, 1, 4*drainBytes)
	if err != nil {
		return nil, err
	}
	defer c.stop()
	g := c.gateway
	if _, err := g.command(ctx, "volume", "create", "bench", strconv.Itoa(drainBytes), "--replicas", "3"); err != nil {
		return nil, err
	}
	fill := job{rw: "write", blockBytes: 1 << 20, depth: 4, sizeBytes: drainBytes}
	if _, err := runFio(ctx, g.uri, fill, 0); err != nil {
		return nil, errors.Join(err, g.died())
	}
	some := job{rw: "randwrite", blockBytes: 4096, depth: 32, sizeBytes: drainBytes}
	if _, err := runFio(ctx, g.uri, some, o.each); err != nil {
		return nil, errors.Join(err, g.died())
	}
	if _, err := c.node(ctx, 4); err != nil {
		return nil, err
	}
	if err := g.await(ctx, func(s clusterStatus) bool { return len(s.Nodes) == 4 }); err != nil {
		return nil, err
	}
	g.others = slices.DeleteFunc(slices.Clone(c.parts), func(r *running) bool { return r == g })
	client := job{rw: "randwrite", blockBytes: 4096, depth: 4, sizeBytes: drainBytes}
	calm, err := runFio(ctx, g.uri, client, o.each)
	if err != nil {
		return nil, errors.Join(err, g.died())
	}
	before, err := g.settled(ctx)
	if err != nil {
		return nil, err
	}
	out, err := g.command(ctx, "node", "drain", "1", "--json")
	if err != nil {
		return nil, err
	}
	var due struct{ Bytes, Replicas int64 }
	if err := json.Unmarshal(out, &due); err != nil {
		return nil, err
	}
	began := time.Now()
	meanwhile, err := runFio(ctx, g.uri, client, drainLoad)
	if err != nil {
		return nil, errors.Join(err, g.died())
	}
	if err := g.await(ctx, func(s clusterStatus) bool {
		return len(s.Repairs) == 0 && s.Nodes[0].Replicas == 0
	}); err != nil {
		return nil, err
	}
	took := time.Since(began)
	after, err := g.counters(ctx)
	if err != nil {
		return nil, err
	}
	copied := after.minus(before).copied
	return []string{"", "### Drain", "",
		fmt.Sprintf("Three nodes, etcd and a gateway as processes of their own, a volume of %d MiB, written whole and then at random for %v. "+
			"A fourth node joins, and `firn node drain 1` empties the first. It had %d replicas with %d MiB of live data; the nodes copied %.0f MiB (`firn_catchup_bytes_total`): "+
			"**%.3f** bytes for each that had to move (aim: at most 1.05).",
			drainBytes>>20, o.each, due.Replicas, due.Bytes>>20, copied/(1<<20), copied/float64(due.Bytes)),
		"",
		fmt.Sprintf("The drain took %.0f s. For its first %v a client wrote 4 KiB at random, with %d in flight: %.0f writes a second with a p99 of %d us, "+
			"after %.0f and %d us before the drain. That is **%.2f** times the p99 (aim: at most 1.5).",
			took.Seconds(), drainLoad, client.depth, meanwhile.iops, meanwhile.p99.Microseconds(), calm.iops,
			calm.p99.Microseconds(), float64(meanwhile.p99)/float64(calm.p99))}, nil
}
