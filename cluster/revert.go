package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// These limit the changes, and roughly the bytes, that a revert has in flight.
const (
	maxRevertChanges = 64
	maxRevertBytes   = 8 << 20
)

// Revert is an order to give a volume the content of one of its snapshots.
type Revert struct {
	To meta.Snapshot
	// Keep supplies the ID and the time for the snapshot that preserves the volume's current state.
	Keep meta.Snapshot
	// Continues is true if the caller knows that this revert has already begun. The revert must then not be
	// started again: somebody else may have finished it, and clients may have written since.
	Continues bool
	// Abandon stops an unfinished revert and leaves the data as it is. The other fields are then ignored.
	Abandon bool
	// MarkOnly ends the step before its first write, so that the caller can record that the revert has begun.
	MarkOnly bool
	// Lasts is roughly how long one step spends copying.
	Lasts time.Duration
	// Admit, if not nil, is called on the loop with the cost of what is left to do, before this step changes
	// anything. Its error ends the step.
	Admit func(Cost) error
	// Doubts are ranges in which the snapshot may be unreadable. They are tried before Admit is called.
	Doubts []Range
}

// Reverted is the result of one step of a revert.
type Reverted struct {
	// Kept is the name of the snapshot that has the state before the revert.
	Kept string
	// DoneBytes is how far the revert has come. The revert is finished when DoneBytes equals SizeBytes.
	DoneBytes, SizeBytes int64
	// CopiedBytes is the data that this step wrote.
	CopiedBytes int64
}

// StartRevert takes one step of a revert (S13), and calls done on the loop. It attaches the volume
// itself, so the volume must not be in use. Any process can take the next step, even after a crash. An
// order for another snapshot replaces an unfinished revert. Errors are of kind ReadOnly, NoSpace or Corrupt,
// or of the kinds that Revert.Admit, StartAttach and StartSnapshot return.
func (c *Client) StartRevert(ctx context.Context, id block.VolumeID, order Revert, done func(Reverted, error)) {
	c.attach(&attachOp{client: c, ctx: ctx, id: id, began: c.loop.Now(), reverts: true,
		done: func(a *Attachment, err error) {
			if err != nil {
				done(Reverted{}, err)
				return
			}
			r := &revertStep{a: a, ctx: ctx, request: order, done: done}
			r.begin()
		}})
}

// revertStep is one step of a revert. A whole revert works like this:
//  1. Find out whether the target snapshot can be read, and what the revert costs (O5).
//  2. Take a snapshot of the volume's present state.
//  3. Mark the volume as half-reverted in its settings. Only then grow it, if it has shrunk.
//  4. Trim what the target snapshot does not have. So the volume never holds more than it does at the end.
//  5. Write back what has changed since the target snapshot, in order of offset.
//  6. Clear the mark.
//
// Steps 4 and 5 use ordinary changes under a new epoch, so caches (K3) and lists of changed blocks stay correct.
type revertStep struct {
	a       *Attachment
	ctx     context.Context
	request Revert
	done    func(Reverted, error)

	source *Attachment // the snapshot
	// kept is the snapshot of the present state, if this step has taken it.
	kept  meta.Snapshot
	until clock.Instant
	// trimming is set during the pass over the volume that only trims.
	trimming bool
	from     int64 // where this step began the pass
	at       int64 // the pass is done or in flight below this offset
	// todo is the work from offset r.at onward: data is copied, zeros are written, and holes are skipped.
	todo []block.Extent
	left int // changes in flight
	err  error
	out  Reverted
}

func (r *revertStep) begin() {
	v := &r.a.vol
	if !r.request.Abandon {
		r.source = r.open()
	}
	switch {
	case r.request.Abandon && v.Revert == nil:
		r.end(meta.ErrNotReverting(v.Name))
	case r.request.Abandon:
		r.out.Kept = v.Revert.KeptName
		r.finish()
	case v.Revert != nil && v.Revert.To == r.request.To.Generation && r.request.Admit == nil:
		r.grow(r.end)
	case v.Revert != nil && v.Revert.To == r.request.To.Generation:
		r.survey(func() { r.grow(r.end) })
	case r.request.Continues:
		r.end(block.Errorf(block.Busy,
			"another command has finished or changed the revert of volume %q: see `firn volume show %s`",
			v.Name, v.Name))
	case v.ReadOnly:
		r.end(errReadOnly(*v))
	default:
		r.survey(func() { r.confirm(r.keep, r.end, r.request.To.Generation) })
	}
}

