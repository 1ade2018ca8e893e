package backup

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"firn.io/firn/internal/block"
)

// Disk is the snapshot that a backup is made of. Ranges are in bytes, ascending, and may reach beyond
// what was asked for. Read is called concurrently.
type Disk interface {
	// Data calls the callback for each range that may hold something other than zeros.
	Data(ctx context.Context, from, to int64, each func(from, to int64)) error
	// Changes calls the callback for each range that may differ from the base backup, on which the new backup
	// builds. If zero is set, the range reads as zeros. The error is of kind NotFound if the changes are unknown.
	Changes(ctx context.Context, from, to int64, each func(from, to int64, zero bool)) error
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
	return s.put(ctx, dirOf(v)+running+e.stamped()+"-"+e.base.String(), []byte("a backup runs\n"))
}

// Abandon records that a backup has failed after Begin. The snapshot of its base backup then no longer has to be
// kept for it. Without Abandon, the backup counts as running for aliveFor.
func (s *Store) Abandon(ctx context.Context, v block.VolumeID, id ID) error {
	e := Entry{ID: id, Taken: s.now()}
	return s.bucket.Put(ctx, dirOf(v)+removed+e.stamped(), []byte("this backup has failed\n"))
}

// isAlive reports whether e, a running mark or a removal note, is no older than aliveFor. A backup that died
// counts as running until its last mark has reached that age.
func (s *Store) isAlive(e Entry) bool { return s.now().Sub(e.Taken) <= aliveFor }

// backupWriter is a backup that is being written.
type backupWriter struct {
	*Store
	m    *Manifest
	base *Manifest
	disk Disk
	// compare is set if the changes since base are unknown, so all data must be compared.
	compare  bool
	progress func(done, all int64)
	// resumed are the interrupted backups whose objects are reused.
	resumed []ID
	// again counts the chunks that are stored again, because the objects of base are not usable.
	again lossCounts

	// stored reads the footers and frames of the objects of base.
	stored  *Reader
	buffers chan *chunkBuffers

	mu     sync.Mutex
	done   int64
	all    int64
	marked time.Time
}

// Write makes the backup that m describes, for which Begin was called. It stores the data that differ
// from base, or everything if base is nil, and completes m. It reuses objects from interrupted backups.
// progress is called with the bytes done so far and the total to be read. m.Warnings says what the store had lost.
// On entry, m.Sequence is that of an earlier backup which the store may fail to show, or 0.
func (s *Store) Write(ctx context.Context, m, base *Manifest, disk Disk, progress func(done, all int64)) error {
	w := &backupWriter{Store: s, m: m, base: base, disk: disk, progress: progress, marked: s.now(),
		stored: s.NewReader(m, writerCacheBytes), buffers: make(chan *chunkBuffers, workers)}
	defer w.stored.Close()
	for range workers {
		w.buffers <- &chunkBuffers{}
	}
	m.Format, m.Tables, m.StoredBytes, m.ReusedBytes = formatVersion, nil, 0, 0
	err := s.number(ctx, m, base)
	if err != nil {
		return err
	}
	if err := s.fence(ctx, m.Volume); err != nil {
		return err
	}
	if err := s.borrow(ctx, m, base); err != nil {
		return err
	}
	if w.resumed, err = w.unfinished(ctx); err != nil {
		return err
	}
	if err := w.protect(ctx); err != nil {
		return err
	}
	var todo []int
	for part := range parts(m.SizeBytes) {
		changes, err := w.changes(ctx, part, nil, false)
		if err != nil {
			return err
		}
		for _, c := range changes {
			w.all += c.data.bytes()
		}
		if len(changes) > 0 || w.inherits(part) {
			todo = append(todo, part)
		}
		if err := w.advance(ctx, 0); err != nil {
			return err
		}
	}
	for _, part := range todo {
		if err := w.part(ctx, part); err != nil {
			return err
		}
	}
	w.warn()
	if err := s.renewLoans(ctx, m); err != nil {
		return err
	}
	err = each(ctx, len(m.Tables), func(ctx context.Context, i int) error { return w.check(ctx, m.Tables[i].Part) })
	if err != nil {
		return err
	}
	if err := s.confirmKeys(ctx); err != nil {
		return err
	}
	return w.finish(ctx)
}

// inherits reports whether the base backup has data in a part.
func (w *backupWriter) inherits(part int) (ok bool) {
	if w.base != nil {
		_, ok = w.base.table(part)
	}
	return ok
}

