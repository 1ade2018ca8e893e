package index

import (
	"encoding/binary"
	"math/bits"

	"firn.io/firn/internal/block"
)

// volumeUsage counts a volume's checkpointed blocks on this disk. Blocks written since the last checkpoint are
// counted in volumeDelta.
type volumeUsage struct {
	blocks int64 // live blocks
	// older is how many of the live blocks are older versions of blocks, which only snapshots see. Range
	// markers are ignored: trimmed blocks count as the volume's own until they are reaped.
	older int64
	swept sweepMark
}

// sweepMark is a fingerprint of the views that a volume retained when it was last swept, that is, cleared
// of the extents of dropped views. Dropping a view always changes the fingerprint.
type sweepMark struct {
	from  block.Generation
	views uint32
}

func (r *viewRetention) mark() sweepMark { return sweepMark{r.from, r.listed()} }

// appendUsage encodes u. A volume that has no older versions and was never swept gets the short form,
// which is valid in all store formats.
func appendUsage(dst []byte, u volumeUsage) []byte {
	dst = binary.AppendUvarint(dst, uint64(u.blocks))
	if !u.extended() {
		return dst
	}
	dst = binary.AppendUvarint(dst, uint64(u.older))
	dst = binary.AppendUvarint(dst, uint64(u.swept.from))
	return binary.AppendUvarint(dst, uint64(u.swept.views))
}

func (u *volumeUsage) extended() bool { return u.older != 0 || u.swept != sweepMark{} }

func decodeUsage(p []byte) (u volumeUsage, err error) {
	var n [4]uint64
	rest := p
	for i := range n {
		v, width := binary.Uvarint(rest)
		if width <= 0 || v > 1<<62 || i > 1 && v > 1<<32-1 {
			return u, corrupt("usage", p)
		}
		n[i], rest = v, rest[width:]
		if i == 0 && len(rest) == 0 {
			break
		}
	}
	if len(rest) != 0 || n[1] > n[0] {
		return u, corrupt("usage", p)
	}
	return volumeUsage{int64(n[0]), int64(n[1]), sweepMark{block.Generation(n[2]), uint32(n[3])}}, nil
}

// saveUsage applies the changes of the merger's job to a volume's previous usage (was), adds the result to
// the batch, and returns it. i is the volume's index in the job. Call saveLive first.
func (m *storeMerger) saveUsage(volume uint32, i int, was volumeUsage) volumeUsage {
	now := was
	now.blocks = max(0, was.blocks+int64(m.changes[i].blocks))
	newest := was.blocks - was.older + int64(m.changes[i].newest)
	now.older = min(max(0, now.blocks-newest), now.blocks)
	if m.swept != (sweepMark{}) {
		now.swept = m.swept
	}
	if now != was {
		m.batch.Set(appendUsageKey(m.key[:0], m.local, volume), appendUsage(m.value[:0], now))
	}
	if now != was && now.extended() {
		setFormat(m.batch, formatOlder)
	}
	return now
}

// usageChange is how a job changes the usage of a volume.
type usageChange struct {
	blocks int // live blocks
	newest int // blocks whose newest version is on this disk
}

// newestStored counts the blocks of the cell whose newest version in the store is on this disk.
func (c *cellResolver) newestStored() (n int) {
	var done uint16
	for i := range c.cands {
		if k := &c.cands[i]; k.layer == layerStore {
			if k.local {
				n += bits.OnesCount16(k.cover &^ done)
			}
			done |= k.cover
		}
	}
	return n
}

// newestMerged returns the count that newestStored will give after the merge, when the store holds the
// live blocks of all layers and zero extents in place of the given veils.
func (c *cellResolver) newestMerged(zeros []rangeMask) (n int) {
	var done uint16
	for i := range c.cands {
		k := &c.cands[i]
		if k.layer != layerMarker {
			if k.local {
				n += bits.OnesCount16(k.live &^ done)
			}
			done |= k.live
			continue
		}
		for _, v := range zeros {
			if v.gen == k.gen && v.written == k.written {
				done |= v.blocks
			}
		}
	}
	return n
}

// Usage returns about how many bytes of this disk hold data of the volume. It is exact right after
// a checkpoint. Blocks overwritten since the last checkpoint count twice. Zeros, the index and the log do not
// count. Trimmed data counts until it is reaped.
func (r *Replica) Usage(v block.VolumeID) int64 {
	if vol := r.volumes[v]; vol != nil {
		return (vol.stored.blocks + vol.unmerged()) * block.Size
	}
	return 0
}

// SnapshotUsage returns the part of Usage that only snapshots see, as of the last checkpoint.
func (r *Replica) SnapshotUsage(v block.VolumeID) int64 {
	if vol := r.volumes[v]; vol != nil {
		return vol.stored.older * block.Size
	}
	return 0
}

// UsageBounds returns bounds for how many bytes the volume itself will use after a checkpoint, excluding blocks that
// only snapshots see. Trims that are not checkpointed yet may bring the actual figure below the lower bound.
func (r *Replica) UsageBounds(v block.VolumeID) (least, most int64) {
	vol := r.volumes[v]
	if vol == nil {
		return 0, 0
	}
	stored, memory := vol.stored.blocks-vol.stored.older, vol.unmerged()
	least = stored
	if vol.record.Generation <= 1 { // first generation: memory has no versions that only a snapshot sees
		least = max(stored, memory)
	}
	return least * block.Size, (stored + memory) * block.Size
}

// unmerged returns the number of live blocks that the store does not have yet.
func (v *volumeState) unmerged() (n int64) {
	for _, d := range []*volumeDelta{v.delta, v.frozen} {
		if d != nil {
			n += d.blocks
		}
	}
	return n
}
