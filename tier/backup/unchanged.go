package backup

import (
	"bytes"
	"context"

	"firn.io/firn/internal/block"
)

// This file finds blocks that were written again with the same bytes. The CRCs in a footer only name candidates:
// blocks that end with their own CRC, as in some file systems, all have the same one.

// BaseDisk is a Disk that may still have the snapshot of the base backup. That saves downloads.
type BaseDisk interface {
	// ReadBase is like Read, for that snapshot. After an error, the store is asked instead.
	ReadBase(ctx context.Context, p []byte, off int64) error
}

// remnantShare lets an object go if all of it was written again, and less than 1/remnantShare has stayed the same.
const remnantShare = 16

// unchanged returns those of the written blocks of data that an object already provides.
func (w *backupWriter) unchanged(ctx context.Context, c block.Chunk, data []byte, written blockBitmap,
	o blockSource) (same blockBitmap, err error) {
	var alike blockBitmap
	written, crcs := written.within(o.blocks), o.footer.CRCs
	for _, r := range o.footer.Runs {
		for i := int(r.Block); i < int(r.Block)+int(r.Count); i, crcs = i+1, crcs[1:] {
			if written.has(i) && block.CRC(blockAt(data, i)) == crcs[0] {
				alike.set(i)
			}
		}
	}
	if alike.empty() || written == o.blocks && alike.bytes()*remnantShare < written.bytes() {
		return same, nil
	}
	compare := func(i int, before []byte) {
		if alike.has(i) && bytes.Equal(blockAt(data, i), before) {
			same.set(i)
		}
	}
	if w.fromBase(ctx, c, alike, compare) {
		return same, nil
	}
	if err = w.PaceDownload(ctx, min(int(alike.bytes()), int(o.ref.bytes))); err == nil {
		err = w.stored.deliver(ctx, blockSource{o.objectIndex, alike}, compare)
	}
	return same, err
}

// baseReadBlocks is the most that fromBase reads at once.
const baseReadBlocks = 128

// fromBase calls got with the wanted blocks of the base's snapshot, and with some between them. It reports whether it
// has read them all.
func (w *backupWriter) fromBase(ctx context.Context, c block.Chunk, want blockBitmap, got func(int, []byte)) bool {
	d, ok := w.disk.(BaseDisk)
	if !ok {
		return false
	}
	buffer := make([]byte, baseReadBlocks*block.Size)
	for from := 0; from < block.BlocksPerChunk; from++ {
		if !want.has(from) {
			continue
		}
		last := min(from+baseReadBlocks, block.BlocksPerChunk) - 1
		for !want.has(last) {
			last--
		}
		p, off := buffer[:(last+1-from)*block.Size], block.Offset(c, block.Index(from))
		// Only the object knows what it holds beyond the end of the snapshot.
		if off+int64(len(p)) > w.base.SizeBytes || d.ReadBase(ctx, p, off) != nil {
			return false
		}
		for i := from; i <= last; i++ {
			got(i, blockAt(p, i-from))
		}
		from = last
	}
	return true
}
