package cold

import (
	"context"
	"encoding/binary"
	"slices"
	"time"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/feature"
	"firn.io/firn/internal/loop"
)

const (
	// maxOlder bounds the snapshot objects uploaded per visit to a chunk, so that other chunks get
	// their turn.
	maxOlder = 8
	// leastGrowing is the minimum number of blocks worth uploading for the newest snapshot of a chunk that is
	// still being written. Each overwrite can add to the blocks that only this snapshot sees, so without a
	// minimum every write could cost an object.
	leastGrowing = block.BlocksPerChunk / 8
	// maxShared bounds the number of older objects that a chunk keeps using after an upload. An upload
	// leaves blocks in an older object if a snapshot shares them.
	maxShared = 8
)

// chunkOffload holds the state of moving one chunk to the object store. The chunk is read at some version and
// uploaded under a name that was never used. The object is then committed if the chunk still has that version
// (T1). Blocks that only snapshots see are then uploaded in the same way, with one object per snapshot (T10).
// A crash after any step leaves either an object that no record names, or one that is in use.
type chunkOffload struct {
	offloader *offloader
	of        chunkOf
	rep       Replica
	term      uint64

	view   block.Generation // the view from which chunk was read
	chunk  block.ColdChunk
	parts  []Part        // parts of chunk.Data that still have to be fetched from an older object
	older  []index.Older // snapshot data to upload after chunk
	hot    bool          // some blocks are on this disk
	final  bool          // this visit has found all the work needed at this version
	began  clock.Instant
	unused []index.ColdObject // unused objects of the chunk
	// objects lists the objects that the chunk uses. It is set only if they may have to be copied from
	// a former store.
	objects []string
}

// scanChunk finds out what work a chunk needs, and starts it. The argument due is the newest version whose data
// should become cold.
func (k *offloader) scanChunk(rep Replica, c index.ChunkState, due block.Version) {
	t, v := k.tier, c.Volume
	w := &chunkOffload{offloader: k, of: chunkOf{rep.Key(), v, c.Chunk}, rep: rep, term: rep.Group().Term(),
		began: t.loop.Now(), view: block.GenerationLatest}
	w.chunk = block.ColdChunk{Cluster: t.cfg.Cluster, Volume: v, Chunk: c.Chunk, Version: c.Version}
	storage := rep.State().Storage(v, c.Chunk)
	if storage == nil || storage.Unmerged {
		k.adopts++ // the chunk may have objects to copy from the former store
	}
	if storage == nil {
		return
	}
	if storage.Unmerged && !k.thorough {
		storage.Release()
		return // the next pass after a checkpoint finds the chunk again
	}
	w.final = !storage.Unmerged && !storage.Unswept
	var own block.Generation // the oldest generation that no snapshot sees
	if views := rep.State().Views(v); len(views) > 0 {
		own = views[len(views)-1] + 1
	}
	views := k.views
	k.busy++
	k.atWork[w.of] = true
	w.load(func(l *index.Lookup) error {
		if err := storage.Load(); err != nil {
			return err
		}
		w.unused = storage.Unused
		if t.cfg.MigratingStore != nil {
			w.objects = storage.Used
		}
		hot := slices.ContainsFunc(l.Runs(), func(r index.Run) bool { return onDisk(&r) })
		w.hot = hot || views && len(storage.Older) > 0
		if storage.Taken {
			return nil
		}
		if views {
			w.older = dueOlder(storage.Older, &c, due)
		}
		if !hot || c.Since > due || storage.Unmerged {
			return nil
		}
		return w.read(l, ownRuns(l.Runs(), own))
	}, func(ok bool) {
		storage.Release()
		if !ok {
			k.adopts++ // the chunk may have objects to copy from the former store
			w.end()
			return
		}
		w.inherit(w.found)
	})
}

func onDisk(r *index.Run) bool { return r.State == block.Data && r.Location.Kind != index.KindCold }

// ownRuns returns the runs to store in the volume's own object. They include the data of older objects,
// so that those objects can be deleted. The argument own is the oldest generation that no snapshot sees. Cold
// data of older generations are left where they are, because a snapshot shares them and probably keeps their
// object alive anyway. If that would leave the chunk using more than maxShared older objects, those data are
// included too.
func ownRuns(runs []index.Run, own block.Generation) []index.Run {
	objects := make(map[uint32]bool)
	stays := func(r *index.Run) bool { return !onDisk(r) && r.Generation < own }
	runs = slices.DeleteFunc(slices.Clone(runs), func(r index.Run) bool { return r.State != block.Data })
	for i := range runs {
		if stays(&runs[i]) {
			objects[runs[i].Location.Object] = true
		}
	}
	if len(objects) > maxShared {
		return runs
	}
	return slices.DeleteFunc(runs, func(r index.Run) bool { return stays(&r) })
}

