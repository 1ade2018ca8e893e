package live

import (
	"bytes"
	"context"
	"errors"
	"time"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
	"firn.io/firn/tier/backup"
)

// view shows a backup as the parent of one attachment.
type view struct {
	sources *Sources
	loop    loop.Loop
	volume  meta.VolumeMeta
	life    context.Context
	end     context.CancelFunc
}

// View is cluster.Config.OpenSource.
func (s *Sources) View(l loop.Loop, v meta.VolumeMeta) cluster.ParentView {
	life, end := context.WithCancel(context.Background())
	return &view{s, l, v, life, end}
}

// do runs work off the loop until ctx or the view ends, and then done on the loop.
func (v *view) do(ctx context.Context, work func(context.Context, *openBackup) error, done func(error)) {
	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(v.life, cancel)
	v.sources.start(ctx, &v.volume, work, func(err error) {
		stop()
		cancel()
		v.loop.Post(func() { done(err) })
	})
}

// Watch implements cluster.ParentView. A backup never changes.
func (v *view) Watch(func(), func(error)) {}

// Close implements cluster.ParentView.
func (v *view) Close(done func(error)) {
	v.end()
	v.loop.Post(func() { done(nil) })
}

// Read implements cluster.ParentView.
func (v *view) Read(ctx context.Context, c block.Chunk, at block.Index, count int, done func([]payload.Piece, error)) {
	var got []payload.Piece
	v.do(ctx, func(ctx context.Context, b *openBackup) error {
		buf := payload.New(count * block.Size)
		defer buf.Release()
		err := b.ReadAt(ctx, buf.Bytes(), block.Offset(c, at))
		if err == nil {
			got = piecesOf(buf)
		}
		return err
	}, func(err error) { done(got, err) })
}

var zeros [block.Size]byte

// piecesOf splits whole blocks into data and zeros, so that zeros take no room when they are copied. Each piece of
// data gets a reference to buf.
func piecesOf(buf *payload.Buf) (out []payload.Piece) {
	for off := 0; off < buf.Len(); off += block.Size {
		zero := bytes.Equal(buf.Bytes()[off:off+block.Size], zeros[:])
		switch last := len(out) - 1; {
		case last >= 0 && zero == (out[last].Buf == nil):
			out[last].Bytes += block.Size
		case zero:
			out = append(out, payload.Piece{Bytes: block.Size})
		default:
			buf.Retain()
			out = append(out, payload.Piece{Bytes: block.Size, Off: off, Buf: buf})
		}
	}
	return out
}

// Map implements cluster.ParentView. It reads one table, and so shows whole chunks as data. If the table is lost,
// everything counts as data: then it fails to read, and can be trimmed.
func (v *view) Map(ctx context.Context, from, to block.Chunk, done func([]block.Extent, error)) {
	begin := block.Offset(from, 0)
	end := block.Offset(min(to, (from/backup.PartChunks+1)*backup.PartChunks), 0)
	var got []block.Extent
	v.do(ctx, func(ctx context.Context, b *openBackup) error {
		var all []block.Extent
		at := begin
		upTo := func(off int64, state block.ExtentState) {
			if off > at {
				all, at = append(all, block.Extent{Bytes: off - at, State: state}), off
			}
		}
		data := func(from, to int64) error {
			upTo(from, block.Hole)
			upTo((to+block.Size-1)&^(block.Size-1), block.Data)
			return nil
		}
		err := b.Map(ctx, begin, end, data)
		if errors.Is(err, block.Corrupt) {
			err = data(begin, min(end, b.Size()))
		}
		if upTo(end, block.Hole); err == nil {
			got = all
		}
		return err
	}, func(err error) { done(got, err) })
}

// maxPace bounds the wait for bandwidth, so that a step of the copy ends in time.
const maxPace = 20 * time.Second

// Prefetch brings a range of v's backup into the cache, and then calls done on l. Before that, it waits until
// what was fetched of the backup fits the store's bandwidth.
func (s *Sources) Prefetch(ctx context.Context, l loop.Loop, v *meta.VolumeMeta, off, n int64, done func(error)) {
	var from *openBackup
	s.start(ctx, v, func(ctx context.Context, b *openBackup) error {
		buf := payload.New(int(n))
		defer buf.Release()
		from = b
		return b.ReadAt(ctx, buf.Bytes(), off)
	}, func(err error) {
		if err == nil { // outside the request, which would count as stalled
			// No more than the range is charged at once, or the reads of clients could stop the copy for hours.
			owed := max(0, min(n, from.Fetched()-from.paced.Load()))
			from.paced.Add(owed)
			pacing, cancel := context.WithTimeout(ctx, maxPace)
			_ = from.store.PaceDownload(pacing, int(owed)) // it only fails when the wait is cut short
			cancel()
		}
		l.Post(func() { done(err) })
	})
}
