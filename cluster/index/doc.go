// Package index holds the replicated state of all groups on one disk. Apply changes it, reads query
// it, and a restart loads it. The package is a single-threaded core. It implements rules S, W3, W5
// and F2 of docs/internals/rules.md; docs/internals/format/index.md describes the stored bytes.
//
// A DB holds the replicas of one disk in one Store. The state of a Replica has three layers, newest
// first:
//
//	delta    changes applied since the last freeze; in memory, changed in place
//	frozen   the delta of a checkpoint that is being merged; never changed
//	store    one atomic batch per finished checkpoint
//
// Extents are immutable. An extent has at most 16 blocks, never crosses a 64 KiB boundary of its
// chunk, and is named by (volume, chunk, block, generation, written). For each block, (generation,
// written) decides which extent a view sees. Layers only break ties, which arise when garbage
// collection moves an extent (S10).
//
// Apply therefore needs no look-up: it only adds to the delta (S6). A merge later reads the 64 KiB
// cells that the delta touched and finds what has become garbage. Reading and writing the store at
// each apply would cost seven times as much CPU (88 us per update instead of 12, with 100 M
// extents).
//
// Nothing in this package blocks on the Loop. Blocking work (merges, reaping, flushes, look-ups
// that memory cannot answer) is returned to the caller as a value with two parts: one runs off the Loop, and
// the other then finishes the work on the Loop.
package index
