package cold

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node/pace"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/feature"
	"firn.io/firn/internal/loop"
)

const (
	// maxOffloading bounds the chunks that are being read, uploaded or committed at once. Each takes
	// up to 8 MiB of memory.
	maxOffloading = 4
	// offloadScans bounds how many chunks one turn of upkeep checks in memory, and offloadReads how many it
	// reads from the index. After a start, each cold chunk has to be checked once.
	offloadScans, offloadReads = 4096, 64
	// maxDoomed bounds the chunks whose unused objects wait for deletion. Any others are found
	// again later.
	maxDoomed = 1 << 16
	// restTurns is the number of upkeep turns for which uploads and deletions pause after an error of
	// the store. The store's id is also read at this interval until all nodes agree on the store.
	restTurns = 10
	// identifyAgain is the interval at which the store's id is read once all nodes agree on it.
	identifyAgain = time.Minute
	// longestPause bounds the pause between two passes through all chunks.
	longestPause = time.Minute
	// ReclaimLasts is how long the node assumes that uploads are still freeing space on full disks. It is
	// measured from the last upload, or from when disks began to fill up. Tier.Relieves adds twice the
	// duration of the last upload to it. So if the store accepts no uploads, the node soon stops expecting
	// space to be freed.
	ReclaimLasts = 15 * time.Second
	// problemLasts is how long the store is considered unhealthy after its last error.
	problemLasts = 15 * time.Second
)

// offloader moves chunks that have not been written for a long time to the object store, and deletes
// objects that are no longer used, for the groups that this node leads (rules T).
//
// It does nothing until all nodes listed in the metadata store support feature.ColdData and have read
// the same id from their object stores (T5).
type offloader struct {
	tier  *Tier
	nodes map[block.NodeID]meta.NodeMeta // all nodes, including this one

	store      block.StoreID // as read from the object store; zero until then
	remembered block.StoreID // the id that the metadata store had when this node registered
	former     block.StoreID // the id of the former store, if it had to be read
	registered bool          // the node has registered
	readingID  bool          // the id is being read
	readAt     clock.Instant // when to read it next
	problem    error         // the store's last error; nil once the trouble is over
	problemAt  clock.Instant
	restUntil  clock.Instant // no uploads or deletions before this
	relievedAt clock.Instant // when a chunk last became cold, or disks last began to fill up; 0: never

	group    block.GroupID // position of the walk
	at       index.Walk
	ripe     offloadPolicy
	led      bool             // this pass has found a group led by this node
	adopts   int              // objects that this pass has looked for in the former store
	passAt   clock.Instant    // when the next pass begins
	busy     int              // number of chunks being moved
	atWork   map[chunkOf]bool // chunks counted in busy that may be uploaded
	reads    int              // index reads left in this turn
	throttle offloadThrottle
	width    pace.Width
	took     time.Duration // duration of the last upload
	named    uint64        // number of objects that were given a name

	// thorough is true if the current pass also examines chunks that are still being written. They may have
	// blocks that only snapshots see, or objects that nobody needs.
	thorough   bool
	thoroughAt clock.Instant // when the last such pass ended
	views      bool          // all nodes know feature.ColdSnapshots

	// walked has the groups that this pass has begun, and covered those of the last pass, if that found nothing
	// to copy from the former store. Both give the term in which this node led the group.
	walked, covered map[block.GroupID]uint64
	wasCopying      bool // what copying returned in the last turn of upkeep

	rates    transferRates
	requests map[block.VolumeID]*offloadRequest
	doomed   []garbageChunk // oldest first
	// chunks that were due but are kept for Config.Keep; least recently checked first
	kept  []garbageChunk
	known map[chunkOf]unusedObjects // the chunks in doomed or kept
}

// chunkOf identifies a chunk of a replica.
type chunkOf struct {
	key    seglog.ReplicaKey
	volume block.VolumeID
	chunk  block.Chunk
}

// query returns the query for all of the chunk in a view.
func (of chunkOf) query(view block.Generation) index.Query {
	return index.Query{Volume: of.volume, Generation: view, Chunk: of.chunk, Count: block.BlocksPerChunk}
}

