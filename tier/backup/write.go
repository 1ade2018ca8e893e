package backup

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"math/bits"
	"slices"
	"strings"
	"sync"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

// Disk is the snapshot that a backup is made of. Ranges are in bytes, ascending, and may reach beyond
// what was asked for. Read is called concurrently.
type Disk interface {
	// Data calls the callback for each range that may hold something other than zeros.
	Data(ctx context.Context, from, to int64, each func(from, to int64)) error
	// Changes calls the callback for each range that may differ from the base backup, on which the new backup
	// builds. It returns an error of kind NotFound if the changes are unknown.
	Changes(ctx context.Context, from, to int64, each func(from, to int64)) error
	// Read fills p from off, within the size of the disk.
	Read(ctx context.Context, p []byte, off int64) error
}

const (
	// markEvery is how often a backup marks itself as running, and aliveFor is how long a mark is
	// valid. The difference allows for clock skew and for outages of the store.
	markEvery = time.Hour
	aliveFor  = 24 * time.Hour
)

// Begin marks the backup id of a volume as running, and records its base, if any. From then on, no other
// process removes the objects that the backup needs.
func (s *Store) Begin(ctx context.Context, v block.VolumeID, id ID, base *Manifest) error {
	e := Entry{Volume: v, ID: id, Taken: s.now()}
	if base != nil {
		e.base = base.ID
	}
	return s.put(ctx, folderOf(v)+running+e.stamped()+"-"+e.base.String(), []byte("a backup runs\n"))
}

// Abandon records that a backup has failed after Begin. The snapshot of its base backup then no longer has to be
// kept for it. Without Abandon, the backup counts as running for aliveFor.
func (s *Store) Abandon(ctx context.Context, v block.VolumeID, id ID) error {
	e := Entry{ID: id, Taken: s.now()}
	return s.bucket.Put(ctx, folderOf(v)+removed+e.stamped(), []byte("this backup has failed\n"))
}

// isAlive reports whether e, a running mark or a removal note, is no older than aliveFor. A backup that died
// counts as running until its last mark has reached that age.
func (s *Store) isAlive(e Entry) bool { return s.now().Sub(e.Taken) <= aliveFor }

// bitmap has a bit for each block of a chunk.
type bitmap [block.BlocksPerChunk / 64]uint64

func (b *bitmap) set(i int)      { b[i/64] |= 1 << (i % 64) }
func (b *bitmap) has(i int) bool { return b[i/64]>>(i%64)&1 == 1 }
func (b *bitmap) empty() bool    { return *b == bitmap{} }

// bytes returns the size of the blocks whose bits are set.
func (b *bitmap) bytes() (n int64) {
	for _, word := range b {
		n += int64(bits.OnesCount64(word)) * block.Size
	}
	return n
}

// writing is a backup that is being written.
type writing struct {
	*Store
	m    *Manifest
	base *Manifest
	disk Disk
	// compare is set if the changes since base are unknown, so all data must be compared.
	compare  bool
	progress func(done, all int64)
	// resumed are the interrupted backups whose objects are reused.
	resumed []ID

	buffers chan []byte

	mu     sync.Mutex
	done   int64
	all    int64
	marked time.Time
}

// Write makes the backup that m describes, for which Begin was called. It stores the data that differ
// from base, or everything if base is nil, and completes m. It reuses objects from interrupted backups.
// progress is called with the bytes done so far and the total to be read.
func (s *Store) Write(ctx context.Context, m, base *Manifest, disk Disk, progress func(done, all int64)) error {
	w := &writing{Store: s, m: m, base: base, disk: disk, progress: progress, marked: s.now(),
		buffers: make(chan []byte, workers)}
	for range workers {
		w.buffers <- nil
	}
	m.Format, m.Tables, m.StoredBytes, m.ReusedBytes = formatVersion, nil, 0, 0
	err := s.number(ctx, m, base)
	if err != nil {
		return err
	}
	if w.resumed, err = w.unfinished(ctx); err != nil {
		return err
	}
	if err := w.protect(ctx); err != nil {
		return err
	}
	need := make([]bitmap, PartChunks)
	for part := range parts(m.SizeBytes) {
		if err := w.mark(ctx, part, need); err != nil {
			return err
		}
		for i := range need {
			w.all += need[i].bytes()
		}
	}
	for part := range parts(m.SizeBytes) {
		if err := w.part(ctx, part, need); err != nil {
			return err
		}
	}
	if err := each(ctx, parts(m.SizeBytes), w.check); err != nil {
		return err
	}
	p, err := m.encode()
	if err != nil {
		return err
	}
	return s.put(ctx, folderOf(m.Volume)+manifests+Entry{ID: m.ID, Taken: m.Taken}.stamped(), p)
}

