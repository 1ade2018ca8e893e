package cold

import (
	"maps"
	"slices"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/feature"
)

const (
	// maxRecalling bounds the chunks being recalled at once. Each takes up to 5 MiB of memory.
	maxRecalling = 4
	// maxAgain bounds the chunks per group that an order has to retry.
	maxAgain = 1024
)

// recaller brings chunks back from the object store, for the groups that this node leads: whole volumes
// on request, and frequently read chunks automatically.
type recaller struct {
	tier     *Tier
	requests map[block.VolumeID]*recallRequest
	busy     int
	atWork   map[chunkOf]bool
	problem  error // error of the last chunk that failed; nil once another chunk has been recalled
	warmth   readHeat
	// over holds the ids of superseded orders. An order to cool a volume supersedes an earlier order to
	// recall it, and vice versa. Each id maps to the time at which its entry expires.
	over map[block.Nonce]clock.Instant
}

// recallRequest is an order to bring back all cold data of a volume. It takes effect only when the sender
// repeats it: by then, the sender knows that no node has refused the order.
type recallRequest struct {
	id     block.Nonce
	until  clock.Instant
	begun  bool
	groups map[block.GroupID]*recallWalk
}

// recallWalk is the progress of an order in one group.
type recallWalk struct {
	next  block.Chunk
	again []block.Chunk // chunks below next that are not recalled yet
	busy  int           // number of chunks being recalled
}

func newRecaller(t *Tier) recaller {
	return recaller{tier: t, requests: make(map[block.VolumeID]*recallRequest), atWork: make(map[chunkOf]bool),
		over: make(map[block.Nonce]clock.Instant)}
}

// obstacle returns the reason why nothing can be recalled now, or nil.
func (k *recaller) obstacle() error {
	t := k.tier
	if t.cfg.Store == nil {
		return block.Errorf(block.Unavailable,
			"node %d was started without --tier, and cannot read cold data: give it the --tier that this cluster uses",
			t.cfg.ID)
	}
	if !t.nodes.Ready() {
		return block.Errorf(block.Unavailable, "the metadata store has not said yet which nodes there are")
	}
	if id, older := t.offloader.below(feature.Recall.GroupLevel()); older {
		return block.Errorf(block.Unavailable,
			"node %d runs an older build, which cannot take data back from the object store: upgrade it", id)
	}
	return nil
}

func (k *recaller) maintain(now clock.Instant) {
	for id, o := range k.requests {
		if now >= o.until {
			delete(k.requests, id)
		}
	}
	for id, until := range k.over {
		if now >= until {
			delete(k.over, id)
		}
	}
	rate := k.tier.cfg.RecallBytes
	k.warmth.budget.Earn(now, float64(rate), rate)
	k.walk()
}

// walk starts work on as many chunks as the limit allows.
func (k *recaller) walk() {
	t := k.tier
	if t.stopping || len(k.requests) == 0 && len(k.warmth.due) == 0 ||
		t.loop.Now() < t.offloader.restUntil || k.obstacle() != nil {
		return
	}
	for _, rep := range t.host.Replicas() {
		for _, id := range slices.SortedFunc(maps.Keys(k.requests), compareVolumes) {
			for k.busy < maxRecalling && k.requests[id].begun && k.startRequested(rep, id) {
			}
		}
	}
	for k.busy < maxRecalling && k.promote() {
	}
}

// startRequested starts on the next chunk of an order, and reports whether there was one.
func (k *recaller) startRequested(rep Replica, id block.VolumeID) bool {
	if !k.able(rep, block.GenerationLatest) || rep.Full(id) != "" {
		return false
	}
	w := k.requests[id].walk(rep)
	c, ok := block.Chunk(0), false
	if len(w.again) < maxAgain {
		if c, ok = rep.State().NextCold(id, w.next); ok {
			w.next = c + 1
		}
	}
	if !ok {
		if len(w.again) == 0 || w.busy > 0 {
			return false
		}
		c, w.again = w.again[0], w.again[1:]
	}
	w.busy++
	views := []block.Generation{block.GenerationLatest}
	if k.tier.offloader.views {
		views = viewsOf(rep, id)
	}
	if !k.begin(rep, id, c, views, func(back bool) {
		if w.busy--; !back {
			w.again = append(w.again, c)
		}
	}) {
		w.busy--
		w.again = append(w.again, c)
		return false
	}
	return true
}

