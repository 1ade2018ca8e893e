package index

import (
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// applyRecall makes blocks of a chunk point at the entry's payload at loc (T6). Its effect
// depends only on the log, and not on where this replica has the blocks now.
func (r *Replica) applyRecall(cmd *wire.Command, loc seglog.Location, at block.Version) wire.Outcome {
	v := r.volumes[cmd.Volume]
	if v == nil || v.record.Tombstone {
		return wire.OutcomeNoVolume
	}
	flags, ok := r.movable(v, cmd, cmd.Recall.Version)
	if !ok || r.group.feature < feature.Recall.GroupLevel() || !plainPayload(cmd) {
		return wire.OutcomeInvalid
	}
	d := r.touch(v, cmd.Chunk)
	d.changed, d.extras = at, true
	v.chunks.markExtras(cmd.Chunk)
	v.chunks.setRecalled(cmd.Chunk, at)
	crcs := cmd.CRCs
	for _, run := range cmd.Recall.Runs {
		r.add(v, d, deltaExtent{
			written: run.Written, gen: run.Generation, segment: loc.Segment, block: uint16(run.Block),
			at: loc.Block, live: 1<<run.Count - 1, count: run.Count, flags: flags,
		}, crcs[:run.Count])
		loc.Block, crcs = loc.Block+uint16(run.Count), crcs[run.Count:]
	}
	return wire.OutcomeApplied
}

// recalledAt returns the version at which blocks of the chunk were last recalled, or 0. The record's
// last change counts as a recall if it neither changed the content nor committed an object.
func (c *chunkRecord) recalledAt() block.Version {
	for i := range c.objects {
		if c.objects[i].number == coldNumber(c.changed) {
			return 0
		}
	}
	if c.changed == c.version {
		return 0
	}
	return c.changed
}

// setRecalled notes that blocks of c were recalled at version v. A v of 0 means no recall. c must be in the table.
func (t *chunkTable) setRecalled(c block.Chunk, v block.Version) {
	p, i := t.pages[uint32(c)/pageChunks], uint32(c)%pageChunks
	if p.recalled == nil {
		if v == 0 {
			return
		}
		p.recalled = make([]block.Version, len(p.versions))
	}
	p.recalled[p.rank(i)] = v
	p.done[i/64] &^= 1 << (i % 64)
	if v != 0 {
		p.bare[i/64] &^= 1 << (i % 64)
	}
}

// recalled returns the version at which blocks of c were last recalled, or 0 if none were.
func (t *chunkTable) recalled(c block.Chunk) block.Version {
	p, i := t.pages[uint32(c)/pageChunks], uint32(c)%pageChunks
	if p == nil || p.recalled == nil || !p.has(i) {
		return 0
	}
	return p.recalled[p.rank(i)]
}

// NextCold returns the first chunk of a volume, at or after c, that has cold objects.
func (r *Replica) NextCold(id block.VolumeID, c block.Chunk) (block.Chunk, bool) {
	v := r.volumes[id]
	if v == nil || v.record.Tombstone {
		return 0, false
	}
	return v.chunks.first(c, func(p *chunkPage, word uint32) (w uint64) {
		if p.cold == nil {
			return 0
		}
		for i, blocks := range p.cold[word*64:][:64] {
			if blocks > 0 {
				w |= 1 << i
			}
		}
		return w
	})
}

// ColdLeft counts the chunks of a volume, at or after c, that have cold objects. The result bytes is the size of those
// objects, excluding chunks that were already recalled. A recall adds about that many bytes to this disk.
func (r *Replica) ColdLeft(id block.VolumeID, c block.Chunk) (chunks int, bytes int64) {
	v := r.volumes[id]
	if v == nil || v.record.Tombstone {
		return 0, 0
	}
	for _, n := range v.chunks.sorted {
		p := v.chunks.pages[n]
		if p.cold == nil {
			continue
		}
		for i, blocks := range p.cold {
			if at := block.Chunk(n*pageChunks) + block.Chunk(i); blocks > 0 && at >= c {
				chunks++
				if v.chunks.recalled(at) == 0 {
					bytes += int64(blocks) * block.Size
				}
			}
		}
	}
	return chunks, bytes
}
