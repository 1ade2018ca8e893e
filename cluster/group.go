package cluster

import (
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// groupRoute is the client's view of a Raft group: the nodes of its replicas, and its leader as learned from
// answers.
//
// Commands go to the leader. While the leader is unknown, one command at a time is sent to the
// replicas in turn as a probe, and the other commands wait in the retry queue. The first answer that names a
// leader releases all waiting commands. A node that refused or stayed silent is skipped until the next tick,
// so that no command is sent in circles.
type groupRoute struct {
	client   *Client
	id       block.GroupID
	replicas []block.NodeID
	disks    []block.DiskID // of replicas
	leader   block.NodeID   // 0: unknown
	refused  []block.NodeID
	// silent is the id of a leader that was sent a command and has sent nothing at all since, or 0. While it is set,
	// requests to the other replicas carry the flag LeaderSilent, so that one of them asks the leader to hand over.
	silent  block.NodeID
	turn    int
	retry   []*commandOp
	probing bool
	// leaderless counts the consecutive ticks at which commands were waiting and no leader was known.
	leaderless int
	// leaderReadsUntil is set when a follower has failed a read that the leader could have had.
	leaderReadsUntil clock.Instant
}

// After eagerTicks ticks without a leader, the nodes are probed only once every patientTicks ticks. Probing is
// expensive: each round sends a command of up to 1 MiB to all the nodes. It can also go on for hours, because a
// group without a majority may stay in use while its replicas still serve reads.
const (
	eagerTicks   = 60
	patientTicks = 10
)

// groupAt returns the group, which may still be unknown to the metadata.
func (c *Client) groupAt(id block.GroupID) *groupRoute {
	g := c.groups[id]
	if g == nil {
		g = &groupRoute{client: c, id: id}
		c.groups[id] = g
		c.sortedGroups = append(c.sortedGroups, g)
		if kv := c.catalog.groups.Get(meta.GroupKey(id)); kv.Exists() {
			c.groupChanged(kv)
		}
	}
	return g
}

func (c *Client) groupChanged(kv meta.KV) {
	id, err := meta.ParseGroupKey(kv.Key)
	if err != nil || !kv.Exists() {
		return
	}
	g, known := c.groups[id]
	m, err := meta.DecodeGroup(kv)
	if !known || err != nil {
		return
	}
	g.replicas, g.disks = g.replicas[:0], g.disks[:0]
	for _, r := range m.Replicas {
		if !r.Dead() {
			g.replicas, g.disks = append(g.replicas, r.Node), append(g.disks, r.Disk)
		}
	}
	if !slices.Contains(g.replicas, g.leader) {
		g.leader = 0
	}
	if len(g.retry) > 0 {
		c.armTick()
	}
}

// refuse records that a node did not act as the leader.
func (g *groupRoute) refuse(node block.NodeID) {
	if g.leader == node {
		g.leader = 0
	}
	if !slices.Contains(g.refused, node) {
		g.refused = append(g.refused, node)
	}
}

// leads records node as the group's leader, after another node has named it as such. The node need not be in
// the catalog yet, because the group learns of new members before the catalog does.
func (g *groupRoute) leads(node block.NodeID) {
	if node != 0 && !slices.Contains(g.refused, node) && !(node == g.silent && g.client.suspected(node)) {
		g.leader = node
	}
}

// pick returns the next node to try that is not in skip, or 0 if there is none. It prefers nodes that are not
// suspected.
func (g *groupRoute) pick(skip []block.NodeID) block.NodeID {
	second := block.NodeID(0)
	for range g.replicas {
		n := g.replicas[g.turn%len(g.replicas)]
		g.turn++
		switch {
		case slices.Contains(skip, n):
		case g.client.suspected(n):
			second = n
		default:
			return n
		}
	}
	return second
}

// submit sends op, or queues it until a node can take it.
func (g *groupRoute) submit(op *commandOp) {
	op.due = g.client.round + stallTicks
	if g.leader != 0 && len(g.retry) == 0 {
		if op.send(g.leader) {
			return
		}
		g.refuse(g.leader)
	}
	g.later(op)
	g.flush()
}

// later queues op until the next flush.
func (g *groupRoute) later(op *commandOp) {
	op.waits = true
	g.retry = append(g.retry, op)
	g.client.armTick()
}

// flush sends all queued commands if the leader is known. Otherwise it sends one of them as a probe.
func (g *groupRoute) flush() {
	for g.leader == 0 && len(g.retry) > 0 && !g.probing {
		node := g.pick(g.refused)
		if node == 0 || g.client.suspected(node) && !g.client.allSuspected(g.replicas) {
			return // the other nodes elect a leader meanwhile, and will name it at the next tick
		}
		op := g.next()
		if !op.send(node) {
			g.refused = append(g.refused, node)
			g.retry = slices.Insert(g.retry, 0, op)
			op.waits = true
			continue
		}
		op.probe, g.probing = true, true
		return
	}
	for n := len(g.retry); n > 0 && g.leader != 0 && len(g.retry) > 0; n-- {
		op := g.next()
		if !op.send(g.leader) {
			g.refuse(g.leader)
			g.later(op)
			return
		}
	}
}

// tick makes refused nodes eligible again and sends the queued commands.
func (g *groupRoute) tick() {
	for _, op := range slices.Clone(g.retry) {
		if op.waits {
			op.giveUp()
		}
	}
	if g.leader != 0 || len(g.retry) == 0 && !g.probing {
		g.leaderless = 0
	} else if g.leaderless++; g.leaderless > eagerTicks && g.leaderless%patientTicks != 0 {
		return
	}
	g.refused = g.refused[:0]
	g.flush()
}

func (g *groupRoute) next() *commandOp {
	op := g.retry[0]
	g.retry[0] = nil
	g.retry = g.retry[1:]
	op.waits = false
	return op
}

// drop removes op from the queue.
func (g *groupRoute) drop(op *commandOp) {
	if i := slices.Index(g.retry, op); i >= 0 {
		g.retry = slices.Delete(g.retry, i, i+1)
	}
	op.waits = false
}