// survey calls next if the revert can end. A restored metadata store may list a snapshot that the groups have
// dropped, so the whole snapshot is mapped, whether or not anybody asks for the cost.
func (r *revertStep) survey(next func()) {
	a := r.a
	mappers := []mapFunc{r.changes, r.source.Map, a.writtenSince(0)}
	if a.vol.Revert != nil {
		mappers = append(mappers, r.unkept)
	}
	var cost Cost
	walk(r.ctx, max(a.vol.SizeBytes, r.request.To.SizeBytes), mappers,
		func(at int64, maps [][]block.Extent, next func(error)) {
			todo := overlay(maps[0], maps[1], undo)
			if a.vol.Revert != nil {
				cost.add(&a.vol, where(at, todo, maps[3], func(todo, unkept block.ExtentState) bool {
					return todo != block.Hole && unkept == block.Data
				}), -1)
			}
			r.source.probe(r.ctx, cost.take(&a.vol, at, todo, maps[2]), r.request.Doubts, next)
		}, func(err error) {
			if err == nil && r.request.Admit != nil {
				err = r.request.Admit(cost)
			}
			if err != nil {
				r.end(a.because(err))
				return
			}
			next()
		})
}

// changes maps what has changed since the target snapshot.
func (r *revertStep) changes(ctx context.Context, from, to block.Chunk, done func([]block.Extent, error)) {
	// A revert copies whole blocks, so the changes must not be split where the snapshot ends within a block.
	since := r.request.To
	since.SizeBytes = (since.SizeBytes + block.Size - 1) &^ (block.Size - 1)
	r.a.Changes(ctx, since, from, to, func(got []block.Extent, err error) {
		if errors.Is(err, block.NotFound) {
			err = block.Errorf(block.NotFound, "snapshot %s was removed", r.source.Geometry().Name)
		}
		done(got, err)
	})
}

// unkept maps what an unfinished revert has written. No snapshot keeps that, so its room comes back when it is
// trimmed or written again.
func (r *revertStep) unkept(ctx context.Context, from, to block.Chunk, done func([]block.Extent, error)) {
	r.a.mapSince(ctx, r.a.vol.Revert.Kept, from, to, func(got []block.Extent, err error) {
		if errors.Is(err, errSinceGone) {
			got, err = []block.Extent{{Bytes: block.Offset(to-from, 0), State: block.Hole}}, nil
		}
		done(got, err)
	})
}

// open opens the snapshot that the volume goes back to.
func (r *revertStep) open() *Attachment {
	return r.a.client.OpenSnapshot(r.a.vol, r.request.To, r.a.ancestors()...)
}

// keep takes a snapshot of the volume's present state, unless an unfinished revert has done that.
func (r *revertStep) keep() {
	v := &r.a.vol
	if v.Revert != nil {
		r.mark(v.Revert.Kept, v.Revert.KeptName)
		return
	}
	keep := r.request.Keep
	keep.Name = fmt.Sprintf("before-revert-%d", v.Generation)
	r.a.StartSnapshot(r.ctx, keep, func(kept meta.Snapshot, err error) {
		if err != nil {
			r.end(err)
			return
		}
		r.kept = kept
		r.mark(kept.Generation, kept.Name)
	})
}

// mark tells the groups and the metadata store that the volume is half-reverted. The mark keeps the snapshots from
// being removed, but only since it reached the metadata store, so they are checked once more.
func (r *revertStep) mark(kept block.Generation, keptName string) {
	to, was := &r.request.To, r.a.vol.Revert
	needed := []block.Generation{to.Generation}
	if was == nil {
		needed = append(needed, kept)
	}
	refuse := func(why error) { r.unmark(was, why) }
	want := Settings{revert: &meta.RevertMeta{To: to.Generation, ToName: to.Name, Kept: kept, KeptName: keptName}}
	r.a.StartSettings(r.ctx, want, func(_ meta.VolumeMeta, err error) {
		if err != nil {
			r.end(err)
			return
		}
		r.confirm(func() { r.grow(refuse) }, refuse, needed...)
	})
}

