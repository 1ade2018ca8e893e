package index

import (
	"bytes"
	"slices"

	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// Creation is the initial state of a new replica. All replicas of a group are created with the same
// state, except for their ids.
type Creation struct {
	// Index and Term identify the entry that the log begins after.
	Index, Term uint64
	// Conf is the encoded membership, which includes the counter of replica ids. This package does
	// not interpret it.
	Conf []byte
	// Era is the group's era: see Replica.Era.
	Era uint16
}

// Replica is the state of one replica of a group.
//
// Invariants:
//   - Except for extents that were moved or looked up in a snapshot, every extent in the delta is newer
//     than all of frozen and the store, and every extent in frozen is newer than all of the store.
//   - A chunk without a record in its volume's chunk table has no extents in any layer.
//   - At most one job at a time changes the replica's data in the store (busy).
//   - The store holds the state at the index in the committed field. Everything later is in memory and in the log.
type Replica struct {
	db    *DB
	key   seglog.ReplicaKey
	local localID

	group         groupRecord
	volumes       map[block.VolumeID]*volumeState
	sortedVolumes []*volumeState // ascending by number, which is the order of creation

	// What changed since the last freeze.
	updates   int
	offloaded bool // chunks became cold
	bytes     int64
	entries   uint64
	touched   []*volumeState // volumes with a delta
	dirty     []*volumeState // volumes with a changed record

	frozenBytes int64
	spans       int // range markers of all volumes
	sweeps      int // volumes that are being swept

	snapshotted bool

	busy    bool
	removed bool
	// installing is set while the store mixes old chunks with copied ones: see Copy.
	installing *installMark
	catalog    bool // the store has the replica
	committed  uint64
	durable    uint64
	deferred   []seglog.Move // moves that wait for the job in flight
	journal    liveJournal
}

func newReplica(db *DB, key seglog.ReplicaKey, local localID, g groupRecord) *Replica {
	return &Replica{db: db, key: key, local: local, group: g, volumes: make(map[block.VolumeID]*volumeState)}
}

// Key returns the ids of the group and the replica.
func (r *Replica) Key() seglog.ReplicaKey { return r.key }

// Applied returns the last applied index and its term.
func (r *Replica) Applied() (index, term uint64) { return r.group.applied, r.group.term }

// AppliedVersion returns the last applied index as a version of the replica's era. Tokens are
// compared with it.
func (r *Replica) AppliedVersion() block.Version {
	return block.MakeVersion(r.group.era, r.group.applied)
}

// DurablyApplied returns the index of the last durable checkpoint, or 0 before the first one.
func (r *Replica) DurablyApplied() uint64 { return r.durable }

// Conf returns the current membership, encoded. The caller must not change it.
func (r *Replica) Conf() []byte { return r.group.conf }

// Era returns the group's era: the number in the upper 16 bits of each of its versions, above the Raft index (S4).
// A version of a higher era is newer than any of a lower era, whatever their Raft indexes are.
func (r *Replica) Era() uint16 { return r.group.era }

// Feature returns the group's feature level.
func (r *Replica) Feature() uint32 { return r.group.feature }

// Record returns the group's record of a volume. The caller must not change its VolumeValue.
func (r *Replica) Record(v block.VolumeID) (wire.VolumeRecord, bool) {
	if vol := r.volumes[v]; vol != nil {
		return vol.record, true
	}
	return wire.VolumeRecord{}, false
}

// EachVolume calls f with the record of each volume that the group knows, including tombstones. The
// record belongs to the group: f must not change or keep it.
func (r *Replica) EachVolume(f func(*wire.VolumeRecord)) {
	for _, v := range r.sortedVolumes {
		f(&v.record)
	}
}

// Volumes returns the ids of the volumes that the group knows, in ascending order, including
// tombstones.
func (r *Replica) Volumes() []block.VolumeID {
	ids := make([]block.VolumeID, 0, len(r.sortedVolumes))
	for _, v := range r.sortedVolumes {
		ids = append(ids, v.record.Volume)
	}
	slices.SortFunc(ids, func(a, b block.VolumeID) int { return bytes.Compare(a[:], b[:]) })
	return ids
}

// ChunkVersion returns the version of a chunk (S4), or false if the volume is unknown.
func (r *Replica) ChunkVersion(v block.VolumeID, c block.Chunk) (block.Version, bool) {
	if vol := r.volumes[v]; vol != nil {
		return vol.version(c), true
	}
	return 0, false
}

// Pending describes what a checkpoint would merge.
type Pending struct {
	// Updates counts the extents and markers added since the last checkpoint began.
	Updates int
	// Bytes is the approximate memory usage of the current delta plus the frozen delta being merged.
	Bytes int64
	// Entries counts the entries applied since the last checkpoint began.
	Entries uint64
	// Offloaded means that chunks became cold. The next checkpoint frees their blocks.
	Offloaded bool
	// Markers counts the range markers that wait to be reaped, and the volumes that wait to be swept.
	Markers int
	// Busy means that a job of the replica is in flight.
	Busy bool
}

// Pending returns the figures from which the node decides when to checkpoint and when to reap.
func (r *Replica) Pending() Pending {
	return Pending{Updates: r.updates, Bytes: r.bytes + r.frozenBytes, Entries: r.entries, Offloaded: r.offloaded,
		Markers: r.spans + r.sweeps, Busy: r.busy}
}

// touch returns the chunk's delta, and creates it if necessary.
func (r *Replica) touch(v *volumeState, c block.Chunk) *chunkDelta {
	if v.delta == nil {
		v.delta = &volumeDelta{chunks: make(map[block.Chunk]*chunkDelta)}
		r.touched = append(r.touched, v)
	}
	d := v.delta.chunks[c]
	if d == nil {
		d = &chunkDelta{extras: v.chunks.hasExtras(c)}
		v.delta.chunks[c] = d
		r.bytes += d.bytes()
	}
	return d
}

// add adds an extent to the delta and sets its live bits.
func (r *Replica) add(v *volumeState, d *chunkDelta, e deltaExtent, crcs []uint32) {
	before := d.bytes()
	live := d.insert(e, crcs, &v.retained, func(x *deltaExtent, mask uint16) {
		v.delta.blocks -= int64(r.db.live.clear(x.segment, x.at, mask))
	})
	r.bytes += d.bytes() - before
	if live == 0 {
		return
	}
	r.updates++
	if e.local() {
		r.db.live.set(e.segment, e.at, live)
		v.delta.blocks += blocksIn(live)
	}
}

// mark adds a range marker over the chunks of s.
func (r *Replica) mark(v *volumeState, g block.Generation, s markerSpan) {
	r.ownMarkers(v)
	before := v.markers.count()
	v.markers.add(g, s)
	v.chunks.unsettle(s.from, s.to)
	r.spans += v.markers.count() - before
	r.updates++
	r.soil(v)
}

// ownMarkers makes v.markers safe to change. It replaces them with a copy if they are shared with a job or with
// the last checkpoint.
func (r *Replica) ownMarkers(v *volumeState) {
	if v.sharing {
		v.markers, v.sharing = v.markers.clone(), false
	}
}

// soil marks the volume's record as changed.
func (r *Replica) soil(v *volumeState) {
	if !v.dirty {
		v.dirty = true
		r.dirty = append(r.dirty, v)
	}
}

// create adds a new volume.
func (r *Replica) create(id block.VolumeID) *volumeState {
	r.group.volumes++
	v := &volumeState{number: r.group.volumes, markers: &rangeMarkers{}}
	v.saved, v.sharing = v.markers, true
	v.record.Volume = id
	v.window.reset()
	r.adopt(v)
	r.soil(v)
	return v
}

func (r *Replica) adopt(v *volumeState) {
	r.volumes[v.record.Volume] = v
	r.sortedVolumes = append(r.sortedVolumes, v)
}