func countChunks(n int) string {
	if n == 1 {
		return "1 chunk"
	}
	return fmt.Sprintf("%d chunks", n)
}

// warn says why data were stored that had not changed.
func (w *backupWriter) warn() {
	if n := w.again.lost; n > 0 {
		w.m.Warnings = append(w.m.Warnings, fmt.Sprintf(
			"%s has lost or damaged what older backups stored of %s of %s; this backup does without it, and `firn backup verify` tells which ones are damaged",
			w, countChunks(n), w.m.Name))
	}
	if n := w.again.archived; n > 0 {
		w.m.Warnings = append(w.m.Warnings, fmt.Sprintf(
			"%s has archived what older backups stored of %s of %s; this backup does without it. Exempt the prefix from the bucket's rules for archiving",
			w, countChunks(n), w.m.Name))
	}
}

// finish stores the manifest, and reads it back (O3).
func (w *backupWriter) finish(ctx context.Context) error {
	p, err := w.m.encode()
	if err != nil {
		return err
	}
	name := dirOf(w.m.Volume) + manifests + Entry{ID: w.m.ID, Taken: w.m.Taken}.stamped()
	if err := w.put(ctx, name, p); err != nil {
		return err
	}
	return notKept("manifest", w.get(ctx, name, len(p), func(got []byte) error {
		if !bytes.Equal(got, p) {
			return damaged("it differs from what was written")
		}
		return nil
	}))
}

// notKept explains the error from reading something back that the store has just accepted.
func notKept(what string, err error) error {
	if isDamage(err) {
		return block.Errorf(block.Unavailable,
			"the store has accepted the backup's %s, but does not give it back (%v): repeat the backup, and check the store",
			what, err)
	}
	return err
}

// part stores a part's objects, and then its table.
func (w *backupWriter) part(ctx context.Context, part int) (err error) {
	table := make(Table, chunksOf(w.m.SizeBytes, part))
	var noTable error
	if w.inherits(part) {
		old, err := w.inherited(ctx, part)
		if err != nil && !isBad(err) {
			return err
		}
		copy(table, old)
		noTable = err
	}
	lost, err := w.unusable(ctx, part, table)
	if err != nil {
		return err
	}
	changes, err := w.changes(ctx, part, table, noTable != nil)
	if err != nil {
		return err
	}
	var todo []int
	for i := range table {
		_, changed := changes[i]
		if changed && noTable != nil {
			lost[i] = noTable
		}
		// The tables of older builds also name objects of which no block counts.
		if changed || lost[i] != nil || len(table[i]) > 1 && w.base.Sequence == 0 {
			todo = append(todo, i)
		}
	}
	w.again.add(lost...)
	var sent *partReceipts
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
		table[i], err = w.chunk(ctx, sent, block.Chunk(part*PartChunks+i), changes[i], table[i], lost[i] != nil)
		if err == nil {
			err = w.advance(ctx, changes[i].data.bytes())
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
	w.lent(table)
	w.m.Tables = append(w.m.Tables, TableRef{Part: part, Bytes: len(p), SHA256: sum(p)})
	return w.put(ctx, tableName(w.m.Volume, w.m.ID, part), p)
}

// advance reports progress, and periodically renews the mark that the backup is running.
func (w *backupWriter) advance(ctx context.Context, bytes int64) error {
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

// check makes sure that the store has the table of a part, and all objects that it names.
func (w *backupWriter) check(ctx context.Context, part int) error {
	t, err := w.table(ctx, w.m, part)
	if err != nil {
		return notKept("table", err)
	}
	why, err := w.unusable(ctx, part, t)
	var found lossCounts
	found.add(why...)
	switch {
	case err != nil:
	case found.lost > 0:
		err = block.Errorf(block.Unavailable,
			"%s has lost objects of %s while the backup was made: repeat it, and look at who deletes there",
			w, countChunks(found.lost))
	case found.archived > 0:
		err = block.Errorf(block.Unavailable,
			"%s has archived objects of %s while the backup was made, so no restore could read them: exempt the prefix from the bucket's rules for archiving",
			w, countChunks(found.archived))
	}
	return err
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
		if s.now().Sub(e.Taken).Abs() > markEvery { // a mark from the future comes from a wrong clock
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
		if !needed[id] && (has(finished, id) || has(marks, id) || has(over, id)) {
			out = append(out, id)
		}
	}
	return out, silent, nil
}
