package control

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/tier/backup"
)

const (
	// A gateway notes the fill of all disks each growthEvery. A forecast rests on the last growthWindow, and needs
	// at least minGrowthWindow.
	growthEvery     = 5 * time.Minute
	growthWindow    = 7 * 24 * time.Hour
	minGrowthWindow = 15 * time.Minute
	maxForecast     = 10 * 365 * 24 * time.Hour
)

// diskGrowth remembers how fast disks fill. It goes by the monotonic clock, and begins anew with the process.
type diskGrowth struct {
	mu    sync.Mutex
	disks map[string]*growthRecord
}

type growthRecord struct {
	at       time.Time
	bytes    int64
	replicas uint32
	moving   bool
	steps    []growthStep
	sum      growthStep
}

type growthStep struct {
	took  time.Duration
	bytes int64
}

// watchGrowth notes the fill of the disks until ctx ends.
func (s *Server) watchGrowth(ctx context.Context) {
	for backup.Pause(ctx, growthEvery) == nil {
		live, _ := meta.ListLive(ctx, s.store) // without etcd, the next step is longer
		for _, a := range s.queryNodes(ctx, slices.Collect(maps.Keys(live))) {
			if a.err == nil {
				s.growth.note(time.Now(), &a.said)
			}
		}
	}
}

// note takes a node's report. A step in which replicas came or went does not count, since such a move ends.
func (g *diskGrowth) note(now time.Time, h *wire.NodeHealth) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.disks == nil {
		g.disks = map[string]*growthRecord{}
	}
	maps.DeleteFunc(g.disks, func(_ string, r *growthRecord) bool { return now.Sub(r.at) > growthWindow })
	moving := len(h.Copies) > 0 || h.Retired > 0
	for _, d := range h.Disks {
		if d.State == wire.DiskFailed || d.Disk == (block.DiskID{}) {
			continue
		}
		r := g.disks[d.Disk.String()]
		if r == nil {
			r = &growthRecord{}
			g.disks[d.Disk.String()] = r
		} else if !moving && !r.moving && r.replicas == h.Replicas {
			r.add(growthStep{now.Sub(r.at), d.LiveBytes - r.bytes})
		}
		r.at, r.bytes, r.replicas, r.moving = now, d.LiveBytes, h.Replicas, moving
	}
}

func (r *growthRecord) add(s growthStep) {
	r.steps, r.sum = append(r.steps, s), growthStep{r.sum.took + s.took, r.sum.bytes + s.bytes}
	for ; r.sum.took > growthWindow; r.steps = r.steps[1:] {
		r.sum = growthStep{r.sum.took - r.steps[0].took, r.sum.bytes - r.steps[0].bytes}
	}
}

// trend returns the forecast for a disk.
func (g *diskGrowth) trend(d *api.Disk) *api.DiskTrend {
	g.mu.Lock()
	defer g.mu.Unlock()
	out, r := &api.DiskTrend{Id: d.Id}, g.disks[d.Id]
	if r == nil || r.sum.took < minGrowthWindow || d.Failed || d.RoomBytes == 0 {
		return out
	}
	rate := float64(r.sum.bytes) / r.sum.took.Seconds()
	out.ObservedSeconds, out.GrowthBytesPerDay = int64(r.sum.took.Seconds()), int64(rate*24*60*60)
	if free := float64(freeUpTo(d, api.KeepPercent)); !d.Draining && free < rate*maxForecast.Seconds() {
		left := int64(free / rate)
		out.FullInSeconds = &left
	}
	return out
}
