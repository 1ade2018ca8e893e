package cluster

import (
	"cmp"
	"context"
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
	// Lasts is roughly how long one step spends copying.
	Lasts time.Duration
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
// order for another snapshot replaces an unfinished revert. Errors are of kind ReadOnly or NoSpace,
// or of the kinds that StartAttach and StartSnapshot return.
func (c *Client) StartRevert(ctx context.Context, id block.VolumeID, order Revert, done func(Reverted, error)) {
	c.attach(&attaching{client: c, ctx: ctx, id: id, began: c.loop.Now(), reverts: true,
		done: func(a *Attachment, err error) {
			if err != nil {
				done(Reverted{}, err)
				return
			}
			r := &reverting{a: a, ctx: ctx, order: order, done: done}
			r.begin()
		}})
}

// reverting is one step of a revert. A whole revert works like this:
//  1. Take a snapshot of the volume's present state.
//  2. Mark the volume as half-reverted in its settings.
//  3. Write back what has changed since the target snapshot, in order of offset.
//  4. Clear the mark.
//
// Step 3 uses ordinary writes under a new epoch, so caches (K3) and lists of changed blocks stay correct.
type reverting struct {
	a     *Attachment
	ctx   context.Context
	order Revert
	done  func(Reverted, error)

	source *Attachment // the snapshot
	until  clock.Instant
	at     int64 // everything below this offset is done or in flight
	// todo is the work from offset r.at onward: data is copied, zeros are written, and holes are skipped.
	todo []block.Extent
	left int // changes in flight
	err  error
	out  Reverted
}

func (r *reverting) begin() {
	v := &r.a.vol
	switch {
	case r.order.Abandon && v.Revert == nil:
		r.end(meta.ErrNotReverting(v.Name))
	case r.order.Abandon:
		r.out.Kept = v.Revert.KeptName
		r.finish()
	case v.Revert != nil && v.Revert.To == r.order.To.Generation:
		r.copy()
	case r.order.Continues:
		r.end(block.Errorf(block.Busy,
			"another command has finished or changed the revert of volume %q: see `firn volume show %s`",
			v.Name, v.Name))
	case v.ReadOnly:
		r.end(errReadOnly(*v))
	default:
		// A restored metadata store may list a snapshot that the groups have dropped. Check that the snapshot
		// can be read before marking the volume as half-reverted, which locks clients out.
		probe := r.open()
		probe.Map(r.ctx, 0, block.ChunkAt(r.order.To.SizeBytes-1)+1, func(_ []block.Extent, err error) {
			probe.Close(func(error) {})
			if err != nil {
				r.end(err)
				return
			}
			r.keep()
		})
	}
}

// open opens the snapshot that the volume goes back to.
func (r *reverting) open() *Attachment {
	var ancestors []meta.VolumeMeta
	if r.a.parent != nil {
		ancestors = r.a.parent.ancestors
	}
	return r.a.client.OpenSnapshot(r.a.vol, r.order.To, ancestors...)
}

// keep takes a snapshot of the volume's present state, unless an unfinished revert has done that.
func (r *reverting) keep() {
	v := &r.a.vol
	if v.Revert != nil {
		r.mark(v.Revert.Kept, v.Revert.KeptName)
		return
	}
	keep := r.order.Keep
	keep.Name = fmt.Sprintf("before-revert-%d", v.Generation)
	r.a.StartSnapshot(r.ctx, keep, func(kept meta.Snapshot, err error) {
		if err != nil {
			r.end(err)
			return
		}
		r.mark(kept.Generation, kept.Name)
	})
}

// mark tells the groups and the metadata store that the volume is half-reverted. A volume that has shrunk
// since the snapshot grows again.
func (r *reverting) mark(kept block.Generation, keptName string) {
	to, was := &r.order.To, r.a.vol.Revert
	want := Settings{SizeBytes: max(r.a.vol.SizeBytes, to.SizeBytes),
		revert: &meta.RevertMeta{To: to.Generation, ToName: to.Name, Kept: kept, KeptName: keptName}}
	r.a.StartSettings(r.ctx, want, func(_ meta.VolumeMeta, err error) {
		if err != nil {
			r.end(err)
			return
		}
		r.confirm(was)
	})
}

// confirm checks that the snapshots are still ready. The mark keeps them from being removed, but only since it
// reached the metadata store. If the check fails, nothing was written yet, and the volume gets back its earlier
// mark, which is nil if it had none.
func (r *reverting) confirm(was *meta.RevertMeta) {
	c, v := r.a.client, r.a.vol
	needed := []block.Generation{r.order.To.Generation}
	if was == nil && v.Revert != nil {
		needed = append(needed, v.Revert.Kept)
	}
	var err error
	c.loop.Do(loop.Meta, func() { err = meta.CheckReadyForRevert(r.ctx, c.cfg.Store, v, needed) }, func() {
		if err == nil {
			r.copy()
			return
		}
		r.a.StartSettings(r.ctx, Settings{revert: was, reverted: was == nil}, func(_ meta.VolumeMeta, failed error) {
			r.end(cmp.Or(failed, err))
		})
	})
}

func (r *reverting) copy() {
	a := r.a
	r.source = r.open()
	r.at, r.until = a.vol.Revert.DoneBytes, a.client.loop.Now().Add(r.order.Lasts)
	r.out = Reverted{Kept: a.vol.Revert.KeptName, DoneBytes: r.at, SizeBytes: a.vol.SizeBytes}
	r.next()
}

// next continues the revert. It is called when nothing is in flight.
func (r *reverting) next() {
	switch {
	case r.err != nil:
		r.end(r.a.because(r.err))
	case r.at >= r.out.SizeBytes:
		r.finish()
	case r.at > r.out.DoneBytes && r.a.client.loop.Now() >= r.until:
		r.pause()
	case len(r.todo) == 0:
		r.plan()
	default:
		r.send()
	}
}

// finish clears the volume's half-reverted mark.
func (r *reverting) finish() {
	r.a.StartSettings(r.ctx, Settings{reverted: true}, func(_ meta.VolumeMeta, err error) { r.end(err) })
}

// plan fills r.todo by combining the changes since the target snapshot with that snapshot's map.
func (r *reverting) plan() {
	from, to := block.ChunkAt(r.at), block.ChunkAt(r.out.SizeBytes-1)+1
	var changes, source []block.Extent
	part := gather(2, func(err error) {
		if r.err = err; err == nil {
			r.todo = overlay(changes, source, undo)
			r.skip(r.at - block.Offset(from, 0))
		}
		r.next()
	})
	// A revert copies whole blocks, so the changes must not be split where the snapshot ends within a block.
	since := r.order.To
	since.SizeBytes = (since.SizeBytes + block.Size - 1) &^ (block.Size - 1)
	r.a.Changes(r.ctx, since, from, to, func(got []block.Extent, err error) {
		changes = got
		part(err)
	})
	r.source.Map(r.ctx, from, to, func(got []block.Extent, err error) {
		source = got
		part(err)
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
func (r *reverting) skip(n int64) {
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
func (r *reverting) send() {
	end := (r.out.SizeBytes + block.Size - 1) &^ (block.Size - 1)
	r.left = 1 // the extra count keeps r.ended from calling r.next before all changes are sent
	for bytes := int64(0); len(r.todo) > 0 && r.at < end && r.left <= maxRevertChanges && bytes < maxRevertBytes; {
		c, first, n := block.ChunkAt(r.at), block.IndexAt(r.at), min(r.todo[0].Bytes, end-r.at)
		switch state := r.todo[0].State; {
		case state == block.Data:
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
func (r *reverting) restore(at, n int64) {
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

func (r *reverting) ended(err error) {
	if r.err == nil {
		r.err = err
	}
	if r.left--; r.left == 0 {
		r.next()
	}
}

// pause ends this step, after saving in the metadata store the offset at which the next step begins.
func (r *reverting) pause() {
	c, id, nonce, settings := r.a.client, r.a.vol.ID, r.a.owner.Nonce, r.a.vol.Settings
	now := *r.a.vol.Revert
	now.DoneBytes = r.at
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

func (r *reverting) end(err error) {
	if r.source != nil {
		r.source.Close(func(error) {})
	}
	if err == nil {
		r.out.DoneBytes = min(r.at, r.out.SizeBytes)
	}
	r.a.Close(func(error) { r.done(r.out, err) })
}