// dueOlder returns the sets of snapshot blocks that should become cold now, oldest snapshot first. It
// uses the age of each set, not of the chunk. Otherwise a chunk that is rewritten constantly, and so
// fills the disks with old versions, would never be due.
func dueOlder(all []index.Older, c *index.ChunkState, due block.Version) []index.Older {
	all = slices.DeleteFunc(all, func(o index.Older) bool {
		return max(o.Written, c.Recalled) > due || o.Growing && o.Blocks < leastGrowing && c.Since > due
	})
	return all[:min(len(all), maxOlder)]
}

// load looks up the chunk in w.view, and calls read off the Loop while the blocks are pinned. It
// logs any error, and tells done whether it succeeded.
func (w *chunkOffload) load(read func(*index.Lookup) error, done func(ok bool)) {
	k, rep, q := w.offloader, w.rep, w.of.query(w.view)
	unpin := rep.Pin()
	lookup(rep, q, read, func(err error) {
		unpin()
		if err != nil {
			// Ask for the blocks to be mended. A client read might never hit this damage, and other
			// replicas may have the chunk intact.
			if block.KindOf(err) == block.Corrupt {
				rep.Corrupt(q)
			}
			rep.Logger().Warn("a chunk cannot become cold", "uuid", q.Volume, "chunk", q.Chunk, "err", err)
			k.rest()
		}
		done(err == nil)
	})
}

// read fills in w.chunk and w.parts for an upload of runs, which all have data. It blocks.
func (w *chunkOffload) read(l *index.Lookup, runs []index.Run) error {
	if len(runs) == 0 {
		return nil
	}
	w.chunk.CRCs, w.chunk.Runs = nil, nil
	for _, r := range runs {
		w.chunk.CRCs = append(w.chunk.CRCs, r.CRCs...)
		w.chunk.Runs = appendCells(w.chunk.Runs, &r)
	}
	w.chunk.Data = make([]byte, len(w.chunk.CRCs)*block.Size)
	err := w.rep.ReadRuns(runs, w.chunk.Data)
	if err == nil {
		w.parts, err = Parts(l, runs, w.chunk.Data)
	}
	return err
}

// found runs once the chunk has been looked up in the index. It schedules the chunk's unused objects for
// deletion, and goes on to the uploads.
func (w *chunkOffload) found() {
	k := w.offloader
	if w.rep.Group() == nil {
		w.end()
		return
	}
	if len(w.unused) > 0 {
		if _, known := k.known[w.of]; !known && len(k.known) >= maxDoomed {
			w.end() // the chunk stays unsettled, so it is found again
			return
		}
		k.doom(w.of, spareOf(w.unused, k.tier.loop.Now()))
	}
	if at, _ := w.rep.State().ChunkVersion(w.of.volume, w.of.chunk); at != w.chunk.Version {
		w.chunk.Data = nil
	} else if w.final {
		w.rep.State().Settle(w.of.volume, w.of.chunk, w.hot)
	}
	w.next()
}

// next uploads what was read, or reads the blocks of the next snapshot.
func (w *chunkOffload) next() {
	k, state := w.offloader, w.rep.State()
	if w.chunk.Data != nil {
		w.upload()
		return
	}
	w.older = slices.DeleteFunc(w.older, func(o index.Older) bool { return !state.Sees(w.of.volume, o.View) })
	if len(w.older) == 0 {
		w.end()
		return
	}
	if k.tier.stopping || !k.views || !w.rep.LeadsAt(feature.ColdSnapshots.GroupLevel()) {
		w.cutShort(w.of)
		return
	}
	o := w.older[0]
	w.view, w.older = o.View, w.older[1:]
	w.load(func(l *index.Lookup) error {
		return w.read(l, olderRuns(l.Runs(), &o))
	}, func(ok bool) {
		if !ok {
			w.end()
			return
		}
		w.next()
	})
}

// olderRuns returns the parts of runs that are in o and still on this disk.
func olderRuns(runs []index.Run, o *index.Older) (parts []index.Run) {
	for _, r := range runs {
		for from := uint16(0); onDisk(&r) && from < r.Count; from++ {
			to := from
			for to < r.Count && o.Has(r.Block+block.Index(to)) {
				to++
			}
			if to > from {
				parts = append(parts, r.Part(from, to-from))
			}
			from = to
		}
	}
	return parts
}

