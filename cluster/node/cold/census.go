package cold

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

const (
	// censusChunks is how many chunks a census reads from the index at once.
	censusChunks = 64
	// After a count, the census rests for censusRest times as long, and at least for censusPause.
	censusRest, censusPause = 4, time.Second
)

// Disk is a disk of the node, with its replicas.
type Disk struct {
	ID       block.DiskID
	Replicas []Replica
}

// spaceCensus tells gateways what the trash and expendable snapshots take on disks that are filling up,
// so that they delete only what frees bytes there (O1). It needs no object store. What snapshots hold
// is counted chunk by chunk in the index, and only while reports are asked for.
type spaceCensus struct {
	tier    *Tier
	running bool
	restTo  clock.Instant
	// found is the result of the last count, and now that of the present one so far.
	found, now map[blockHolder]int64
}

// blockHolder stands for the snapshots that see some blocks of a disk. The field Bytes is unused.
type blockHolder struct {
	disk block.DiskID
	wire.HeldBytes
}

// censusShare is the part of a volume that is still to be counted in one replica.
type censusShare struct {
	disk      block.DiskID
	next      chunkOf
	snapshots []meta.Snapshot
}

// report adds the disks that are filling up to r, and begins the next count if it is due.
func (c *spaceCensus) report(r *wire.TierReport) {
	disks := c.tier.host.Filling()
	if len(disks) == 0 {
		c.found = nil
		return
	}
	var shares []censusShare
	most := max(1, wire.MaxDiskUses/len(disks))
	for _, d := range disks {
		use, trash := wire.DiskUse{Disk: d.ID, Held: c.held(d.ID, most)}, map[block.VolumeID]int64{}
		for _, rep := range d.Replicas {
			rep.State().EachVolume(func(v *wire.VolumeRecord) {
				switch bytes := rep.State().Usage(v.Volume); {
				case bytes == 0:
				case v.Tombstone:
					use.Freeing += bytes
				case c.tier.host.Trashed(v):
					trash[v.Volume] += bytes
				case rep.State().SnapshotUsage(v.Volume) > 0:
					shares = append(shares, censusShare{disk: d.ID, next: chunkOf{key: rep.Key(), volume: v.Volume}})
				}
			})
		}
		for _, id := range slices.SortedFunc(maps.Keys(trash), compareVolumes) {
			use.Trash = append(use.Trash, wire.VolumeUsage{Volume: id, Bytes: trash[id]})
		}
		slices.SortStableFunc(use.Trash, func(a, b wire.VolumeUsage) int { return cmp.Compare(b.Bytes, a.Bytes) })
		use.Trash = use.Trash[:min(len(use.Trash), most)]
		r.Filling = append(r.Filling, use)
	}
	if len(shares) == 0 {
		c.found = nil
	} else if !c.running && c.tier.loop.Now() >= c.restTo {
		c.begin(shares)
	}
}

// held returns what is known of a disk. If that is too much, it prefers what few snapshots hold.
func (c *spaceCensus) held(disk block.DiskID, most int) (out []wire.HeldBytes) {
	known := c.found
	if len(known) == 0 {
		known = c.now
	}
	for h, bytes := range known {
		if h.Bytes = bytes; h.disk == disk {
			out = append(out, h.HeldBytes)
		}
	}
	slices.SortFunc(out, func(a, b wire.HeldBytes) int {
		return cmp.Or(cmp.Compare(a.Last-a.First, b.Last-b.First), cmp.Compare(a.First, b.First),
			compareVolumes(a.Volume, b.Volume))
	})
	return out[:min(len(out), most)]
}

// begin counts the shares of those volumes that have expendable snapshots.
func (c *spaceCensus) begin(shares []censusShare) {
	t := c.tier
	c.running, c.now = true, map[blockHolder]int64{}
	began := t.loop.Now()
	var all []meta.SnapshotsMeta
	t.loop.Do(loop.Meta, func() { all, _ = meta.ListSnapshots(t.ctx, t.cfg.Meta) }, func() { // or the next count does
		of := map[block.VolumeID][]meta.Snapshot{}
		for _, s := range all {
			if slices.ContainsFunc(s.Snapshots, func(one meta.Snapshot) bool { return one.Expendable }) {
				of[s.Volume] = s.Snapshots
			}
		}
		for i := range shares {
			shares[i].snapshots = of[shares[i].next.volume]
		}
		c.count(shares, began)
	})
}

// count goes on with the next chunks of the first share.
func (c *spaceCensus) count(shares []censusShare, began clock.Instant) {
	t := c.tier
	for ; len(shares) > 0 && !t.stopping; shares = shares[1:] {
		s := &shares[0]
		rep := t.replica(s.next.key)
		if s.snapshots == nil || rep == nil || rep.Group() == nil || rep.Failed() {
			continue
		}
		chunks := s.take(rep.State())
		if len(chunks) == 0 {
			continue
		}
		var held []index.Held
		rep.Load(func() {
			for _, one := range chunks {
				if one.Load() == nil { // what cannot be read is not known to be freed
					held = append(held, one.Held...)
				}
			}
		}, func() {
			for _, one := range chunks {
				one.Release()
			}
			for _, h := range held {
				if by, ok := s.holder(h); ok {
					c.now[by] += int64(h.Blocks) * block.Size
				}
			}
			c.count(shares, began)
		})
		return
	}
	now := t.loop.Now()
	c.running, c.found, c.now, c.restTo = false, c.now, nil, now.Add(max(censusPause, censusRest*now.Sub(began)))
}

// take returns the next chunks of the share. The caller must release them.
func (s *censusShare) take(state *index.Replica) (chunks []*index.Storage) {
	for len(chunks) < censusChunks {
		c, ok := state.NextChunk(s.next.volume, s.next.chunk)
		if !ok {
			break
		}
		s.next.chunk = c.Chunk + 1
		if one := state.Storage(s.next.volume, c.Chunk); one != nil {
			chunks = append(chunks, one)
		}
	}
	return chunks
}

// holder returns the snapshots that see h, if all of them are expendable.
func (s *censusShare) holder(h index.Held) (by blockHolder, ok bool) {
	by.disk, by.Volume, by.Last = s.disk, s.next.volume, h.Last
	for _, one := range slices.Backward(s.snapshots) {
		if one.Generation < h.First || one.Generation > h.Last || one.State == meta.SnapshotRemoving {
			continue
		}
		if !one.Expendable {
			return by, false
		}
		by.First = one.Generation
	}
	return by, by.First != 0
}