// mark sets the bits of the blocks of a part that may have to be stored.
func (w *writing) mark(ctx context.Context, part int, need []bitmap) error {
	clear(need)
	begin := int64(part) * partBytes
	end := min(begin+partBytes, w.m.SizeBytes)
	set := func(from, to int64) {
		from, to = max(from, begin)-begin, min(to, end)-begin
		for b := from / block.Size; b*block.Size < to; b++ {
			need[b/block.BlocksPerChunk].set(int(b % block.BlocksPerChunk))
		}
	}
	if w.base != nil && !w.compare {
		err := w.disk.Changes(ctx, begin, end, set)
		if err == nil || !errors.Is(err, block.NotFound) {
			return err
		}
		w.compare = true
		clear(need)
	}
	return w.disk.Data(ctx, begin, end, set)
}

// part stores a part's objects, and then its table.
func (w *writing) part(ctx context.Context, part int, need []bitmap) (err error) {
	if err := w.mark(ctx, part, need); err != nil {
		return err
	}
	chunks := chunksOf(w.m.SizeBytes, part)
	table, lost := make(Table, chunks), map[int]bool{}
	if w.base != nil {
		old, err := w.table(ctx, w.base, part)
		if err == nil {
			copy(table, old)
			lost, err = w.lost(ctx, part, table)
		} else if isDamage(err) {
			// The store has lost the table, so store all data of this part again.
			err = w.disk.Data(ctx, int64(part)*partBytes, min(int64(part+1)*partBytes, w.m.SizeBytes),
				func(from, to int64) {
					for c := from / block.ChunkBytes; c*block.ChunkBytes < to; c++ {
						if i := int(c) - part*PartChunks; i >= 0 && i < chunks {
							lost[i] = true
						}
					}
				})
		}
		if err != nil {
			return err
		}
	}
	var todo []int
	for i := range chunks {
		if !need[i].empty() || lost[i] || w.compare && len(table[i]) > 0 {
			todo = append(todo, i)
		}
	}
	var sent *receipts
	if len(todo) > 0 {
		if sent, err = w.receiptsOf(ctx, part); err != nil {
			return err
		}
		defer func() {
			if err != nil || part < parts(w.m.SizeBytes)-1 {
				w.lastReceipt(ctx, sent)
			}
		}()
	}
	err = each(ctx, len(todo), func(ctx context.Context, n int) (err error) {
		i := todo[n]
		c := block.Chunk(part*PartChunks + i)
		old, bytes := table[i], need[i].bytes()
		if lost[i] {
			old = nil
		}
		table[i], err = w.chunk(ctx, sent, c, &need[i], old, lost[i])
		if err == nil {
			err = w.advance(ctx, bytes)
		}
		return err
	})
	if err != nil {
		return err
	}
	p := table.encode()
	if p == nil {
		return nil
	}
	w.m.Tables = append(w.m.Tables, TableRef{Part: part, Bytes: len(p), SHA256: sum(p)})
	return w.put(ctx, tableName(w.m.Volume, w.m.ID, part), p)
}

// advance reports progress, and periodically renews the mark that the backup is running.
func (w *writing) advance(ctx context.Context, bytes int64) error {
	w.mu.Lock()
	w.done += bytes
	w.progress(w.done, max(w.all, w.done))
	due := w.now().Sub(w.marked) > markEvery
	if due {
		w.marked = w.now()
	}
	w.mu.Unlock()
	if !due {
		return nil
	}
	if err := w.Begin(ctx, w.m.Volume, w.m.ID, w.base); err != nil {
		return err
	}
	return w.protect(ctx)
}