// end ends the work and lets the next chunk begin.
func (w *chunkOffload) end() {
	w.offloader.busy--
	delete(w.offloader.atWork, w.of)
	if w.chunk.Runs != nil {
		w.offloader.throttle.moved(w.began, w.offloader.tier.loop.Now())
	}
	if t := w.offloader.tier; !t.stopping && t.loop.Now() >= w.offloader.restUntil {
		t.loop.Defer(w.offloader.walk)
	}
}

// upload stores the chunk as an object and commits it.
func (w *chunkOffload) upload() {
	k, t := w.offloader, w.offloader.tier
	k.named++
	commit := &wire.ColdCommit{Version: w.chunk.Version, Runs: w.chunk.Runs, CRCs: w.chunk.CRCs,
		Name: objectName(w.of.key.Group, w.term, w.of.key.Replica, k.draw(), k.named)}
	var err error
	var bytes int64
	var lost string // the object that could not be read
	began := t.loop.Now()
	t.loop.Do(loop.Cold, func() {
		if lost, err = Fetch(t.ctx, t.cfg.Store, w.parts); err != nil {
			return
		}
		ctx, cancel := context.WithTimeout(t.ctx, coldTimeout)
		defer cancel()
		commit.Frames, bytes, err = t.cfg.Store.Put(ctx, commit.Name, &w.chunk)
	}, func() {
		w.chunk.Data = nil
		if err != nil {
			k.backOff(err)
			if lost == "" {
				t.sweeper.failed(w.of.key.Group, w.term, commit.Name)
			}
			if lost != "" && ofObject(err) {
				t.losses.judge(w.rep, w.of.query(w.view), lost, func([]lostRange, bool) { w.end() })
				return
			}
			w.end()
			return
		}
		k.took = t.loop.Now().Sub(began)
		k.width.Took(k.took)
		commit.Bytes = uint64(bytes)
		w.commit(commit)
	})
}

// commit proposes the command that makes the chunk's record point at the uploaded object. It gives up if the
// term has changed since the chunk was read, because the answer of Storage.Taken is valid only in that term.
// It also gives up during a recall, which may have passed the chunk.
func (w *chunkOffload) commit(c *wire.ColdCommit) {
	t, g := w.offloader.tier, w.rep.Group()
	if g == nil || !g.Leading() || g.Term() != w.term || t.recaller.holds(w.of.volume) {
		w.older = nil
		w.discard(c.Name)
		return
	}
	cmd := &wire.Command{Type: wire.CmdCold, Cluster: t.cfg.Cluster, Volume: w.of.volume, Chunk: w.of.chunk, Cold: c}
	cmd.SetView(w.view)
	w.rep.Propose(cmd, nil, func(res wire.ApplyResult, st wire.Status) {
		switch {
		case st != wire.StatusOK:
			w.end()
		case res.Outcome != wire.OutcomeApplied: // the chunk has changed since it was read, or the snapshot is gone
			w.discard(c.Name)
		default:
			w.offloader.relievedAt = t.loop.Now()
			t.counters.Uploaded++
			t.counters.UploadedBytes += c.Bytes
			w.next()
		}
	})
}

// discard deletes an object that no record will ever name. If that fails, a sweep finds it.
func (w *chunkOffload) discard(name string) {
	t := w.offloader.tier
	t.loop.Do(loop.Cold, func() {
		ctx, cancel := context.WithTimeout(t.ctx, coldTimeout)
		defer cancel()
		_ = t.cfg.Store.Delete(ctx, name)
	}, w.next)
}

// draw returns a random number for the name of an object. The incarnation and the counter are not
// enough: a clone of this running machine would have the same values.
func (k *offloader) draw() uint64 {
	id := k.tier.cfg.NewID()
	return binary.LittleEndian.Uint64(id[:])
}

// forgetDue deletes the objects that were found unused at least Config.Grace ago. By then, reads from
// older views have normally ended. Any such read that is still in flight fails and is retried.
func (k *offloader) forgetDue(now clock.Instant) {
	if !k.tier.claims.sole(now) {
		return
	}
	next := func(queue *[]garbageChunk, wait time.Duration) {
		for len(*queue) > 0 && k.busy < maxOffloading && now.Sub((*queue)[0].at) >= wait {
			of := (*queue)[0].of
			*queue = (*queue)[1:]
			unused := k.known[of]
			delete(k.known, of)
			k.forget(of, unused)
		}
	}
	grace := k.tier.cfg.Grace
	next(&k.doomed, grace)
	next(&k.kept, max(grace, k.tier.cfg.Keep/AgesKept))
}

