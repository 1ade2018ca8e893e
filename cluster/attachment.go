package cluster

import (
	"context"
	"encoding/binary"
	"math"
	"slices"
	"sync/atomic"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// Attachment is a volume that is attached to this process. Its epoch and nonce are installed in every group
// before anybody can use the Attachment (F1). Its methods are those of gateway.Backend, which documents them.
// All are called on the loop.
//
// An attachment ends with Close, or when another gateway takes the volume. It learns of a takeover from
// a group, or from the metadata store, which it checks whenever the owner key changes. A lost lease does not
// end the attachment (F4): until the owner key is written again, reads go to leaders only.
type Attachment struct {
	client *Client
	vol    meta.VolumeMeta
	owner  meta.OwnerMeta
	lease  meta.LeaseID // the lease under which the owner key was last written
	// proved is the send time of the most recent request that a leader has answered under this epoch. The
	// answer proves that, at that time, at least one group had no newer Fence.
	proved clock.Instant
	// replaced is the tenure that ended when this one began.
	replaced block.AttachEpoch

	// frozen is the snapshot being read, or nil for a live volume. For a snapshot there is no owner
	// key, and vol is only used to find the groups.
	frozen *meta.Snapshot
	// parent supplies the blocks that a clone has never written. It is nil if the volume is not a clone.
	parent *cloneParent

	streams []*opStream // in order of vol.Groups
	layout  [][]*opStream
	queries struct{ first, last *readQuery }
	// requests counts the reads and changes that demandReporter has not reported yet.
	requests uint32

	reads, writes *sendWindow
	crowded       atomic.Int64 // see Crowded
	limits        block.Limits // as the mirror of the catalog has them

	// bound is the size that operations must stay within. It is below vol.SizeBytes while the
	// volume shrinks.
	bound   int64
	changed func()
	ended   func(error)

	over       error
	checking   bool
	checkAgain bool
	refreshing bool
	setting    *settingsChange
	taking     *snapshotOp
	// held is set while new changes are held back, so that snapshots of several volumes capture the same instant.
	held     bool
	draining func() // during a shrink, called each time an operation ends

	// modified is the generation of the last change of the content or the settings under this attachment, or 0.
	modified block.Generation
	// scheduled is the id of the newest scheduled snapshot that this attachment took, or zero.
	scheduled block.VolumeID
}

// newAttachment returns an attachment of v. If v is a clone, ancestors must list its meta.Ancestors.
func newAttachment(c *Client, v meta.VolumeMeta, ancestors []meta.VolumeMeta, o meta.OwnerMeta,
	lease meta.LeaseID) *Attachment {
	a := &Attachment{client: c, vol: v, owner: o, lease: lease, bound: v.SizeBytes, changed: func() {},
		ended: func(error) {}}
	a.reads, a.writes, a.limits = newSendWindow(a), newSendWindow(a), v.Limits
	if v.Parent != nil {
		a.parent = newParent(a, *v.Parent, ancestors)
	} else if v.Restoring() {
		a.parent = newSource(a)
	}
	a.lay()
	return a
}

// lay creates a stream for each group of a.vol that has none yet, and rebuilds a.layout.
func (a *Attachment) lay() {
	byGroup := map[block.GroupID]*opStream{}
	for _, s := range a.streams {
		byGroup[s.group.id] = s
	}
	for _, id := range a.vol.Groups() {
		if byGroup[id] == nil {
			byGroup[id] = newStream(a, a.client.groupAt(id))
			a.streams = append(a.streams, byGroup[id])
		}
	}
	a.layout = make([][]*opStream, len(a.vol.Spans))
	for i, span := range a.vol.Spans {
		for _, id := range span {
			a.layout[i] = append(a.layout[i], byGroup[id])
		}
	}
}

// stream returns the stream that numbers the operations on chunk c, or nil if c is beyond the layout.
func (a *Attachment) stream(c block.Chunk) *opStream {
	s := int(c.Span())
	if s >= len(a.layout) {
		return nil
	}
	return a.layout[s][int(c)%len(a.layout[s])]
}

// Volume returns the volume's metadata, as last seen.
func (a *Attachment) Volume() meta.VolumeMeta { return a.vol }

// Owner returns the owner's record, with the attachment's epoch and nonce.
func (a *Attachment) Owner() meta.OwnerMeta { return a.owner }

// AttachEpoch returns the attachment's tenure so far. A later attachment may reuse the data that this
// attachment cached, provided that the result of its Replaced method continues the tenure returned here
// (K3). While settings are being changed, the returned tenure has no nonce, so no later attachment can
// continue it. The reason is that an unfinished shrink may have zeroed blocks whose old content is
// still cached.
func (a *Attachment) AttachEpoch() block.AttachEpoch {
	if a.frozen != nil { // a snapshot's cached data stays valid until a rescue
		return block.AttachEpoch{Groups: uint32(a.vol.Epoch.Era()), Nonce: 1}
	}
	if a.setting != nil {
		return block.AttachEpoch{}
	}
	return a.attachEpoch(epochHolder{a.owner.Epoch, a.owner.Nonce})
}

// Replaced returns the tenure that this attachment's Fences replaced in every group. Its nonce is 0 if
// the groups disagreed, or had no earlier attachment.
func (a *Attachment) Replaced() block.AttachEpoch {
	if a.frozen != nil {
		return block.AttachEpoch{Groups: uint32(a.vol.Epoch.Era()), Nonce: 1, Seen: 1}
	}
	return a.replaced
}

func (a *Attachment) attachEpoch(h epochHolder) block.AttachEpoch {
	t := block.AttachEpoch{Epoch: h.epoch, Nonce: h.nonce, Settings: a.vol.Settings, SizeBytes: a.vol.SizeBytes}
	var b []byte
	for _, s := range a.streams {
		b = binary.LittleEndian.AppendUint64(b[:0], uint64(s.group.id))
		b = binary.LittleEndian.AppendUint16(b, s.token.Era())
		t.Groups = block.UpdateCRC(t.Groups, b)
		t.Seen += s.token.RaftIndex()
	}
	return t
}

// current reports whether the owner key is certain to exist. Only then may followers and caches answer reads (F4).
func (a *Attachment) current() bool { return a.client.loop.Now() < a.ValidUntil() }

// ValidUntil returns the instant until which nobody else can have changed the volume. Until then, data
// read under this attachment may be served from a cache (F4). The result is 0 while the owner key may be
// gone, and after the end of the attachment.
//
// A valid lease is not enough: a gateway that takes the volume by force does not revoke the old lease, and the
// metadata store may report the removal of the owner key late. However, such a gateway waits for one lease TTL
// after its Fences before it changes anything, and those Fences cannot have completed before the time a.proved.
// So the result is also limited to less than one TTL after a.proved.
func (a *Attachment) ValidUntil() clock.Instant {
	if a.frozen != nil && a.over == nil {
		return math.MaxInt64
	}
	lease, until := a.client.leasedUntil()
	if a.client.cfg.StrictReads || a.over != nil || a.lease == 0 || a.lease != lease {
		return 0
	}
	return min(until, a.proved.Add(meta.OwnerTTL-meta.LeaseMargin))
}

// Geometry returns the geometry of the volume or snapshot, as clients see it.
func (a *Attachment) Geometry() block.Geometry {
	if a.frozen != nil {
		return a.frozen.Geometry(a.vol)
	}
	g := a.vol.Geometry()
	g.SizeBytes, g.Limits = a.bound, a.limits
	return g
}

// Watch sets the functions to call when the geometry changes and when the attachment ends. If it
// has already ended, ended is called at once.
func (a *Attachment) Watch(changed func(), ended func(error)) {
	a.changed, a.ended = changed, ended
	if a.parent != nil {
		a.parent.view.Watch(func() {}, func(error) {})
	}
	if err := a.over; err != nil {
		a.client.loop.Post(func() { ended(err) })
	}
}

// command returns a new operation that changes the volume's content, and the stream for chunk c. The parameter
// end is the byte offset of the last block affected, and must be below size. If the operation is not allowed,
// command returns nil and passes the error to done.
func (a *Attachment) command(t wire.CommandType, c block.Chunk, end, size int64,
	done func(error)) (*commandOp, *opStream) {
	err := a.over
	s := a.stream(c)
	if err == nil && a.frozen != nil {
		err = block.Errorf(block.ReadOnly, "a snapshot cannot be changed")
	}
	if err == nil && (end >= size || s == nil) {
		err = block.Errorf(block.OutOfRange, "chunk %d is beyond the volume's %d bytes", c, size)
	}
	if err != nil {
		a.client.loop.Post(func() { done(err) })
		return nil, nil
	}
	op := a.client.newOperation()
	op.done = done
	op.req.Kind, op.req.Group = wire.ReqPropose, s.group.id
	cmd := &op.req.Command
	cmd.Type, cmd.Chunk = t, c
	cmd.Cluster, cmd.Volume = a.client.cfg.Cluster, a.vol.ID
	return op, s
}

// Write writes p to chunk c, starting at block at.
func (a *Attachment) Write(ctx context.Context, c block.Chunk, at block.Index, p *payload.Buf, crcs []uint32,
	done func(error)) {
	count := p.Len() / block.Size
	op, s := a.command(wire.CmdWrite, c, block.Offset(c, at+block.Index(count)-1), a.bound, done)
	if op == nil {
		p.Release()
		return
	}
	op.buf, op.ctx = p, ctx
	cmd := &op.req.Command
	cmd.Block, cmd.Count, cmd.PayloadBytes, cmd.CRCs = at, uint16(count), uint32(p.Len()), crcs
	op.ticket = windowTicket{request: op, ctx: ctx, stream: s, bytes: int64(p.Len())}
	a.writes.enter(&op.ticket)
}

// Zero zeroes count blocks of chunk c.
func (a *Attachment) Zero(c block.Chunk, at block.Index, count int, done func(error)) {
	a.zero(c, at, count, a.bound, done)
}

func (a *Attachment) zero(c block.Chunk, at block.Index, count int, size int64, done func(error)) {
	op, s := a.command(wire.CmdZero, c, block.Offset(c, at+block.Index(count)-1), size, done)
	if op == nil {
		return
	}
	op.req.Command.Block, op.req.Command.Count = at, uint16(count)
	s.begin(op)
}

// Mark zeroes the chunks [from, to), with one range marker in each group that holds any of them. Where a
// clone's parent has data, Mark writes zero extents instead (S12).
func (a *Attachment) Mark(from, to block.Chunk, done func(error)) {
	if a.parent.covers(block.Offset(from, 0)) {
		a.hide(from, to, done)
		return
	}
	a.mark(from, to, a.bound, done)
}

func (a *Attachment) mark(from, to block.Chunk, size int64, done func(error)) {
	streams := a.holders(from, to)
	if streams == nil {
		_, _ = a.command(wire.CmdMark, to-1, block.MaxVolumeBytes, size, done)
		return
	}
	part := joinAll(len(streams), done)
	for _, s := range streams {
		op, _ := a.command(wire.CmdMark, to-1, block.Offset(to-1, 0), size, part)
		if op == nil {
			continue
		}
		op.req.Group = s.group.id
		op.req.Command.Chunk, op.req.Command.ToChunk = from, to
		s.begin(op)
	}
}

// holders returns the streams of the groups that hold any of the chunks [from, to), or nil if the
// layout ends before to. from must be below to.
func (a *Attachment) holders(from, to block.Chunk) []*opStream {
	var out []*opStream
	for sp := from.Span(); sp <= (to - 1).Span(); sp++ {
		if int(sp) >= len(a.layout) {
			return nil
		}
		lo := max(from, block.Chunk(sp)*block.ChunksPerSpan)
		hi := min(to, (block.Chunk(sp)+1)*block.ChunksPerSpan, lo+block.Chunk(len(a.layout[sp])))
		for c := lo; c < hi; c++ {
			if s := a.stream(c); !slices.Contains(out, s) {
				out = append(out, s)
			}
		}
	}
	return out
}

// Read reads count blocks of chunk c.
func (a *Attachment) Read(ctx context.Context, c block.Chunk, at block.Index, count int,
	done func([]payload.Piece, error)) {
	s, err := a.readable(c)
	if err != nil {
		a.client.loop.Post(func() { done(nil, err) })
		return
	}
	q := a.client.newQuery(ctx, s)
	q.pieces = done
	if a.parent.covers(block.Offset(c, at)) {
		q.pieces = a.parent.fill(ctx, block.Offset(c, at), done)
	}
	q.req.Kind, q.req.Chunk, q.req.Block, q.req.Count = wire.ReqRead, c, at, uint16(count)
	q.ticket = windowTicket{request: q, ctx: ctx, stream: s, bytes: int64(count) * block.Size}
	a.reads.enter(&q.ticket)
}

func (a *Attachment) readable(c block.Chunk) (*opStream, error) {
	if a.over != nil {
		return nil, a.over
	}
	s := a.stream(c)
	if s == nil {
		return nil, block.Errorf(block.OutOfRange, "chunk %d is beyond the volume", c)
	}
	return s, nil
}

// piecesOf converts a verified answer into pieces and appends them to dst. A new piece begins with each run and
// with each buffer. It takes over the caller's references to the buffers.
func piecesOf(dst []payload.Piece, runs []wire.Run, bufs []*payload.Buf) []payload.Piece {
	used, buf := 0, 0 // bytes of bufs[buf] that earlier pieces cover
	for _, r := range runs {
		n := int(r.Count) * block.Size
		if r.State != block.Data {
			dst = append(dst, payload.Piece{Bytes: n, Hole: r.State == block.Hole})
			continue
		}
		for n > 0 {
			b := bufs[buf]
			k := min(n, b.Len()-used)
			dst = append(dst, payload.Piece{Bytes: k, Off: used, Buf: b})
			used, n = used+k, n-k
			if used < b.Len() {
				b.Retain() // for the next piece
				continue
			}
			buf, used = buf+1, 0
		}
	}
	return dst
}

func (a *Attachment) linkQuery(q *readQuery) {
	q.prev, q.next = a.queries.last, nil
	if a.queries.last != nil {
		a.queries.last.next = q
	} else {
		a.queries.first = q
	}
	a.queries.last = q
}

func (a *Attachment) unlinkQuery(q *readQuery) {
	if q.prev != nil {
		q.prev.next = q.next
	} else {
		a.queries.first = q.next
	}
	if q.next != nil {
		q.next.prev = q.prev
	} else {
		a.queries.last = q.prev
	}
}

// lost ends the attachment because another gateway has the volume, or because it was deleted.
func (a *Attachment) lost(err error) {
	if a.over != nil {
		return
	}
	a.client.log.Warn("another gateway has taken the volume, or it was deleted",
		"volume", a.vol.Name, "epoch", a.owner.Epoch, "err", err)
	a.ended(err)
	a.end(err)
}

// end fails all operations in flight.
func (a *Attachment) end(err error) {
	a.over = err
	c := a.client
	if c.attachments[a.vol.ID] == a {
		delete(c.attachments, a.vol.ID)
	}
	c.attached = slices.DeleteFunc(c.attached, func(b *Attachment) bool { return a == b })
	c.views = slices.DeleteFunc(c.views, func(b *Attachment) bool { return a == b })
	a.reads.abort(err)
	a.writes.abort(err)
	for _, s := range a.streams {
		s.abort(err)
	}
	for q := a.queries.first; q != nil; q = a.queries.first {
		q.withdraw()
		q.finish(nil, nil, err)
	}
	if s := a.setting; s != nil {
		s.fail(err)
	}
	if t := a.taking; t != nil {
		t.end(err)
	}
	if a.parent != nil {
		a.parent.view.Close(func(error) {})
	}
}

// Close ends the attachment and removes the owner key. The callback done is called when others can take the
// volume, or with an error if the key will only vanish with its lease.
func (a *Attachment) Close(done func(error)) {
	c := a.client
	if a.over != nil {
		c.loop.Post(func() { done(nil) })
		return
	}
	a.end(block.Errorf(block.Canceled, "volume %q was detached", a.Geometry().Name))
	if a.frozen != nil {
		c.loop.Post(func() { done(nil) })
		return
	}
	a.markIdle(func() {
		c.releaseOwner(a.vol.ID, a.owner.Nonce, 0, func(err error) {
			c.releaseLater(err)
			done(err)
		})
	})
}

// releaseTries is how many times Close tries to remove the owner key. Close does not try at all while the
// metadata store is unreachable. The key then expires with its lease, or releaseStale removes it.
const releaseTries = 3

func (c *Client) releaseOwner(id block.VolumeID, nonce block.Nonce, tries int, done func(error)) {
	var err error
	ctx := c.ctx
	if c.session.Term().Problem != nil {
		err := block.Errorf(block.Unavailable, "the metadata store does not answer")
		c.loop.Post(func() { done(err) })
		return
	}
	c.loop.Do(loop.Meta, func() { err = meta.ReleaseOwner(ctx, c.cfg.Store, id, nonce) }, func() {
		if err == nil || tries+1 >= releaseTries || ctx.Err() != nil {
			done(err)
			return
		}
		c.loop.After(metaRetry, func() { c.releaseOwner(id, nonce, tries+1, done) })
	})
}