// garbageChunk is a chunk that has unused objects.
type garbageChunk struct {
	of chunkOf
	at clock.Instant // when the objects were found, or last checked
}

// unusedObjects holds the unused objects of a chunk.
type unusedObjects []spareObject

type spareObject struct {
	number uint32
	bytes  uint64
	since  clock.Instant // when it was found to be unused
}

// spareOf returns objects that are found to be unused now.
func spareOf(unused []index.ColdObject, now clock.Instant) (s unusedObjects) {
	for _, o := range unused {
		s = append(s, spareObject{o.Number, o.Bytes, now})
	}
	return s
}

// backdate gives each object its time in was, if it is there with an earlier one.
func (s unusedObjects) backdate(was unusedObjects) {
	for i := range s {
		if j := slices.IndexFunc(was, func(o spareObject) bool { return o.number == s[i].number }); j >= 0 {
			s[i].since = min(s[i].since, was[j].since)
		}
	}
}

func (s unusedObjects) bytes() (n uint64) {
	for _, o := range s {
		n += o.bytes
	}
	return n
}

// offloadRequest is an order to make a volume cold. It covers all data written before the order was
// given. Nodes that lead none of the volume's groups receive the order too. It makes them checkpoint
// sooner, which frees the disk space that the uploaded data took in their replicas.
type offloadRequest struct {
	id      block.Nonce
	until   clock.Instant
	applied map[block.GroupID]block.Version // applied versions when the order was given
}

func newOffloader(t *Tier) offloader {
	return offloader{tier: t, ripe: newRipeness(t), width: pace.Width{Now: 1, Most: maxOffloading},
		throttle: offloadThrottle{clients: pace.Meter{Count: t.host.LogWrites, Limit: busyWrites}},
		nodes:    make(map[block.NodeID]meta.NodeMeta), requests: make(map[block.VolumeID]*offloadRequest),
		known: make(map[chunkOf]unusedObjects), atWork: make(map[chunkOf]bool),
		walked: make(map[block.GroupID]uint64), covered: make(map[block.GroupID]uint64)}
}

// NodeChanged handles a change in the mirror of nodes.
func (t *Tier) NodeChanged(kv meta.KV) {
	k := &t.offloader
	id, err := meta.ParseNodeKey(kv.Key)
	if err != nil {
		return
	}
	if !kv.Exists() {
		delete(k.nodes, id)
	} else if nm, err := meta.DecodeNode(kv); err == nil {
		k.nodes[id] = nm
	} else if _, known := k.nodes[id]; !known {
		k.nodes[id] = meta.NodeMeta{ID: id} // it has not agreed to anything (T5)
	}
}

// obstacle returns why nothing can become cold now, or nil.
func (k *offloader) obstacle() error {
	t := k.tier
	if k.store == (block.StoreID{}) {
		return cmp.Or(k.problem, error(block.Errorf(block.Unavailable, "the object store was not reached yet")))
	}
	if !t.nodes.Ready() {
		return block.Errorf(block.Unavailable, "the metadata store has not said yet which nodes there are")
	}
	for _, id := range slices.Sorted(maps.Keys(k.nodes)) {
		switch other := k.nodes[id]; {
		case id == t.cfg.ID:
		case other.Level < feature.ColdData.GroupLevel():
			return block.Errorf(block.Unavailable,
				"node %d runs an older build, which cannot read cold data: nothing becomes cold until it is upgraded",
				id)
		case other.Store == (block.StoreID{}):
			return block.Errorf(block.Unavailable,
				"node %d has no object store, or does not reach it: nothing becomes cold until every node has the same --tier", id)
		case other.Store != k.store:
			return block.Errorf(block.Unavailable,
				"nodes %d and %d use different object stores (%v and %v): every node needs the same --tier; a folder must be one that all machines share",
				t.cfg.ID, id, k.store, other.Store)
		}
	}
	return nil
}

