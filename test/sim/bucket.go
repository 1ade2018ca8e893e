package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/tier"
)

// coldAfter is how long a chunk must be unchanged before it becomes cold.
const coldAfter = 300 * time.Millisecond

// bucket is the object store of all nodes. It survives every crash.
type bucket struct {
	*tier.Store
	memory *tier.Memory
	// full makes the store refuse new objects. It is set after the faults, so that some data stays
	// on the disks.
	full bool
	// stall is added to the time that each call takes.
	stall time.Duration
	// puts counts the objects that were stored.
	puts uint64
	// missed counts reads of objects that do not exist.
	missed int
	// did, if set, is called after each "put" or "delete", before the node receives the answer.
	did func(what, object string)
}

func newBucket(c *Cluster) *bucket {
	r := c.World.Rand()
	b := &bucket{memory: tier.NewMemory(rand.New(rand.NewPCG(r.Uint64(), r.Uint64())))}
	b.Store = tier.New(b.memory, c.id, c.uuid)
	return b
}

// Put implements node.Cold.
func (b *bucket) Put(ctx context.Context, name string, c *block.ColdChunk) ([]block.ColdFrame, int64, error) {
	if b.full {
		return nil, 0, block.Errorf(block.Unavailable, "%s is full", b.memory)
	}
	frames, bytes, err := b.Store.Put(ctx, name, c)
	if err == nil {
		b.puts++
	}
	b.done("put", name)
	return frames, bytes, err
}

// Read implements node.Cold.
func (b *bucket) Read(ctx context.Context, name string, frames []block.ColdFrame) ([][]byte, error) {
	data, err := b.Store.Read(ctx, name, frames)
	if err != nil && block.KindOf(err) == block.NotFound {
		b.missed++
	}
	return data, err
}

// Delete implements node.Cold.
func (b *bucket) Delete(ctx context.Context, name string) error {
	err := b.Store.Delete(ctx, name)
	b.done("delete", name)
	return err
}

func (b *bucket) done(what, object string) {
	if b.did != nil {
		b.did(what, object)
	}
}

// latency returns a random duration for a node's blocking work.
func (b *bucket) latency(class loop.Class, r *rand.Rand) time.Duration {
	if class == loop.Cold {
		return b.stall + b.memory.Latency(r)
	}
	return loop.DefaultLatency(class, r)
}

// bucketFails makes the object store misbehave for a while.
func (f *faults) bucketFails(*storage) bool {
	r, b := f.c.World.Rand(), f.c.bucket
	faults := [...]tier.Faults{
		{Away: true},
		{Slow: 3 * time.Second},
		{Lost: 0.5},
		{Short: 0.2, Wrong: 0.2},
		{Blink: true},
	}[r.IntN(5)]
	b.memory.SetFaults(faults)
	f.c.logf("the object store: %+v", faults)
	f.after(f.span(200*time.Millisecond, 4*time.Second), func() { b.memory.SetFaults(tier.Faults{}) })
	return true
}

// objects returns the names of the objects that hold data.
func (b *bucket) objects() (names []string) {
	for _, path := range b.memory.Names() {
		if strings.Count(path, "/") > 1 { // skip the store's id and claim, which are outside the groups' folders
			names = append(names, path)
		}
	}
	return names
}

// checkObjects checks that the store has every object that a replica's records refer to.
func (c *Cluster) checkObjects() error {
	if name := c.bucket.memory.Reused(); name != "" {
		return fmt.Errorf("object store: the name %s was used twice", name)
	}
	there := map[string]bool{}
	for _, name := range c.bucket.memory.Names() {
		_, object, _ := strings.Cut(name, "/") // remove the cluster's folder
		there[object] = true
	}
	for _, s := range c.nodes {
		if s == c.victim && s.rotten {
			continue
		}
		names, err := s.node.ColdObjects(c.chunks())
		if err != nil {
			return fmt.Errorf("%s: cold objects: %w", nodeName(s.id), err)
		}
		for _, name := range names {
			if !there[name] {
				return fmt.Errorf("object store: %s is named by a record on %s, and is gone", name, nodeName(s.id))
			}
		}
	}
	return nil
}

// orphans returns the objects that no record refers to and that were written before the term of their
// group's current leader.
func (c *Cluster) orphans() (names []string, err error) {
	named := map[string]bool{}
	for _, s := range c.nodes {
		if !s.running() {
			continue
		}
		all, err := s.node.ColdObjects(c.chunks())
		if err != nil {
			return nil, err
		}
		for _, name := range all {
			named[name] = true
		}
	}
	for _, path := range c.bucket.memory.Names() {
		_, name, _ := strings.Cut(path, "/")
		var group, term uint64
		if n, _ := fmt.Sscanf(name, "%d/%d-", &group, &term); n != 2 || named[name] {
			continue
		}
		if s := c.leaderOf(name); s == nil || s.termOf(block.GroupID(group)) > term {
			names = append(names, name)
		}
	}
	return names, nil
}

// leaderOf returns the leader of the group that an object belongs to, or nil.
func (c *Cluster) leaderOf(object string) *storage {
	group, _, _ := strings.Cut(object, "/")
	id, _ := strconv.ParseUint(group, 10, 64)
	for _, s := range c.nodes {
		if s.running() && s.node.Leads(block.GroupID(id)) {
			return s
		}
	}
	return nil
}

// termOf returns the term of a group as a node knows it.
func (s *storage) termOf(g block.GroupID) uint64 {
	for _, r := range s.node.Status().Replicas {
		if r.Group == g {
			return r.Term
		}
	}
	return 0
}
