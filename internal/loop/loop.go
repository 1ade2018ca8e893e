// Package loop separates single-threaded cores from the outside world. A core (a state machine of
// raftgroup, seglog, index, node, cluster or gateway) never starts a goroutine, waits or reads a
// clock. Its Loop calls it, runs blocking work elsewhere for it, and calls it back.
//
// There are two implementations. System runs functions on one goroutine, and blocking work on
// bounded pools. Sim runs everything on the caller's goroutine, in an order and at virtual times
// drawn from a seed. So the simulator runs the production cores unchanged.
package loop

import (
	"math/rand/v2"
	"time"

	"firn.io/firn/internal/clock"
)

// Class selects the pool for blocking work, so that slow work of one kind does not delay other
// kinds.
type Class uint8

const (
	// DiskWrite is for log writes and syncs. Each caller keeps at most one in flight per disk.
	DiskWrite Class = iota
	// DiskRead is for reads of segments and of the index, for clients and peers.
	DiskRead
	// Merge is for long background work: checkpoints, reaping and GC reads.
	Merge
	// Meta is for calls to the metadata store.
	Meta
	// Lease is for calls that keep leases alive. No other call to the metadata store may delay
	// them.
	Lease
	// Cold is for calls to an object store. They are slow and must not delay disks.
	Cold
	// Sum is for checksums of more than InlineSum bytes. They take processor time only.
	Sum
	// NumClasses is the number of classes.
	NumClasses
)

// InlineSum is the most bytes that a core checksums on its own loop. That takes a few microseconds, and handing
// the work to a worker would take at least as long.
const InlineSum = 64 << 10

// Loop runs functions one at a time, in the order in which they were posted. The functions must not
// block. All methods except Post and Enter must be called on the loop.
type Loop interface {
	// Now returns the time of the current turn. The clock is read once per turn, at the first call.
	Now() clock.Instant

	// Post queues fn. It may be called from any goroutine. A stopped loop drops fn.
	Post(fn func())

	// Enter is like Post, but if the loop is idle, the calling goroutine runs the loop before Enter returns.
	// That goroutine may also run other idle loops that this loop passes work to. This saves waking another
	// goroutine. The caller must hold no lock that a function on a loop may need, and must not be on a loop.
	Enter(fn func())

	// Pass posts fn to another loop. If a caller of Enter is running this loop and the other loop is
	// idle, that caller runs the other loop next.
	Pass(to Loop, fn func())

	// Defer runs fn once at the end of the current turn, after the functions already queued and
	// before the loop waits. Cores use it to combine the work of a turn into one Raft proposal,
	// frame or batch.
	Defer(fn func())

	// Do runs work off the loop, then posts done. work may block. It must not share state with the
	// loop except what it captures. The callback done is called exactly once, unless the loop stops first.
	Do(c Class, work func(), done func())

	// After posts fn when d has passed, unless the timer is stopped first.
	After(d time.Duration, fn func()) Timer

	// Rand returns the loop's source of jitter. Code that applies Raft commands must never use it.
	Rand() *rand.Rand
}

// Timer is a pending After.
type Timer interface {
	// Stop cancels the call. It returns false if it was too late. If Stop is called on the loop and
	// returns true, fn will not run.
	Stop() bool
}