// confirm calls next if the snapshots of these generations are ready, and otherwise refuse.
func (r *revertStep) confirm(next func(), refuse func(error), needed ...block.Generation) {
	c, v := r.a.client, r.a.vol
	var err error
	c.loop.Do(loop.Meta, func() { err = meta.CheckReadyForRevert(r.ctx, c.cfg.Store, v, needed) }, func() {
		if err != nil {
			refuse(err)
			return
		}
		next()
	})
}

// unmark ends a step that was refused after its mark and before its first write. The volume gets back its earlier
// mark, which is nil if it had none. The snapshot that the step took is removed: the volume still has its content.
func (r *revertStep) unmark(was *meta.RevertMeta, why error) {
	c, id := r.a.client, r.a.vol.ID
	r.a.StartSettings(r.ctx, Settings{revert: was, reverted: was == nil}, func(_ meta.VolumeMeta, err error) {
		if err != nil || r.kept.ID.IsZero() {
			r.end(cmp.Or(err, why))
			return
		}
		// If this fails, the volume has one snapshot more, which harms nothing.
		c.loop.Do(loop.Meta, func() { _ = meta.RemoveSnapshot(c.ctx, c.cfg.Store, id, r.kept.ID) },
			func() { r.end(why) })
	})
}

// grow gives a volume that has shrunk since the snapshot its size back, and then begins to write.
func (r *revertStep) grow(refuse func(error)) {
	want := Settings{SizeBytes: max(r.a.vol.SizeBytes, r.request.To.SizeBytes)}
	r.a.StartSettings(r.ctx, want, func(_ meta.VolumeMeta, err error) {
		if err != nil {
			refuse(err)
			return
		}
		v := &r.a.vol
		r.until = r.a.client.loop.Now().Add(r.request.Lasts)
		r.out = Reverted{Kept: v.Revert.KeptName, DoneBytes: v.Revert.DoneBytes, SizeBytes: v.SizeBytes}
		if r.request.MarkOnly {
			r.trimming = true
			r.end(nil)
			return
		}
		r.pass(true, max(v.Revert.DoneBytes, v.Revert.TrimmedBytes))
	})
}

// pass begins a pass over the volume at offset from.
func (r *revertStep) pass(trimming bool, from int64) {
	r.trimming, r.from, r.at, r.todo = trimming, from, from, nil
	r.next()
}

// next continues the revert. It is called when nothing is in flight.
func (r *revertStep) next() {
	switch {
	case r.err != nil:
		r.end(r.a.because(r.err))
	case r.at >= r.out.SizeBytes && r.trimming:
		r.pass(false, r.out.DoneBytes)
	case r.at >= r.out.SizeBytes:
		r.finish()
	case r.at > r.from && r.a.client.loop.Now() >= r.until:
		r.pause()
	case len(r.todo) == 0:
		r.plan()
	default:
		r.send()
	}
}

// finish clears the volume's half-reverted mark.
func (r *revertStep) finish() {
	want := Settings{reverted: true}
	if !r.request.Abandon {
		want.finished = r.a.vol.Revert
	}
	r.a.StartSettings(r.ctx, want, func(_ meta.VolumeMeta, err error) { r.end(err) })
}

// plan fills r.todo by combining the changes since the target snapshot with that snapshot's map.
func (r *revertStep) plan() {
	from, to := block.ChunkAt(r.at), block.ChunkAt(r.out.SizeBytes-1)+1
	mapAll(r.ctx, from, to, []mapFunc{r.changes, r.source.Map}, func(maps [][]block.Extent, err error) {
		if r.err = err; err == nil {
			r.todo = overlay(maps[0], maps[1], undo)
			r.skip(r.at - block.Offset(from, 0))
		}
		r.next()
	})
}

