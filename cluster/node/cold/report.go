package cold

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// Report returns an encoded wire.TierReport. If order names a volume, Report also carries out the
// order to make it cold, or to recall it.
func (t *Tier) Report(order wire.TierRequest) []byte {
	k, v := &t.offloader, order.Volume
	r := wire.TierReport{Store: k.store, Uploaded: t.counters.Uploaded, UploadedBytes: t.counters.UploadedBytes,
		Fetched:      t.counters.Fetched,
		FetchedBytes: t.counters.FetchedBytes, Deleted: t.counters.Deleted, Recalled: t.counters.Recalled,
		Errors: t.counters.ColdErrors, Waiting: t.coldReads.waiting,
		UploadRate: k.rates.up, FetchRate: k.rates.down}
	if t.cfg.Store != nil {
		r.URL, r.Problem, r.Shared = fmt.Sprint(t.cfg.Store), k.trouble(), t.claims.shared()
		r.Copying = k.copying()
	}
	if v != (block.VolumeID{}) {
		r.Refused = t.recaller.refuses(order)
	}
	cools := v != (block.VolumeID{}) && t.cfg.Store != nil && !order.Recall && r.Refused == ""
	if cools {
		if o := k.requests[v]; o == nil || o.id != order.ID {
			k.requests[v] = &offloadRequest{id: order.ID, applied: make(map[block.GroupID]block.Version)}
		}
		k.requests[v].until = t.loop.Now().Add(wire.TierRequestTime)
	}
	for _, s := range k.known {
		r.Spare, r.SpareBytes = r.Spare+uint64(len(s)), r.SpareBytes+s.bytes()
	}
	t.losses.report(&r)
	t.sweeper.report(&r, order)
	t.census.report(&r)
	volumes := make(map[block.VolumeID]*wire.TierVolume)
	for _, rep := range t.host.Replicas() {
		r.Sweeping = r.Sweeping || rep.State().Sweeping()
		if !leading(rep) || rep.Group().Applied().Term != rep.Group().Term() { // a new leader may be behind
			continue
		}
		r.Led = append(r.Led, rep.Key().Group)
		for _, id := range rep.State().Volumes() {
			cold, left, due := rep.State().ColdUsage(id), 0, 0
			if t.cfg.Store != nil {
				due = rep.State().Due(id, rep.Older(rep.ColdAfter(id)))
			}
			switch {
			case id == v && cools:
				left = k.applyRequest(rep, id)
			case id == v && order.Recall:
				left = t.recaller.left(rep, id, &r)
			}
			older := rep.State().SnapshotUsage(id)
			if cold == 0 && left == 0 && due == 0 && older == 0 {
				continue
			}
			if volumes[id] == nil {
				volumes[id] = &wire.TierVolume{Volume: id}
			}
			volumes[id].Cold += cold
			volumes[id].Left += left
			volumes[id].Due += due
			volumes[id].Snapshots += older
		}
	}
	if v != (block.VolumeID{}) {
		r.Volumes = append(r.Volumes, *cmp.Or(volumes[v], &wire.TierVolume{Volume: v}))
		delete(volumes, v)
	}
	for _, id := range slices.SortedFunc(maps.Keys(volumes), compareVolumes) {
		r.Volumes = append(r.Volumes, *volumes[id])
	}
	p, err := wire.AppendTierReport(nil, &r)
	if err != nil {
		t.cfg.Log.Warn("cannot report the state of the tier", "err", err)
	}
	return p
}

// applyRequest applies the order for a volume to a replica, and returns the number of chunks that are not
// cold yet.
func (k *offloader) applyRequest(rep Replica, v block.VolumeID) (left int) {
	o := k.requests[v]
	if _, known := o.applied[rep.Key().Group]; !known {
		o.applied[rep.Key().Group] = rep.State().AppliedVersion()
	}
	for c, ok := rep.State().NextChunk(v, 0); ok; c, ok = rep.State().NextChunk(v, c.Chunk+1) {
		if c.Since <= o.applied[rep.Key().Group] {
			left++
		}
	}
	return left
}

// trouble returns why nothing can become cold or why cold data cannot be read, or "".
func (k *offloader) trouble() string {
	if k.tier.cfg.Store == nil {
		return ""
	}
	if err := cmp.Or(k.problem, k.obstacle()); err != nil {
		return err.Error()
	}
	return ""
}