// below returns the id of another node whose build does not support the given feature level, and whether
// there is such a node.
func (k *offloader) below(level uint32) (block.NodeID, bool) {
	for _, id := range slices.Sorted(maps.Keys(k.nodes)) {
		if id != k.tier.cfg.ID && k.nodes[id].Level < level {
			return id, true
		}
	}
	return 0, false
}

// checkViews finds out whether all nodes support feature.ColdSnapshots. Until they do, chunks are marked as
// settled even if snapshots still have blocks on the disks. Once they do, checkViews raises the feature
// level of groups whose volumes have snapshots, with or without an object store.
func (k *offloader) checkViews() {
	t, was := k.tier, k.views
	_, older := k.below(feature.ColdSnapshots.GroupLevel())
	if k.views = t.nodes.Ready() && !older; !k.views {
		return
	}
	for _, rep := range t.host.Replicas() {
		if !was {
			rep.State().UnsettleAll()
		}
		if rep.State().Snapshotted() {
			rep.LeadsAt(feature.ColdSnapshots.GroupLevel())
		}
	}
}

// soon returns the time of the next retry, for a store that has failed or that the nodes do not agree on.
func (k *offloader) soon() clock.Instant {
	return k.tier.loop.Now().Add(restTurns * k.tier.cfg.Maintenance)
}

// rest pauses uploads and deletions.
func (k *offloader) rest() { k.restUntil = k.soon() }

// backOff counts and records an error of the store, and pauses uploads and deletions.
func (k *offloader) backOff(err error) {
	k.tier.counters.ColdErrors++
	k.failed(err)
	k.rest()
}

// failed records an error of the store.
func (k *offloader) failed(err error) {
	if kind := block.KindOf(err); kind == block.NotFound || k.tier.stopping {
		return
	}
	if k.problem == nil || k.tier.loop.Now().Sub(k.problemAt) >= problemLasts {
		k.tier.cfg.Log.Warn("the object store does not work", "err", err)
	}
	k.problem, k.problemAt = err, k.tier.loop.Now()
	k.readAt = min(k.readAt, k.soon()) // reread the id soon, to detect recovery
}

func (k *offloader) maintain(now clock.Instant) {
	t := k.tier
	k.checkViews()
	if t.cfg.Store == nil {
		return
	}
	t.host.SampleAges()
	k.followCopy()
	k.rates.take(now, &t.counters)
	k.throttle.poll(now, k.ripe.reach > 0)
	for id, o := range k.requests {
		if now >= o.until {
			delete(k.requests, id)
		}
	}
	obstacle := k.obstacle()
	if now >= k.readAt && !k.readingID && k.registered {
		k.readAt = now.Add(identifyAgain)
		if obstacle != nil || k.problem != nil {
			k.readAt = k.soon()
		}
		k.identify()
	}
	if obstacle != nil || now < k.restUntil {
		return
	}
	k.reads = offloadReads
	k.forgetDue(now)
	k.walk()
}

// identify reads the id of the object store.
func (k *offloader) identify() {
	t := k.tier
	k.readingID = true
	create := !k.holds() || t.cfg.MigratingStore != nil
	remembered, former := k.remembered, k.former
	var id block.StoreID
	var err error
	t.loop.Do(loop.Cold, func() {
		ctx, cancel := context.WithTimeout(t.ctx, coldTimeout)
		defer cancel()
		id, err = t.cfg.Store.Identify(ctx, create)
		if err == nil && id != remembered && former != remembered && t.cfg.MigratingStore != nil {
			former, err = t.cfg.MigratingStore.Former(ctx)
		}
	}, func() {
		k.readingID = false
		other := k.remembered != (block.StoreID{}) && id != k.remembered && former != k.remembered
		if err == nil && other && k.holds() {
			err = block.Errorf(block.Unavailable,
				"%v is not the object store that has this cluster's cold data, which has the id %v: see that the right folder is mounted, or the right bucket named",
				t.cfg.Store, k.remembered)
		}
		if err != nil {
			k.failed(err)
			return
		}
		if k.problem != nil && t.loop.Now().Sub(k.problemAt) >= problemLasts {
			k.problem = nil
			t.coldReads.works() // there may be no cold read to show the recovery
		}
		k.former = former
		if id != k.store {
			k.store = id
			t.host.Register()
		}
	})
}