// promote starts on the next frequently read chunk, and reports whether there was one.
func (k *recaller) promote() bool {
	of, ok := k.warmth.next()
	if !ok {
		return false
	}
	rep := k.tier.replica(of.key)
	switch {
	case rep == nil || rep.Full(of.volume) != "" || k.tier.offloader.requests[of.volume] != nil:
	case k.able(rep, of.view):
		k.begin(rep, of.volume, of.chunk, []block.Generation{of.view}, func(bool) {})
	case rep.Raising(): // the group's feature level will soon be high enough
		k.warmth.again(of)
		return false
	}
	return true
}

// fetched records that a client's read was answered from the store.
func (k *recaller) fetched(rep Replica, q index.Query) {
	if leading(rep) {
		k.warmth.read(viewOf{chunkOf{rep.Key(), q.Volume, q.Chunk}, q.Generation}, k.tier.loop.Now())
	}
}

// begin starts the work on some views of a chunk. It returns false if work on the chunk is already
// under way.
func (k *recaller) begin(rep Replica, v block.VolumeID, c block.Chunk, views []block.Generation,
	done func(back bool)) bool {
	of := chunkOf{rep.Key(), v, c}
	if k.atWork[of] {
		return false
	}
	k.atWork[of] = true
	k.busy++
	(&chunkRecall{recaller: k, of: of, rep: rep, views: views, done: func(back bool) {
		if back {
			k.problem = nil
		}
		done(back)
	}}).scanChunk()
	return true
}

// able reports whether a replica leads a group at the level that a recall of the view needs. If the
// group's level is lower, able starts to raise it.
func (k *recaller) able(rep Replica, view block.Generation) bool {
	if view == block.GenerationLatest {
		return rep.LeadsAt(feature.Recall.GroupLevel())
	}
	return k.tier.offloader.views && rep.LeadsAt(feature.ColdSnapshots.GroupLevel())
}

// holds reports whether a recall order keeps a volume from becoming cold.
func (k *recaller) holds(v block.VolumeID) bool { return k.requests[v] != nil }

// refuses returns why an order to cool or to recall a volume cannot be carried out, or "" if it can. It also
// registers or renews an accepted recall order. An order to cool a volume ends an earlier order to recall it,
// and vice versa.
func (k *recaller) refuses(order wire.TierRequest) string {
	t, v := k.tier, order.Volume
	until := t.loop.Now().Add(wire.TierRequestTime)
	if _, over := k.over[order.ID]; over {
		k.over[order.ID] = until
		return "a later command moves the volume the other way"
	}
	if !order.Recall {
		if o := k.requests[v]; o != nil {
			k.over[o.id] = until
			delete(k.requests, v)
		}
		return ""
	}
	if err := k.obstacle(); err != nil {
		return err.Error()
	}
	o := k.requests[v]
	if o == nil || o.id != order.ID {
		if why := t.host.LacksSpace(v); why != "" {
			return why
		}
		if other := t.offloader.requests[v]; other != nil {
			k.over[other.id] = until
			delete(t.offloader.requests, v)
		}
		o = &recallRequest{id: order.ID, groups: make(map[block.GroupID]*recallWalk)}
		k.requests[v] = o
	} else {
		o.begun = true
	}
	o.until = until
	return ""
}

// left returns how many chunks of a group the order for a volume still has to process. If the order
// is stalled, left adds the reason to the report.
func (k *recaller) left(rep Replica, v block.VolumeID, r *wire.TierReport) int {
	o := k.requests[v]
	if o == nil {
		return 0
	}
	w := o.walk(rep)
	left, _ := rep.State().ColdLeft(v, w.next)
	left += len(w.again) + w.busy
	if left > 0 && r.Stalled == "" {
		if r.Stalled = rep.Full(v); r.Stalled == "" && k.problem != nil {
			r.Stalled = k.problem.Error()
		}
	}
	return left
}

func (o *recallRequest) walk(rep Replica) *recallWalk {
	w := o.groups[rep.Key().Group]
	if w == nil {
		w = &recallWalk{}
		o.groups[rep.Key().Group] = w
	}
	return w
}

func compareVolumes(a, b block.VolumeID) int { return slices.Compare(a[:], b[:]) }
