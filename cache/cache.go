// Package cache keeps data that was read from attached volumes in a gateway's memory, and on its
// SSD. It also reads ahead for sequential readers.
//
// Only reads go through the cache. A gateway's volume sends its changes to the cluster itself, and makes the
// cache drop their blocks first. The cache does not track which changes are in flight; it asks the volume.
// One lock protects the cache, but Hits, ReadMemory and reads that hit in memory do not take it.
package cache

import (
	"context"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// Cache holds the state that all volumes of a gateway share.
//
// A Cache is a single-threaded core. If the volumes are on several loops, only one loop at a time may use it.
// In this package, "taking" or "holding" the cache means locking the Shared field. A Volume takes the cache in
// its exported methods, and releases it around every call that may re-enter the cache: reads of its Source, and
// callbacks of the gateway. So the callback of a read always starts with the cache unlocked. The state of a
// single Volume is used only on that volume's loop.
type Cache struct {
	Memory *Memory
	Ahead  *Ahead
	// Shared is nil if all volumes are on one loop.
	Shared *loop.Shared
}

// Loop returns the loop that a caller on l must use for the cache's own timers and I/O.
func (c *Cache) Loop(l loop.Loop) loop.Loop {
	if c.Shared != nil {
		return c.Shared
	}
	return l
}

// Run holds the cache while it calls fn. l is the caller's loop.
func (c *Cache) Run(l loop.Loop, fn func()) {
	c.take(l)
	fn()
	c.release()
}

func (c *Cache) take(l loop.Loop) {
	if c.Shared != nil {
		c.Shared.Begin(l)
	}
}

func (c *Cache) release() {
	if c.Shared != nil {
		c.Shared.End()
	}
}

// Source is the attached volume that a Volume reads from. gateway.Backend documents Geometry and
// Read.
type Source interface {
	Geometry() block.Geometry
	Read(ctx context.Context, c block.Chunk, at block.Index, count int, done func([]payload.Piece, error))
	// ValidUntil returns the instant until which no other gateway can change the volume.
	ValidUntil() clock.Instant
	// AttachEpoch returns the tenure of this attachment so far. Replaced returns the tenure that ended when
	// this attachment began.
	AttachEpoch() block.AttachEpoch
	Replaced() block.AttachEpoch
}
