package cluster

import (
	"cmp"
	"context"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// flattenCopies is how many pieces a flatten copies concurrently. It is low so that clients of the volume hardly
// notice.
const flattenCopies = 4

// Flatten is one step of copying into a clone the data that it still reads from its parent.
type Flatten struct {
	// From is the offset at which the step begins. End is the size of the parent.
	From, End int64
	// Lasts is roughly how long the step spends copying. Every step makes some progress.
	Lasts time.Duration
	// MaxBytes, unless 0, ends the step once it has copied that much.
	MaxBytes int64
	// Rewrite reads a range of the clone and writes it back, in order with the changes of its clients. It is called
	// on the loop. No range crosses a multiple of block.MaxEntryBytes.
	Rewrite func(ctx context.Context, off, n int64, done func(error))
}

// Flattened is the result of one step of a flatten.
type Flattened struct {
	// Next is where the next step begins. If it is Flatten.End, the whole clone inherits nothing any more, and
	// Settings.Flat may end the tie.
	Next int64
	// CopiedBytes is the data that this step wrote.
	CopiedBytes int64
}

// StartFlatten takes one step of flattening a clone that is attached here, and calls done on the loop.
func (c *Client) StartFlatten(ctx context.Context, id block.VolumeID, step Flatten, done func(Flattened, error)) {
	f := &flattening{c: c, ctx: ctx, id: id, step: step, until: c.loop.Now().Add(step.Lasts), done: done}
	f.out.Next = min(max(step.From, 0), step.End)
	f.copy()
}

// flattening is a step of a flatten in progress.
type flattening struct {
	c     *Client
	ctx   context.Context
	id    block.VolumeID
	step  Flatten
	until clock.Instant
	done  func(Flattened, error)

	// todo maps the clone from the offset mapped onward. Data stands for what it inherits.
	todo   []block.Extent
	mapped int64
	out    Flattened
}

// seek advances out.Next to the next inherited data, and passes the end of that data to found. If there is none,
// it calls none. It ends the step if mapping fails or, with timed, once the time is up.
func (f *flattening) seek(timed bool, found func(end int64), none func()) {
	for ; len(f.todo) > 0 && f.out.Next < f.step.End; f.todo = f.todo[1:] {
		end := min(f.mapped+f.todo[0].Bytes, f.step.End)
		if f.todo[0].State == block.Data && f.out.Next < end {
			found(end)
			return
		}
		f.mapped, f.out.Next = end, max(f.out.Next, end)
	}
	switch {
	case f.out.Next == f.step.End:
		none()
		return
	case timed && f.late():
		f.done(f.out, nil)
		return
	}
	from := block.ChunkAt(f.out.Next)
	f.c.StartInherited(f.ctx, f.id, from, block.ChunkAt(f.step.End-1)+1, func(got []block.Extent, err error) {
		if err != nil {
			f.done(f.out, err)
			return
		}
		f.todo, f.mapped = got, block.Offset(from, 0)
		f.seek(timed, found, none)
	})
}

func (f *flattening) late() bool {
	return f.out.Next > max(f.step.From, 0) && f.c.loop.Now() >= f.until
}

func (f *flattening) copy() { f.seek(true, f.rewrite, f.verify) }

// rewrite copies the next few pieces below end at the same time.
func (f *flattening) rewrite(end int64) {
	if f.late() || f.step.MaxBytes > 0 && f.out.CopiedBytes >= f.step.MaxBytes {
		f.done(f.out, nil)
		return
	}
	const piece = block.MaxEntryBytes
	from := f.out.Next
	to := min(end, (from/piece+flattenCopies)*piece)
	left := (to-1)/piece - from/piece + 1
	var failed error
	ended := func(err error) {
		failed = cmp.Or(failed, err)
		switch left--; {
		case left > 0:
		case failed != nil:
			f.done(f.out, failed)
		default:
			f.out.Next, f.out.CopiedBytes = to, f.out.CopiedBytes+to-from
			f.c.loop.Post(f.copy)
		}
	}
	for at := from; at < to; {
		next := min(to, (at/piece+1)*piece)
		f.step.Rewrite(f.ctx, at, next-at, ended)
		at = next
	}
}

// verify looks for inherited data in the whole clone, since the first step may not have begun at offset 0.
func (f *flattening) verify() {
	f.todo, f.out.Next = nil, 0
	// A live restore repeats a step that runs out of time, which must not begin anew in a large volume.
	if a := f.c.attachments[f.id]; a != nil && a.vol.Restoring() {
		f.out.Next = min(a.parent.copied, f.step.End)
	}
	end := func() { f.done(f.out, nil) }
	f.seek(false, func(int64) { end() }, end)
}

// StartInherited maps the chunks [from, to) of a clone that is attached here. Ranges that still show
// the parent's data are reported as data, and all others as holes. The answer may end early, but covers at
// least the first chunk. StartInherited calls done on the loop.
//
// A range that was copied to the clone or trimmed is never inherited again.
func (c *Client) StartInherited(ctx context.Context, id block.VolumeID, from, to block.Chunk,
	done func([]block.Extent, error)) {
	a := c.attachments[id]
	if a == nil {
		c.loop.Post(func() { done(nil, errDetached(id)) })
		return
	}
	p := a.parent
	if !p.covers(block.Offset(from, 0)) {
		c.loop.Post(func() { done([]block.Extent{{Bytes: block.Offset(to-from, 0), State: block.Hole}}, nil) })
		return
	}
	a.mapSince(ctx, 0, from, min(to, p.chunks()), func(own []block.Extent, err error) {
		if err != nil {
			done(nil, err)
			return
		}
		p.view.Map(ctx, from, from+block.Chunk(length(own)/block.ChunkBytes), func(parents []block.Extent, err error) {
			got, at := overlay(own, parents, inherited), block.Offset(from, 0)
			if err == nil && len(got) > 0 && got[0].State == block.Hole && at <= p.copied {
				p.copied = max(p.copied, at+got[0].Bytes)
			}
			done(got, a.because(err))
		})
	})
}

// StartFlattenCost finds what flattening a clone that is attached here would write, and calls done on the loop.
func (c *Client) StartFlattenCost(ctx context.Context, id block.VolumeID, done func(Cost, error)) {
	var cost Cost
	a := c.attachments[id]
	if a == nil {
		c.loop.Post(func() { done(cost, errDetached(id)) })
		return
	}
	walk(ctx, a.vol.SizeBytes, []mapFunc{a.writtenSince(0), a.Map},
		func(at int64, maps [][]block.Extent, next func(error)) {
			cost.take(&a.vol, at, overlay(maps[0], maps[1], inherited), maps[0])
			next(nil)
		}, func(err error) { done(cost, a.because(err)) })
}

// inherited returns Data where a clone shows its parent's data, and otherwise Hole.
func inherited(own, parents block.ExtentState) block.ExtentState {
	if own == block.Hole && parents == block.Data {
		return block.Data
	}
	return block.Hole
}

func errDetached(id block.VolumeID) error {
	return block.Errorf(block.Busy, "volume %s is not attached here any more", id)
}
