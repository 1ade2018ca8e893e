package backup

import (
	"bytes"
	"context"
	"encoding/binary"

	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

// This file turns the changes of one chunk into an object.

// writerCacheBytes gives a backup's Reader room for the footers of the chunks in progress.
const writerCacheBytes = 8 << 20

// chunkReads is how many of the scattered changes of a chunk are read at the same time.
const chunkReads = 4

// chunkBuffers is the memory of one worker.
type chunkBuffers struct{ data, object []byte }

// chunk stores the changed blocks of a chunk, and returns the chunk's objects. The slice old holds the chunk's
// objects in the base backup. If whole is true, they are not usable, and all blocks are stored.
func (w *backupWriter) chunk(ctx context.Context, sent *partReceipts, c block.Chunk, change changedBlocks, old []Object,
	whole bool) ([]Object, error) {
	left := w.m.SizeBytes - block.Offset(c, 0)
	inside := blocks(0, (left+block.Size-1)/block.Size)
	zero := change.zero.without(change.data)
	if inside.without(zero).empty() {
		return nil, nil
	}
	b := <-w.buffers
	defer func() { w.buffers <- b }()
	if b.data == nil {
		b.data = make([]byte, block.ChunkBytes)
	} else if change.data != inside || left < block.ChunkBytes {
		clear(b.data)
	}
	if err := w.load(ctx, b.data, c, change.data); err != nil {
		return nil, err
	}
	known := change.data.with(zero).within(inside) // b.data is right for these blocks only
	need, rest, err := inside, []heldObject(nil), error(nil)
	if !whole {
		need, rest, err = w.reduce(ctx, c, b.data, known, inside, old)
	}
	if isBad(err) {
		need, rest = inside, nil
		w.mu.Lock()
		w.again.add(err)
		w.mu.Unlock()
	} else if err != nil {
		return nil, err
	}
	if !need.without(zero.without(blocksIn(rest))).empty() {
		need, rest = merge(need, rest, w.mostObjects())
	}
	if err := w.load(ctx, b.data, c, need.without(known)); err != nil {
		return nil, err
	}
	var objects []Object
	for _, o := range rest {
		objects = append(objects, o.Object)
	}
	if err := w.pack(c, b, need, blocksIn(rest)); len(b.object) == 0 || err != nil {
		return objects, err
	}
	o, err := w.store(ctx, sent, c, b)
	return append([]Object{o}, objects...), err
}

// reduce returns those of the written blocks of data that must be stored, and the objects of old that still count
// then. isBad holds for the error if one of old is not usable.
func (w *backupWriter) reduce(ctx context.Context, c block.Chunk, data []byte, written, inside blockBitmap,
	old []Object) (need blockBitmap, rest []heldObject, err error) {
	if need = written; w.compare && len(old) > 0 {
		need, err = w.differing(ctx, c, data, old)
		if need = need.within(inside); err != nil {
			return need, nil, err
		}
	}
	if need.empty() && len(old) == 1 {
		return need, []heldObject{{Object: old[0]}}, nil
	}
	all, err := w.counting(ctx, c, old, inside)
	if err != nil {
		return need, nil, err
	}
	for _, o := range all {
		if !w.compare {
			same, err := w.unchanged(ctx, c, data, need, o.source)
			if err != nil {
				return need, nil, err
			}
			need = need.without(same)
		}
		if o.source.blocks = o.source.blocks.without(need); !o.source.blocks.empty() {
			rest = append(rest, o)
		}
	}
	return need, rest, nil
}

// differing returns the blocks in which data differ from a chunk with these objects. It reads all of them, and so finds
// any damage.
func (w *backupWriter) differing(ctx context.Context, c block.Chunk, data []byte, objects []Object) (out blockBitmap,
	err error) {
	before := make([]byte, block.ChunkBytes)
	if err := w.content(ctx, w.m.Volume, c, objects, before); err != nil {
		return out, err
	}
	for i := range block.BlocksPerChunk {
		if !bytes.Equal(blockAt(data, i), blockAt(before, i)) {
			out.set(i)
		}
	}
	return out, nil
}

// pack makes b.object of those blocks of b.data that are in need. It is empty if there are none. Zeros are left out
// unless they hide a block of older objects: a block that is in no object reads as zero. pack overwrites b.data.
func (w *backupWriter) pack(c block.Chunk, b *chunkBuffers, need, older blockBitmap) (err error) {
	data := b.data
	object := block.ColdChunk{Cluster: w.m.Cluster, Volume: w.m.Volume, Chunk: c}
	n := 0
	for i := range block.BlocksPerChunk {
		p := blockAt(data, i)
		if !need.has(i) || !older.has(i) && isZero(p) {
			continue
		}
		last := len(object.Runs) - 1
		if i%block.MaxExtentBlocks > 0 && last >= 0 &&
			int(object.Runs[last].Block)+int(object.Runs[last].Count) == i {
			object.Runs[last].Count++
		} else {
			object.Runs = append(object.Runs, block.ColdRun{Block: block.Index(i), Count: 1})
		}
		copy(blockAt(data, n), p)
		n++
	}
	if b.object = b.object[:0]; n == 0 {
		return nil
	}
	object.Data = data[:n*block.Size]
	object.CRCs = block.AppendCRCs(nil, object.Data)
	b.object, _, err = tier.EncodeInto(b.object, &object)
	return err
}

// footerCRC returns the checksum at the end of an object. It covers the checksums of all its blocks.
func footerCRC(p []byte) uint32 { return binary.LittleEndian.Uint32(p[len(p)-4:]) }

func blockAt(p []byte, i int) []byte { return p[i*block.Size : (i+1)*block.Size] }

var zeros [block.Size]byte

func isZero(p []byte) bool { return bytes.Equal(p, zeros[:]) }

// load reads the blocks of a chunk that are in need into their places in p, up to the end of the disk.
func (w *backupWriter) load(ctx context.Context, p []byte, c block.Chunk, need blockBitmap) error {
	begin := block.Offset(c, 0)
	size := int(min(block.ChunkBytes, w.m.SizeBytes-begin))
	var runs [][2]int // in bytes
	eachGap((size+block.Size-1)/block.Size, func(i int) bool { return !need.has(i) }, func(from, to int) {
		runs = append(runs, [2]int{from * block.Size, min(to*block.Size, size)})
	})
	return eachWith(ctx, chunkReads, len(runs), func(ctx context.Context, i int) error {
		return w.disk.Read(ctx, p[runs[i][0]:runs[i][1]], begin+int64(runs[i][0]))
	})
}