// Registered tells the tier that the node has registered, and passes the store id that the metadata
// store had recorded for the node. The first call logs an error if the node has cold data but no object
// store. Without that message, the only symptom would be reads that keep waiting.
func (t *Tier) Registered(store block.StoreID) {
	k := &t.offloader
	if !k.registered && t.cfg.Store == nil && k.holds() {
		t.cfg.Log.Error("cold data cannot be read, because the node was started without --tier",
			"remedy", "start it with the --tier that this cluster uses")
	}
	k.registered, k.remembered = true, store
}

// holds reports whether any replica here has cold data.
func (k *offloader) holds() bool {
	for _, rep := range k.tier.host.Replicas() {
		for _, v := range rep.State().Volumes() {
			if rep.State().ColdUsage(v) > 0 {
				return true
			}
		}
	}
	return false
}

// walk continues through the chunks of the groups that this node leads. It pauses between two
// passes, unless there are orders or disks are filling up.
func (k *offloader) walk() {
	t := k.tier
	if began := k.ripe.poll(); began {
		k.relievedAt, k.passAt = t.loop.Now(), t.loop.Now() // relief is about to begin
	}
	if t.loop.Now() < k.passAt && len(k.requests)+len(t.recaller.requests) == 0 {
		return
	}
	reps := t.host.Replicas()
	for looks := offloadScans; looks > 0 && k.busy < min(k.width.Now, k.throttle.most(t.loop.Now())) &&
		k.reads > 0; looks-- {
		rep := k.replica(reps)
		if rep == nil {
			if k.led { // otherwise this node has only just started
				k.passAt = k.ripe.passed(k.busy)
				k.inherited()
				if k.thorough {
					k.thoroughAt = t.loop.Now()
				}
				k.thorough = t.loop.Now().Sub(k.thoroughAt) >= k.ripe.thoroughPause()
			}
			k.group, k.at, k.led = 0, index.Walk{}, false
			return
		}
		if k.at == (index.Walk{}) {
			k.ripe.begin()
		}
		var c index.ChunkState
		ok := k.able(rep)
		if ok {
			k.led = true
			if k.at == (index.Walk{}) {
				k.entered(rep)
			}
			c, ok = rep.State().Next(&k.at)
		}
		if !ok {
			k.group, k.at = rep.Key().Group+1, index.Walk{}
			continue
		}
		var due block.Version
		if !t.recaller.holds(c.Volume) {
			due = max(k.requests[c.Volume].version(rep), k.ripe.newest(rep, c.Volume))
		}
		older := k.thorough && k.views && due > 0 && rep.State().SnapshotUsage(c.Volume) > 0
		if (c.Since <= due || (c.Cold || older) && !c.Settled) && !k.atWork[chunkOf{rep.Key(), c.Volume, c.Chunk}] {
			k.reads--
			k.scanChunk(rep, c, due)
		}
	}
}

// replica returns the first of reps at or after the walk's group; nil after the last.
func (k *offloader) replica(reps []Replica) Replica {
	i, _ := slices.BinarySearchFunc(reps, k.group,
		func(r Replica, g block.GroupID) int { return cmp.Compare(r.Key().Group, g) })
	if i == len(reps) {
		return nil
	}
	return reps[i]
}

// able reports whether a replica leads a group at feature.ColdData. If the group's level is lower,
// able starts to raise it.
func (k *offloader) able(rep Replica) bool { return rep.LeadsAt(feature.ColdData.GroupLevel()) }

// version returns the newest version that the order makes cold in a replica's group, or 0.
func (o *offloadRequest) version(rep Replica) block.Version {
	if o == nil {
		return 0
	}
	return o.applied[rep.Key().Group]
}

// Relieves reports whether full disks are being relieved by moving data to the object store.
func (t *Tier) Relieves(now clock.Instant) bool {
	k := &t.offloader
	return k.relievedAt != 0 && now.Sub(k.relievedAt) < ReclaimLasts+2*k.took
}
