package server

import (
	"context"
	"log/slog"

	"github.com/prometheus/client_golang/prometheus"

	"firn.io/firn/api"
	"firn.io/firn/cache"
	"firn.io/firn/cluster"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/loop"
)

// gatewayCaches holds the caches of a gateway. It is nil with --memory 0 or --strict-reads.
type gatewayCaches struct {
	cache.Cache
	bytes int64     // size of the memory cache
	loop  loop.Loop // the gateway's first loop
	// ssdTrouble is why there is no SSD cache although there should be one.
	ssdTrouble error
}

// of returns the cache of an attachment, or nil. If the volume is a clone, its parent is cached too.
func (c *gatewayCaches) of(a *cluster.Attachment) gateway.Cache {
	if c == nil {
		return nil
	}
	a.OverParent(c.parent)
	return c.For(a.Loop(), clock.System{}, a)
}

func (c *gatewayCaches) parent(p *cluster.Attachment) cluster.ParentView {
	p.OverParent(c.parent)
	return c.ForParent(p.Loop(), clock.System{}, p)
}

// stop saves the SSD cache for the next process.
func (c *gatewayCaches) stop(ctx context.Context, log *slog.Logger) error {
	save := func(done func(error)) { c.Run(c.loop, func() { c.Memory.Close(done) }) }
	if err := await(ctx, c.loop, save); err != nil {
		log.Warn("cannot save the SSD cache; the next start finds it empty", "err", err)
	}
	return nil
}

// Stats implements admin.Caches.
func (c *gatewayCaches) Stats() *api.CacheStats {
	if c == nil {
		return &api.CacheStats{}
	}
	m, a := c.Memory.Stats(), c.Ahead.Stats()
	room, ssd := c.Memory.FreeSpace()
	return &api.CacheStats{
		MemoryBytes:           c.bytes,
		RoomBytes:             room,
		HeldBytes:             int64(m.Blocks) * block.Size,
		MemoryReads:           m.Lent + m.Copied,
		ReadaheadReads:        a.Reads,
		ClusterReads:          m.Missed - min(a.Reads, m.Missed),
		EvictedBlocks:         m.Evicted,
		DamagedBlocks:         m.Damaged,
		ReadaheadFetchedBytes: a.FetchedBytes,
		ReadaheadUsedBytes:    a.UsedBytes,
		SsdBytes:              ssd,
		SsdHeldBytes:          int64(m.SSDBlocks) * block.Size,
		SsdReads:              m.SSD,
		SsdWrittenBytes:       m.SSDWritten * block.Size,
		SsdDamagedBlocks:      m.SSDDamaged,
	}
}

// Trouble implements admin.Caches.
func (c *gatewayCaches) Trouble() error {
	if c == nil {
		return nil
	}
	return c.ssdTrouble
}

// Drop implements admin.Caches.
func (c *gatewayCaches) Drop(id block.VolumeID) {
	if c != nil {
		c.Run(c.loop, func() { c.Memory.Drop(id) })
	}
}

// Sample implements admin.Caches.
func (c *gatewayCaches) Sample(layers []block.VolumeID, from, to uint64) (memory, ssd int64) {
	if c != nil {
		c.Run(c.loop, func() { memory, ssd = c.Memory.Sample(layers, from, to) })
	}
	return memory, ssd
}

// Readahead may take an additional 1/aheadShare of --memory.
const aheadShare = 8

var (
	aheadFetches = daemon.Describe("readahead_requests_total",
		"Requests to the cluster for what sequential readers will read next.")
	aheadBytes = daemon.Describe("readahead_bytes_total",
		"Bytes that readahead fetched, and those of them that clients have read.", "what")
	aheadReads = daemon.Describe("readahead_reads_total", "Reads of volumes that readahead answered.")
)

func aheadMetrics(a *cache.Ahead, emit func(*prometheus.Desc, prometheus.ValueType, float64, ...string)) {
	s := a.Stats()
	emit(aheadFetches, prometheus.CounterValue, float64(s.Fetches))
	emit(aheadBytes, prometheus.CounterValue, float64(s.FetchedBytes), "fetched")
	emit(aheadBytes, prometheus.CounterValue, float64(s.UsedBytes), "read")
	emit(aheadReads, prometheus.CounterValue, float64(s.Reads))
}
