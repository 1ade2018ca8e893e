package raftgroup

import (
	"go.etcd.io/raft/v3"
	pb "go.etcd.io/raft/v3/raftpb"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// tailEntry is an entry in memory.
type tailEntry struct {
	entry   *pb.Entry
	payload *payload.Buf // nil if the entry has none, or if it was left on disk at open
}

func (e *tailEntry) id() EntryID { return EntryID{Index: e.entry.GetIndex(), Term: e.entry.GetTerm()} }

// complete reports whether the payload is in memory, if the entry has one.
func (e *tailEntry) complete() bool { return e.payload != nil || payloadBytes(e.entry) == 0 }

func (e *tailEntry) bytes() int64 { return entryOverhead + int64(payloadBytes(e.entry)) }

func (e *tailEntry) release() {
	if e.payload != nil {
		e.payload.Release()
		e.payload = nil
	}
}

// logTail holds the newest entries of a log in memory, without gaps: entries first, first+1, ... When
// the tail is empty, the next entry that is pushed sets first.
type logTail struct {
	first uint64
	ents  []tailEntry
}

func (t *logTail) last() uint64 { return t.first + uint64(len(t.ents)) - 1 }

func (t *logTail) at(i uint64) *tailEntry {
	if i < t.first || i-t.first >= uint64(len(t.ents)) {
		return nil
	}
	return &t.ents[i-t.first]
}

func (t *logTail) push(e tailEntry) {
	if len(t.ents) == 0 {
		t.first = e.entry.GetIndex()
	}
	t.ents = append(t.ents, e)
}

// cut drops entry i and all after it.
func (t *logTail) cut(i uint64) {
	if i < t.first {
		i = t.first
	}
	for n := len(t.ents); n > 0 && t.last() >= i; n = len(t.ents) {
		t.ents[n-1].release()
		t.ents[n-1] = tailEntry{}
		t.ents = t.ents[:n-1]
	}
}

// shift drops the first entry.
func (t *logTail) shift() {
	t.ents[0].release()
	t.ents[0] = tailEntry{}
	t.ents = t.ents[1:]
	t.first++
}

// evictionQueue is the eviction queue for entries that are durable and applied. All groups share it, and
// the oldest entry is evicted first.
type evictionQueue struct {
	queue []evictionItem
	head  int
	bytes int64
}

type evictionItem struct {
	group *Group
	index uint64
	bytes int64
}

// retain adds entries to the host's eviction queue once they may be evicted. Entries that must stay in
// memory are not queued: when a disk hangs there are many of them, and each eviction would have to skip over
// them.
func (g *Group) retain() {
	r := &g.host.retained
	for i := max(g.retained+1, g.tail.first); i <= min(g.applied.Index, g.tail.last()); i++ {
		n := g.tail.at(i).bytes()
		r.bytes += n
		r.queue = append(r.queue, evictionItem{g, i, n})
		g.retained = i
	}
}

func (r *evictionQueue) pop() evictionItem {
	e := r.queue[r.head]
	r.queue[r.head] = evictionItem{}
	r.head++
	r.bytes -= e.bytes
	if r.head > 1024 && r.head*2 > len(r.queue) {
		r.queue = append(r.queue[:0], r.queue[r.head:]...)
		r.head = 0
	}
	return e
}

// evict brings the retention back under its limit.
func (h *Host) evict() {
	for h.retained.bytes > h.limits.RetainedBytes {
		r := h.retained.pop()
		t := &r.group.tail // empty if the group is closed
		for len(t.ents) > 0 && t.first <= r.index {
			t.shift()
		}
	}
}

// raftStorage gives Raft its view of a replica's log: the tail in memory, and before it the windows
// that were read back for followers. It never blocks. When Raft needs an entry that is in neither,
// storage starts a read and returns ErrCompacted, then ErrSnapshotTemporarilyUnavailable. This pair
// makes Raft try again later and leaves the follower's progress unchanged.
type raftStorage struct{ g *Group }

// InitialState implements raft.Storage.
func (s raftStorage) InitialState() (*pb.HardState, *pb.ConfState, error) {
	hs := s.g.hard
	return &pb.HardState{Term: &hs.Term, Vote: &hs.Vote, Commit: &hs.Commit}, s.g.conf.state(), nil
}

// Entries implements raft.Storage.
func (s raftStorage) Entries(lo, hi, maxSize uint64) ([]*pb.Entry, error) {
	g := s.g
	if lo < g.cfg.Log.FirstIndex() {
		return nil, raft.ErrCompacted
	}
	if len(g.tail.ents) > 0 && lo >= g.tail.first {
		return collect(g.tail.ents[lo-g.tail.first:], hi, maxSize), nil
	}
	if w := g.windowAt(lo); w != nil {
		return collect(w.ents[lo-w.first:], hi, maxSize), nil
	}
	g.load(lo)
	g.loadsFor = lo
	return nil, raft.ErrCompacted
}

func collect(ents []tailEntry, hi, maxSize uint64) []*pb.Entry {
	out := make([]*pb.Entry, 0, fewEntries)
	var size uint64
	for i := range ents {
		e := ents[i].entry
		if e.GetIndex() >= hi {
			break
		}
		// The library counts the encoded size, nearly all of which is Data.
		size += uint64(len(e.GetData())) + entryEncodingOverhead
		if size > maxSize && len(out) > 0 {
			break
		}
		out = append(out, e)
	}
	return out
}

// entryEncodingOverhead is an upper bound on an entry's encoded size without Data.
const entryEncodingOverhead = 32

// Term implements raft.Storage.
func (s raftStorage) Term(i uint64) (uint64, error) {
	if t, ok := s.g.term(i); ok {
		return t, nil
	}
	if i+1 < s.g.cfg.Log.FirstIndex() {
		return 0, raft.ErrCompacted
	}
	return 0, raft.ErrUnavailable
}

func (g *Group) term(i uint64) (uint64, bool) {
	if e := g.tail.at(i); e != nil {
		return e.entry.GetTerm(), true
	}
	return g.cfg.Log.Term(i)
}

// LastIndex implements raft.Storage.
func (s raftStorage) LastIndex() (uint64, error) { return s.g.lastIndex(), nil }

func (g *Group) lastIndex() uint64 {
	if len(g.tail.ents) > 0 {
		return g.tail.last()
	}
	return g.cfg.Log.LastIndex()
}

// FirstIndex implements raft.Storage.
func (s raftStorage) FirstIndex() (uint64, error) { return s.g.cfg.Log.FirstIndex(), nil }

// logWindow is a part of the log that was read back with its payloads.
type logWindow struct {
	group *Group
	first uint64
	ents  []tailEntry
	bytes int64
}

func (g *Group) windowAt(i uint64) *logWindow {
	for _, w := range g.windows {
		if i >= w.first && i-w.first < uint64(len(w.ents)) {
			return w
		}
	}
	return nil
}

// windowsPerGroup allows one window per follower of a typical group.
const windowsPerGroup = 2

// load reads entries with their payloads, off the loop, starting at index lo. A group has at most one
// such read in flight.
func (g *Group) load(lo uint64) {
	if g.loading || g.closed || g.failed != nil {
		return
	}
	g.loading = true
	h := g.host
	h.counters.WindowReads++
	hi := g.cfg.Log.Durable() + 1
	if len(g.tail.ents) > 0 && lo < g.tail.first {
		hi = min(hi, g.tail.first)
	}
	if lo >= hi {
		g.loading = false
		return // not durable yet; requested again when it is
	}
	log := g.cfg.Log
	var ents []LogEntry
	var err error
	g.cfg.Loop.Do(loop.DiskRead, func() { ents, err = log.Read(lo, hi, h.limits.WindowBytes, true) }, func() {
		g.loading = false
		g.loaded(lo, ents, err)
	})
}

// loaded handles the result of a log read that started at entry lo.
func (g *Group) loaded(lo uint64, ents []LogEntry, err error) {
	h := g.host
	if err != nil {
		h.counters.ReadErrors++
		if g.readError == nil || g.readError.Error() != err.Error() {
			h.cfg.Log.Warn("cannot read the log for a follower", "group", g.cfg.Group, "err", err)
		}
		g.readError = err
		g.skipOverlap(lo)
		if block.KindOf(err) == block.Corrupt {
			g.leadWithout(lo)
		}
	}
	if err != nil || g.closed || g.failed != nil || len(ents) == 0 {
		for _, e := range ents {
			if e.Payload != nil {
				e.Payload.Release()
			}
		}
		return
	}
	g.readError = nil
	w := &logWindow{group: g, first: ents[0].Index}
	good := true
	for i, le := range ents {
		t, known := g.term(le.Index)
		e := heldOf(le)
		good = good && known && t == le.Term && le.Index == w.first+uint64(i) &&
			payloadLen(le.Payload) == payloadBytes(e.entry)
		if !good {
			// The log was truncated or overwritten during the read.
			if le.Payload != nil {
				le.Payload.Release()
			}
			continue
		}
		w.bytes += e.bytes()
		w.ents = append(w.ents, e)
	}
	if len(w.ents) == 0 {
		return
	}
	for len(g.windows) >= windowsPerGroup {
		h.dropWindow(g.windows[0])
	}
	for len(h.windows) > 0 && h.windowed+w.bytes > h.limits.WindowsBytes {
		h.dropWindow(h.windows[0])
	}
	g.windows = append(g.windows, w)
	h.windows = append(h.windows, w)
	h.windowed += w.bytes
	g.resume()
}

func (h *Host) dropWindow(w *logWindow) {
	for i := range w.ents {
		w.ents[i].release()
	}
	h.windowed -= w.bytes
	h.windows = without(h.windows, w)
	w.group.windows = without(w.group.windows, w)
}

func without(ws []*logWindow, w *logWindow) []*logWindow {
	for i := range ws {
		if ws[i] == w {
			return append(ws[:i:i], ws[i+1:]...)
		}
	}
	return ws
}

// cutWindows drops windows that reach entry i or later.
func (g *Group) cutWindows(i uint64) {
	for _, w := range append([]*logWindow(nil), g.windows...) {
		if w.first+uint64(len(w.ents)) > i {
			g.host.dropWindow(w)
		}
	}
}