// lost returns the chunks for which table t lists an object that is missing from the store.
func (w *writing) lost(ctx context.Context, part int, t Table) (map[int]bool, error) {
	there := map[string]bool{}
	out := map[int]bool{}
	if !slices.ContainsFunc(t, func(o []Object) bool { return len(o) > 0 }) {
		return out, nil
	}
	folder := partOf(w.m.Volume, part)
	names, err := insist(ctx, w.Store, func() ([]string, error) { return w.list(ctx, folder) })
	if err != nil {
		return nil, err
	}
	for _, name := range names {
		there[name] = true
	}
	for i, objects := range t {
		for _, o := range objects {
			name := objectName(w.m.Volume, block.Chunk(part*PartChunks+i), o.Backup)
			if there[strings.TrimPrefix(name, folder)] || out[i] {
				continue
			}
			// A listing may be stale, so confirm with a read that the object is missing.
			_, err := insist(ctx, w.Store, func() ([]byte, error) { return w.bucket.Get(ctx, name, 0, 1) })
			if errors.Is(err, block.NotFound) {
				out[i] = true
			} else if err != nil {
				return nil, err
			}
		}
	}
	return out, nil
}

// check makes sure that the store has all objects of a part.
func (w *writing) check(ctx context.Context, part int) error {
	t, err := w.table(ctx, w.m, part)
	if err != nil {
		return err
	}
	lost, err := w.lost(ctx, part, t)
	if err == nil && len(lost) > 0 {
		err = block.Errorf(block.Unavailable,
			"%s has lost objects of %d %s while the backup was made: repeat it, and look at who deletes there",
			w, len(lost), map[bool]string{true: "chunk", false: "chunks"}[len(lost) == 1])
	}
	return err
}