// undo returns what to write to a range, given how it has changed and its state in the snapshot. A hole
// means that nothing is written.
func undo(change, source block.ExtentState) block.ExtentState {
	switch {
	case change != block.Hole && source == block.Data:
		return block.Data
	case change == block.Data:
		return block.Zero
	}
	return block.Hole
}

// skip removes the first n bytes from r.todo.
func (r *revertStep) skip(n int64) {
	for n > 0 {
		e := &r.todo[0]
		k := min(n, e.Bytes)
		n -= k
		if e.Bytes -= k; e.Bytes == 0 {
			r.todo = r.todo[1:]
		}
	}
}

// send starts the next batch of changes from r.todo.
func (r *revertStep) send() {
	end := (r.out.SizeBytes + block.Size - 1) &^ (block.Size - 1)
	r.left = 1 // the extra count keeps r.ended from calling r.next before all changes are sent
	for bytes := int64(0); len(r.todo) > 0 && r.at < end && r.left <= maxRevertChanges && bytes < maxRevertBytes; {
		c, first, n := block.ChunkAt(r.at), block.IndexAt(r.at), min(r.todo[0].Bytes, end-r.at)
		switch state := r.todo[0].State; {
		case state == block.Data && !r.trimming:
			n = min(n, block.MaxEntryBytes-r.at%block.MaxEntryBytes)
			bytes += n
			r.left++
			r.restore(r.at, n)
		case state == block.Zero && first == 0 && n >= block.ChunkBytes:
			n -= n % block.ChunkBytes
			r.left++
			r.a.Mark(c, block.ChunkAt(r.at+n), r.ended)
		case state == block.Zero:
			n = min(n, block.Offset(c+1, 0)-r.at)
			r.left++
			r.a.Zero(c, first, int(n/block.Size), r.ended)
		}
		r.at += n
		r.skip(n)
	}
	r.ended(nil)
}

// restore copies n bytes within one chunk from the snapshot to the volume.
func (r *revertStep) restore(at, n int64) {
	c := block.ChunkAt(at)
	r.source.Read(r.ctx, c, block.IndexAt(at), int(n/block.Size), func(got []payload.Piece, err error) {
		for _, g := range got {
			r.left++
			if g.Buf == nil {
				r.a.Zero(c, block.IndexAt(at), g.Bytes/block.Size, r.ended)
			} else {
				p := payload.Copy(g.Data())
				g.Buf.Release()
				r.out.CopiedBytes += int64(g.Bytes)
				r.a.Write(r.ctx, c, block.IndexAt(at), p, block.AppendCRCs(nil, p.Bytes()), r.ended)
			}
			at += int64(g.Bytes)
		}
		r.ended(err)
	})
}

func (r *revertStep) ended(err error) {
	if r.err == nil {
		r.err = err
	}
	if r.left--; r.left == 0 {
		r.next()
	}
}

// pause ends this step, after saving in the metadata store the offset at which the next step begins.
func (r *revertStep) pause() {
	c, id, nonce, settings := r.a.client, r.a.vol.ID, r.a.owner.Nonce, r.a.vol.Settings
	now := *r.a.vol.Revert
	if now.TrimmedBytes = r.at; !r.trimming {
		now.TrimmedBytes, now.DoneBytes = (r.out.SizeBytes+block.Size-1)&^(block.Size-1), r.at
	}
	var err error
	c.loop.Do(loop.Meta, func() {
		_, err = meta.UpdateVolume(r.ctx, c.cfg.Store, id, nonce, func(v *meta.VolumeMeta) error {
			if v.Settings == settings { // otherwise etcd was restored, and has another revert or none
				v.Revert = &now
			}
			return nil
		})
	}, func() { r.end(err) })
}

func (r *revertStep) end(err error) {
	if r.source != nil {
		r.source.Close(func(error) {})
	}
	if err == nil && !r.trimming {
		r.out.DoneBytes = min(r.at, r.out.SizeBytes)
	}
	r.a.Close(func(error) { r.done(r.out, err) })
}
