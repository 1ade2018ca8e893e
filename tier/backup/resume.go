package backup

import (
	"context"
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

// A backup writes receipts that list the SHA-256 of each object that it has stored. If it is
// interrupted, the next backup takes its own snapshot, and reuses each object that is identical to the
// one it would store. The CRCs in an object's footer cannot show that objects are identical: blocks
// that end with their own CRC, as in some file systems, all have the same CRC.
const (
	receiptPrefix = "receipt"
	// A receipt is written when any of these is reached: bytes stored, objects stored, or time.
	receiptBytes   = 64 << 20
	receiptObjects = 1024
	receiptEvery   = time.Minute
	// receiptTime limits how long a backup that has failed tries to write its last receipt.
	receiptTime = 5 * time.Second
	// resumeFor is how long a backup's objects may be reused after it last marked itself as running.
	// Prune keeps the objects for aliveFor. The difference allows for clock skew, and for the time needed
	// to renew the mark.
	resumeFor = 20 * time.Hour
	// maxResumed limits the number of interrupted backups whose objects one backup reuses.
	maxResumed = 16
)

type digest = [sha256.Size]byte

// unfinished returns the backups whose objects may be reused, newest first. Those backups may still be running.
// It omits backups that a finished backup has already built on. Otherwise each new backup would renew their
// marks (see protect), and they would never expire.
func (w *backupWriter) unfinished(ctx context.Context) (out []ID, err error) {
	marks, err := insist(ctx, w.Store, func() ([]Entry, error) { return w.entries(ctx, w.m.Volume, running) })
	if err != nil {
		return nil, err
	}
	finished, err := insist(ctx, w.Store, func() ([]Entry, error) { return w.entries(ctx, w.m.Volume, manifests) })
	if err != nil {
		return nil, err
	}
	skip := map[ID]bool{w.m.ID: true}
	for _, e := range marks {
		if has(finished, e.ID) {
			skip[e.ID], skip[e.base] = true, true
		}
	}
	for _, e := range slices.Backward(marks) {
		if !skip[e.ID] && w.now().Sub(e.Taken) <= resumeFor && len(out) < maxResumed {
			skip[e.ID], out = true, append(out, e.ID)
		}
	}
	return out, nil
}

// protect keeps Prune from deleting the objects of the resumed backups, for the duration aliveFor. It writes two
// marks for each of them. One marks the resumed backup as running, which protects it while it has no manifest.
// The other names it as a base of the backup being written, which protects it if it gets a manifest.
func (w *backupWriter) protect(ctx context.Context) error {
	for _, id := range w.resumed {
		if err := w.Begin(ctx, w.m.Volume, w.m.ID, &Manifest{ID: id}); err != nil {
			return err
		}
		if err := w.Begin(ctx, w.m.Volume, id, nil); err != nil {
			return err
		}
	}
	return nil
}

// partReceipts holds what is known about the objects in one part.
type partReceipts struct {
	part int
	// earlier maps an object's digest to the backup that stored it. `there` is what was
	// in the part's folder when work on the part began. Neither field changes afterwards.
	earlier map[digest]ID
	there   partListing

	mu sync.Mutex
	// pending holds the digests that are in no receipt yet, and bytes is the size of their objects.
	pending []byte
	bytes   int
	since   time.Time
	written int
}

// receiptsOf reads the receipts that the resumed backups have left in a part. A damaged receipt is
// harmless: its digests match no object.
func (w *backupWriter) receiptsOf(ctx context.Context, part int) (*partReceipts, error) {
	r := &partReceipts{part: part, earlier: map[digest]ID{}, since: w.now()}
	if len(w.resumed) == 0 {
		return r, nil
	}
	folder := partOf(w.m.Volume, part)
	var err error
	if r.there, err = w.listPart(ctx, part); err != nil {
		return nil, err
	}
	names := slices.Sorted(maps.Keys(r.there))
	return r, each(ctx, len(names), func(ctx context.Context, i int) error {
		kind, of, _ := strings.Cut(names[i], "-")
		var id ID
		if !strings.HasPrefix(kind, receiptPrefix) || id.UnmarshalText([]byte(of)) != nil ||
			!slices.Contains(w.resumed, id) {
			return nil
		}
		p, err := insist(ctx, w.Store, func() ([]byte, error) {
			return w.bucket.Get(ctx, folder+names[i], 0, receiptObjects*sha256.Size)
		})
		if isBad(err) {
			return nil
		}
		r.mu.Lock()
		defer r.mu.Unlock()
		for ; len(p) >= sha256.Size && len(r.earlier) < maxResumed*PartChunks; p = p[sha256.Size:] {
			r.earlier[digest(p)] = id
		}
		return err
	})
}

// store puts b.object into the store, unless a resumed backup has already stored it.
func (w *backupWriter) store(ctx context.Context, r *partReceipts, c block.Chunk, b *chunkBuffers) (Object, error) {
	p := b.object
	ctx, hash := tier.Hashed(ctx, p)
	o := Object{Backup: w.m.ID, Bytes: uint32(len(p)), CRC: footerCRC(p)}
	if id, sent := r.earlier[hash]; sent {
		earlier := Object{Backup: id, Bytes: o.Bytes, CRC: o.CRC}
		if err := w.usable(ctx, r.there, c, earlier); err == nil {
			w.count(&w.m.ReusedBytes, len(p))
			return earlier, nil
		} else if !isBad(err) {
			return o, err
		}
	}
	if err := w.paceUpload(ctx, len(p)); err != nil {
		return o, err
	}
	_, err := insist(ctx, w.Store, func() (_ struct{}, err error) {
		if err = w.bucket.Put(ctx, objectName(w.m.Volume, c, w.m.ID), p); err != nil {
			b.object = nil // that attempt may go on, and must not store the next chunk under this name
		}
		return struct{}{}, err
	})
	if err != nil {
		return o, err
	}
	w.count(&w.m.StoredBytes, len(p))
	r.mu.Lock()
	r.pending, r.bytes = append(r.pending, hash[:]...), r.bytes+len(p)
	var name string
	var receipt []byte
	if r.bytes >= receiptBytes || len(r.pending) >= receiptObjects*sha256.Size || w.now().Sub(r.since) >= receiptEvery {
		name, receipt = w.nextReceipt(r)
	}
	r.mu.Unlock()
	if receipt == nil {
		return o, nil
	}
	return o, w.put(ctx, name, receipt)
}

func (w *backupWriter) count(sum *int64, bytes int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	*sum += int64(bytes)
}

// nextReceipt removes the pending digests from r, and returns them as the name and content of a receipt.
// The caller holds r.mu.
func (w *backupWriter) nextReceipt(r *partReceipts) (name string, p []byte) {
	name = fmt.Sprintf("%s%s%d-%s", partOf(w.m.Volume, r.part), receiptPrefix, r.written, w.m.ID)
	p, r.pending, r.bytes, r.since = r.pending, nil, 0, w.now()
	r.written++
	return name, p
}

// lastReceipt writes a part's pending digests, even after an interrupt. If that fails, the next backup
// merely reuses fewer objects.
func (w *backupWriter) lastReceipt(ctx context.Context, r *partReceipts) {
	r.mu.Lock()
	name, p := w.nextReceipt(r)
	r.mu.Unlock()
	if p != nil {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), receiptTime)
		defer cancel()
		_ = w.bucket.Put(ctx, name, p)
	}
}