// expired returns the unused objects of a chunk that may be deleted. The others stay in the store, because an
// older backup of the disks may need them (Config.Keep), and are checked again later. The argument was tells
// since when objects are known to be unused.
func (k *offloader) expired(rep Replica, of chunkOf, s *index.Storage, was unusedObjects) (due []index.ColdObject) {
	keep, now := k.tier.cfg.Keep, k.tier.loop.Now()
	if keep <= k.tier.cfg.Grace || s.Changed <= rep.Outlasted(keep) && !rep.State().HasDropped(of.volume) {
		return s.Unused
	}
	all := spareOf(s.Unused, now)
	all.backdate(was)
	var kept unusedObjects
	for i, o := range all {
		if now.Sub(o.since) >= keep && len(due) < wire.MaxForgotten {
			due = append(due, s.Unused[i])
		} else {
			kept = append(kept, o)
		}
	}
	if found, known := k.known[of]; known { // the walk has found the chunk again meanwhile
		found.backdate(kept)
	} else if len(kept) > 0 {
		k.known[of] = kept
		k.kept = append(k.kept, garbageChunk{of, now})
	}
	return due
}

// forget deletes the unused objects of a chunk, and then removes their names from the chunk's
// record (T4). If that is interrupted, the chunk is checked again later.
func (k *offloader) forget(of chunkOf, unused unusedObjects) {
	t := k.tier
	rep := t.replica(of.key)
	if rep == nil {
		return
	}
	if !k.able(rep) {
		rep.State().Unsettle(of.volume, of.chunk)
		return
	}
	storage := rep.State().Storage(of.volume, of.chunk)
	if storage == nil {
		k.doom(of, unused)
		return
	}
	k.busy++
	w := &chunkOffload{offloader: k, rep: rep} // w.of stays unset, so that the chunk may become cold meanwhile
	var err error
	rep.Load(func() { err = storage.Load() }, func() {
		storage.Release()
		if err == nil && len(storage.Unused) == 0 {
			w.end()
			return
		}
		if err != nil || !k.able(rep) {
			w.cutShort(of)
			return
		}
		due := k.expired(rep, of, storage, unused)
		if len(due) == 0 {
			w.end()
			return
		}
		rep.ReadIndex(func(leads bool) {
			if leads {
				w.deleteObjects(of, due[:min(len(due), wire.MaxForgotten)])
			} else {
				w.cutShort(of)
			}
		})
	})
}

// deleteObjects deletes objects of a chunk, and proposes to remove the names of those that are
// gone.
func (w *chunkOffload) deleteObjects(of chunkOf, objects []index.ColdObject) {
	k, t := w.offloader, w.offloader.tier
	cmd := &wire.Command{Type: wire.CmdForget, Cluster: t.cfg.Cluster, Volume: of.volume, Chunk: of.chunk}
	var err error
	t.loop.Do(loop.Cold, func() {
		ctx, cancel := context.WithTimeout(t.ctx, coldTimeout)
		defer cancel()
		for _, o := range objects {
			if err = t.cfg.Store.Delete(ctx, o.Name); err != nil {
				return
			}
			cmd.Objects = append(cmd.Objects, o.Number)
		}
	}, func() {
		if err != nil {
			k.backOff(err)
		}
		t.counters.Deleted += uint64(len(cmd.Objects))
		if len(cmd.Objects) == 0 || w.rep.Group() == nil {
			w.cutShort(of)
			return
		}
		w.rep.Propose(cmd, nil, func(res wire.ApplyResult, st wire.Status) {
			if err != nil || st != wire.StatusOK || res.Outcome != wire.OutcomeApplied {
				w.cutShort(of)
				return
			}
			w.end()
		})
	})
}

// cutShort ends the work on a chunk before it is complete, and marks the chunk to be checked again.
func (w *chunkOffload) cutShort(of chunkOf) {
	w.rep.State().Unsettle(of.volume, of.chunk)
	w.end()
}

// doom records that a chunk has unused objects.
func (k *offloader) doom(of chunkOf, unused unusedObjects) {
	was, known := k.known[of]
	if !known {
		k.doomed = append(k.doomed, garbageChunk{of, k.tier.loop.Now()})
	}
	unused.backdate(was)
	k.known[of] = unused
}
