package index

import (
	"slices"

	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// movable reports whether a CmdCold or CmdRecall may relocate its blocks. The parameter at is the version that
// the chunk had when the blocks were looked up. Each block must still be visible in some view. Only then is
// every replica certain to still have the block, as well as the newer extents or markers that hide it from
// other views. If the blocks were looked up in a snapshot, it is enough that the snapshot still exists, because
// a snapshot never changes (T10). movable also returns the flags for the new extents.
func (r *Replica) movable(v *volumeState, cmd *wire.Command, at block.Version) (flags uint8, ok bool) {
	if _, known := v.chunks.get(cmd.Chunk); !known {
		return 0, false
	}
	if g := cmd.View(); g != block.GenerationLatest {
		return extentOlder, r.group.feature >= feature.ColdSnapshots.GroupLevel() && v.sees(g)
	}
	return 0, v.version(cmd.Chunk) == at
}

// coldNumber returns the number of the object committed by the entry at version v. The number is
// unique within the chunk: see Storage.Taken.
func coldNumber(v block.Version) uint32 { return uint32(v.RaftIndex()) }

// applyCold makes blocks of a chunk point at a cold object (T1). The data stays the same, and
// only its place changes.
func (r *Replica) applyCold(cmd *wire.Command, at block.Version) wire.Outcome {
	v, c := r.volumes[cmd.Volume], cmd.Cold
	if v == nil || v.record.Tombstone {
		return wire.OutcomeNoVolume
	}
	flags, ok := r.movable(v, cmd, c.Version)
	if !ok || r.group.feature < feature.ColdData.GroupLevel() {
		return wire.OutcomeInvalid
	}
	d := r.touch(v, cmd.Chunk)
	o := coldObject{number: coldNumber(at), blocks: uint16(len(c.CRCs)), bytes: c.Bytes, name: c.Name,
		frames: slices.Clone(c.Frames)}
	d.changed, d.extras = at, true
	d.named = append(d.named, o)
	v.chunks.markExtras(cmd.Chunk)
	v.chunks.setCold(cmd.Chunk, v.chunks.cold(cmd.Chunk)+int(o.blocks))
	v.chunks.setRecalled(cmd.Chunk, 0)
	if cmd.View() == block.GenerationLatest {
		v.chunks.moved(cmd.Chunk)
	}
	r.offloaded = true
	frame, skip, crcs := -1, uint16(0), c.CRCs
	for i, run := range c.Runs {
		if i == 0 || run.Block/cellBlocks != c.Runs[i-1].Block/cellBlocks {
			frame, skip = frame+1, 0
		}
		r.add(v, d, deltaExtent{
			written: run.Written, gen: run.Generation, segment: seglog.SegmentID(o.number), block: uint16(run.Block),
			at: uint16(frame)*cellBlocks + skip, live: 1<<run.Count - 1, count: run.Count, flags: flags | extentCold,
		}, crcs[:run.Count])
		skip, crcs = skip+uint16(run.Count), crcs[run.Count:]
	}
	return wire.OutcomeApplied
}

// applyForget removes the names of deleted objects from a chunk's record (T4).
func (r *Replica) applyForget(cmd *wire.Command, at block.Version) wire.Outcome {
	v := r.volumes[cmd.Volume]
	if v == nil {
		return wire.OutcomeNoVolume
	}
	if _, known := v.chunks.get(cmd.Chunk); !known || r.group.feature < feature.ColdData.GroupLevel() {
		return wire.OutcomeInvalid
	}
	d := r.touch(v, cmd.Chunk)
	d.changed, d.extras = at, true
	d.forgotten = append(d.forgotten, cmd.Objects...)
	r.updates++
	return wire.OutcomeApplied
}

// locate returns the place of block i of an extent.
func (c *chunkDelta) locate(e *deltaExtent, i uint16) Location {
	if !e.cold() {
		return Location{Kind: KindLocal, At: seglog.Location{Segment: e.segment, Block: e.at + i}}
	}
	p := Location{Kind: KindCold, Framed: true, Skip: uint8(e.at%cellBlocks + i), Object: uint32(e.segment)}
	for j := range c.named {
		if o := &c.named[j]; o.number == p.Object {
			f := o.frames[e.at/cellBlocks]
			p.Offset, p.Stored, p.Codec, p.Key = f.Offset, f.Stored, f.Codec, f.Key
		}
	}
	return p
}

// change updates a stored record with the objects that the delta added and removed.
func (c *chunkRecord) change(d *chunkDelta) {
	c.changed = max(c.changed, d.changed)
	c.objects = append(c.objects, d.named...)
	c.objects = slices.DeleteFunc(c.objects, func(o coldObject) bool { return slices.Contains(d.forgotten, o.number) })
}

// coldBlocks returns how many blocks the objects hold.
func coldBlocks(objects []coldObject) (n int) {
	for i := range objects {
		n += int(objects[i].blocks)
	}
	return n
}

// coldEdit is the state of a chunk's objects after a checkpoint.
type coldEdit struct {
	chunk  block.Chunk
	blocks int  // blocks that the objects hold
	gone   bool // the record was deleted too: the volume is deleted, or the whole chunk trimmed
}

// finishCold updates the chunk table after a checkpoint. The new counts include objects that were committed
// after the checkpoint began.
func (v *volumeState) finishCold(edits []coldEdit) {
	for _, e := range edits {
		if _, known := v.chunks.get(e.chunk); !known {
			continue
		}
		var since *chunkDelta
		if v.delta != nil {
			since = v.delta.chunks[e.chunk]
		}
		switch {
		case since != nil:
			v.chunks.setCold(e.chunk, e.blocks+coldBlocks(since.named))
		case e.gone:
			v.chunks.remove(e.chunk)
		default:
			v.chunks.setCold(e.chunk, e.blocks)
		}
	}
}

// ColdUsage returns how many bytes of a volume are in cold objects, including blocks that were
// overwritten since.
func (r *Replica) ColdUsage(v block.VolumeID) int64 {
	if vol := r.volumes[v]; vol != nil {
		return vol.chunks.coldTotal * block.Size
	}
	return 0
}

// Object returns the name of the cold object with the given number, which must come from
// Location.Object of one of the look-up's runs. Like Load, it may block because it reads the store.
func (l *Lookup) Object(number uint32) (string, error) {
	wanted := func(o coldObject) bool { return o.number == number }
	i := slices.IndexFunc(l.named, wanted)
	if i < 0 && l.snap != nil {
		rec, err := recordOf(l.snap, l.local, l.volume, l.q.Chunk)
		if err != nil {
			return "", err
		}
		l.named = append(l.named, rec.objects...)
		i = slices.IndexFunc(l.named, wanted)
	}
	if i < 0 {
		return "", block.Errorf(block.Corrupt, "index: no record names object %d of chunk %d", number, l.q.Chunk)
	}
	return l.named[i].name, nil
}

// AppendObjects appends the names of a chunk's objects to dst, as of the last checkpoint. It
// blocks.
func (r *Replica) AppendObjects(dst []string, id block.VolumeID, c block.Chunk) ([]string, error) {
	v := r.volumes[id]
	if v == nil {
		return dst, nil
	}
	rec, err := recordOf(r.db.snap, r.local, v.number, c)
	for _, o := range rec.objects {
		dst = append(dst, o.name)
	}
	return dst, err
}

func recordOf(s Snapshot, local localID, volume uint32, c block.Chunk) (rec chunkRecord, err error) {
	p, ok, err := s.Get(nil, appendChunkKey(nil, local, volume, c))
	if ok && err == nil {
		rec, err = decodeChunk(p)
	}
	return rec, err
}

// ChunkState is the in-memory state of a chunk that may need work.
type ChunkState struct {
	Volume  block.VolumeID
	Chunk   block.Chunk
	Version block.Version
	Since   block.Version // version of the last change or recall, from which the chunk's age is measured
	// Recalled is the version of the last recall, or 0.
	Recalled block.Version
	Cold     bool // the chunk's record names objects
	Settled  bool // Settle was called since the chunk's last change
}

// NextChunk returns the first chunk of a volume, at or after c, that may need work. It skips a chunk only if
// Settle has recorded that the chunk has no hot data, and the chunk has not changed since.
func (r *Replica) NextChunk(id block.VolumeID, c block.Chunk) (ChunkState, bool) {
	if v := r.volumes[id]; v != nil {
		return v.nextChunk(c)
	}
	return ChunkState{}, false
}

func (v *volumeState) nextChunk(c block.Chunk) (ChunkState, bool) {
	c, ok := v.chunks.unsettled(c)
	if !ok {
		return ChunkState{}, false
	}
	at, back := v.version(c), v.chunks.recalled(c)
	return ChunkState{Volume: v.record.Volume, Chunk: c, Version: at, Since: max(at, back), Recalled: back,
		Cold: v.chunks.cold(c) > 0, Settled: v.chunks.settled(c)}, true
}

// Due counts the chunks of a volume that have not changed after version v and that, as far as is
// known, have data on this disk.
func (r *Replica) Due(id block.VolumeID, v block.Version) int {
	if vol := r.volumes[id]; vol != nil && v > 0 && !vol.record.Tombstone {
		return vol.chunks.due(v)
	}
	return 0
}

// Unsettle undoes Settle.
func (r *Replica) Unsettle(id block.VolumeID, c block.Chunk) {
	if v := r.volumes[id]; v != nil {
		v.chunks.reopen(c)
	}
}

// UnsettleAll undoes Settle for all chunks.
func (r *Replica) UnsettleAll() {
	for _, v := range r.sortedVolumes {
		v.chunks.unsettle(0, maxChunk)
	}
}

// Walk is a position in a walk through the chunks of all volumes of a replica.
type Walk struct {
	volume int
	chunk  block.Chunk
}

// Next is like NextChunk, but goes through all volumes, one after the other. It advances w.
func (r *Replica) Next(w *Walk) (ChunkState, bool) {
	for ; w.volume < len(r.sortedVolumes); w.volume, w.chunk = w.volume+1, 0 {
		if c, ok := r.sortedVolumes[w.volume].nextChunk(w.chunk); ok {
			w.chunk = c.Chunk + 1
			return c, true
		}
	}
	return ChunkState{}, false
}

// Settle records that a chunk's objects need no work until the chunk changes again. hot means that
// some of the chunk's data is in the segments of this disk.
func (r *Replica) Settle(id block.VolumeID, c block.Chunk, hot bool) {
	if v := r.volumes[id]; v != nil {
		v.chunks.settle(c, hot)
	}
}