// chunk stores the changed blocks of a chunk, and returns the chunk's objects. The slice old holds the chunk's
// objects in the base backup, and the bitmap need marks the blocks that may have changed since. If whole is
// true, all blocks are stored.
func (w *writing) chunk(ctx context.Context, sent *receipts, c block.Chunk, need *bitmap, old []Object,
	whole bool) ([]Object, error) {
	data := <-w.buffers
	if data == nil {
		data = make([]byte, block.ChunkBytes)
	}
	defer func() { w.buffers <- data }()
	if w.compare && len(old) > 0 {
		before := make([]byte, block.ChunkBytes)
		if err := w.load(ctx, data, c, nil); err != nil {
			return nil, err
		}
		err := w.content(ctx, w.m.Volume, c, old, before)
		switch {
		case err != nil && isDamage(err):
			whole = true
		case err != nil:
			return nil, err
		}
		*need = bitmap{}
		for i := range block.BlocksPerChunk {
			if !bytes.Equal(blockAt(data, i), blockAt(before, i)) {
				need.set(i)
			}
		}
		if !whole && need.empty() {
			return old, nil
		}
	}
	if !whole && len(old) >= MaxObjects {
		var err error
		if old, err = w.merge(ctx, c, need, old); err != nil {
			return nil, err
		}
		whole = len(old) == 0
	}
	if whole {
		need, old = nil, nil
	}
	if err := w.load(ctx, data, c, need); err != nil {
		return nil, err
	}
	object := block.ColdChunk{Cluster: w.m.Cluster, Volume: w.m.Volume, Chunk: c}
	n := 0
	for i := range block.BlocksPerChunk {
		p := blockAt(data, i)
		// Without older objects, zero blocks can be omitted: a block that is in no object reads as zero.
		if need != nil && !need.has(i) || len(old) == 0 && isZero(p) {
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
	if n == 0 {
		return old, nil
	}
	object.Data = data[:n*block.Size]
	object.CRCs = block.AppendCRCs(nil, object.Data)
	p, _, err := tier.Encode(&object)
	if err != nil {
		return nil, err
	}
	o, err := w.store(ctx, sent, c, p)
	return append([]Object{o}, old...), err
}

// merge makes room for another object of a chunk. It marks the blocks of the newest objects in the bitmap need,
// so that they are stored again in the new object, and returns the objects that remain. If none remains, the
// chunk must be stored whole. The newest object is always merged. An older object is merged only if all newer
// data together are at least as large as that object, so that a small change seldom causes the whole chunk to be
// stored.
func (w *writing) merge(ctx context.Context, c block.Chunk, need *bitmap, old []Object) ([]Object, error) {
	n, newer := 1, need.bytes()+int64(old[0].Bytes)
	for ; n < len(old) && int64(old[n].Bytes) <= newer; n++ {
		newer += int64(old[n].Bytes)
	}
	if n == len(old) {
		return nil, nil
	}
	for _, o := range old[:n] {
		got, err := w.object(ctx, w.m.Volume, c, o)
		if isDamage(err) {
			return nil, nil
		}
		if err != nil {
			return nil, err
		}
		for _, r := range got.Runs {
			for i := range int(r.Count) {
				need.set(int(r.Block) + i)
			}
		}
	}
	return old[n:], nil
}

// footerCRC returns the checksum at the end of an object. It covers the checksums of all its blocks.
func footerCRC(p []byte) uint32 { return binary.LittleEndian.Uint32(p[len(p)-4:]) }

func blockAt(p []byte, i int) []byte { return p[i*block.Size : (i+1)*block.Size] }

var zeros [block.Size]byte

func isZero(p []byte) bool { return bytes.Equal(p, zeros[:]) }

// load reads blocks of a chunk into their places in p: those marked in the bitmap need, or all if the bitmap is
// nil. Bytes beyond the end of the disk are zeroed.
func (w *writing) load(ctx context.Context, p []byte, c block.Chunk, need *bitmap) error {
	begin := block.Offset(c, 0)
	size := int(min(block.ChunkBytes, w.m.SizeBytes-begin))
	clear(p[size:])
	for i := 0; i*block.Size < size; {
		from := i
		for i*block.Size < size && (need == nil || need.has(i)) {
			i++
		}
		if i == from {
			i++
			continue
		}
		part := p[from*block.Size : min(i*block.Size, size)]
		if err := w.disk.Read(ctx, part, begin+int64(from)*block.Size); err != nil {
			return err
		}
	}
	return nil
}

// Superseded returns the backups of a volume whose snapshots are no longer needed. The argument held lists the
// backups that still have a snapshot. A snapshot is needed if it belongs to the newest finished backup in that
// list, to a running backup, or to the base of a running backup. Backups of other stores are not returned.
//
// The result silent lists the running backups that began more than markEvery ago, and so should be reading their
// snapshots by now. If such a snapshot has no reader, its backup was killed: remove the snapshot, and call
// Superseded again without that backup.
func (s *Store) Superseded(ctx context.Context, v block.VolumeID, held []ID) (out, silent []ID, err error) {
	finished, err := s.History(ctx, v)
	if err != nil {
		return nil, nil, err
	}
	marks, err := s.entries(ctx, v, running)
	if err != nil {
		return nil, nil, err
	}
	over, err := s.entries(ctx, v, removed)
	if err != nil {
		return nil, nil, err
	}
	needed := map[ID]bool{}
	for _, e := range slices.Backward(finished) {
		if slices.Contains(held, e.ID) {
			needed[e.ID] = true
			break
		}
	}
	begun := map[ID]bool{}    // began more than markEvery ago
	for _, e := range marks { // oldest first
		if s.now().Sub(e.Taken) > markEvery {
			begun[e.ID] = true
		}
		if has(finished, e.ID) || has(over, e.ID) || !s.isAlive(e) || begun[e.ID] && !slices.Contains(held, e.ID) {
			continue
		}
		if begun[e.ID] && !slices.Contains(silent, e.ID) {
			silent = append(silent, e.ID)
		}
		needed[e.ID], needed[e.base] = true, true
	}
	for _, id := range held {
		if !needed[id] && (has(finished, id) || has(marks, id)) {
			out = append(out, id)
		}
	}
	return out, silent, nil
}
