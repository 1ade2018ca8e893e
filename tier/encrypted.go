package tier

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/seal"
)

// sealedDir holds all objects of an encrypted store. Builds that cannot decrypt do not look there, so they take
// nothing for damaged or orphaned.
const sealedDir = "encrypted.firn/"

// Encryption says how a store is encrypted. The zero value is for a plain store.
type Encryption struct {
	// Keys are the user's keys. The first one encrypts a new store.
	Keys []seal.Key
	// Founded, if set, is told that key when it does.
	Founded func(seal.ID)
}

// KeyedBucket is a Bucket that encrypts if it has keys. It refuses a store of the other sort: an encrypted one if it
// has no key that fits, and a plain one if it has keys. Such an error is of kind Denied, and so never looks like a
// loss. Names, offsets and sizes are those of the content. Get fails with kind Corrupt for what Put has not stored
// under that name.
type KeyedBucket struct {
	raw Bucket
	Encryption
	// orPlain accepts a plain store in spite of the keys.
	orPlain bool
	// loading is a lock whose waiters can give up. Its holder may set ring.
	loading chan struct{}
	ring    atomic.Pointer[keyRing]
	// used has the ids of the data keys that Put has sealed with.
	used sync.Map
}

// Keyed returns b with an encryption. It does not connect. An empty store becomes encrypted by the first Put.
func Keyed(b Bucket, e Encryption) *KeyedBucket {
	return &KeyedBucket{raw: b, Encryption: e, loading: make(chan struct{}, 1)}
}

// UseKeys gives s an encryption. The store that s replaces may be plain. Call it before s is used.
func (s *Store) UseKeys(e Encryption) {
	own := &s.bucket
	if m := s.migrating; m != nil {
		from := Keyed(m.from.bucket, Encryption{Keys: e.Keys})
		own, m.from.bucket, from.orPlain = &m.Bucket, from, true
	}
	s.keyed = Keyed(*own, e)
	*own = s.keyed
}

// checkKeys reads the store's keys again, so that a removed or lost one is noticed before the next start. A plain
// store that has shown its id stays plain.
func (s *Store) checkKeys(ctx context.Context) error {
	if s.keyed == nil || len(s.keyed.Keys) == 0 && s.known.Load() != nil {
		return nil
	}
	_, err := s.keyed.reload(ctx, s.keyed.ring.Load(), false)
	return err
}

// current returns the ring, and loads it if need be. With found, an empty store becomes encrypted.
func (b *KeyedBucket) current(ctx context.Context, found bool) (*keyRing, error) {
	if r := b.ring.Load(); r != nil {
		return r, nil
	}
	return b.reload(ctx, nil, found)
}

// reload replaces the ring stale, unless another call has. After an error, the old ring stays and serves reads.
func (b *KeyedBucket) reload(ctx context.Context, stale *keyRing, found bool) (*keyRing, error) {
	select {
	case b.loading <- struct{}{}:
		defer func() { <-b.loading }()
	case <-ctx.Done():
		return nil, block.Wrap(block.Unavailable, context.Cause(ctx), "%s does not answer", b)
	}
	if r := b.ring.Load(); r != stale {
		return r, nil
	}
	r, err := b.load(ctx)
	if err == nil && r.empty() && found {
		r, err = b.found(ctx)
	}
	if err == nil && !r.empty() {
		b.ring.Store(r)
	}
	return r, err
}

// changing returns the ring for a change of an object. That takes all data keys, and is never one of a wrapped key.
func (b *KeyedBucket) changing(ctx context.Context, name string, found bool) (*keyRing, error) {
	if strings.HasPrefix(sealedDir+name+"/", keysDir) {
		return nil, block.Errorf(block.Invalid, "%s belongs to the keys of the store", name)
	}
	r, err := b.current(ctx, found)
	if err != nil {
		return nil, err
	}
	return r, r.lacks
}

// Put implements Bucket.
func (b *KeyedBucket) Put(ctx context.Context, name string, p []byte) error {
	r, err := b.changing(ctx, name, true)
	if err == nil && !r.plain {
		b.used.Store(r.data[0].ID(), nil)
		p, err = r.data[0].Seal(name, p)
	}
	if err != nil {
		return err
	}
	return b.raw.Put(ctx, r.dir()+name, p)
}

// ConfirmKeys returns an error unless the store still has each data key that Put has used. Reading an object back
// does not show that, since b remembers the keys.
func (b *KeyedBucket) ConfirmKeys(ctx context.Context) error {
	l, err := listKeys(ctx, b.raw)
	for id := range b.used.Range {
		if err == nil && !slices.ContainsFunc(l.dataIDs, func(listed seal.ID) bool { return listed == id }) {
			err = block.Errorf(block.Denied,
				"%s no longer has the data key %s, so nobody could read what was just stored: see that the right disk is mounted, or put %s back from a copy",
				b, id, keysDir)
		}
	}
	return err
}

// Delete implements Bucket.
func (b *KeyedBucket) Delete(ctx context.Context, name string) error {
	r, err := b.changing(ctx, name, false)
	if err != nil {
		return err
	}
	return b.raw.Delete(ctx, r.dir()+name)
}

// sealedReads is how many times a range or a wrapped key that fails authentication is read at most.
const sealedReads = 3

// Get implements Bucket, with one request. Its callers never see damaged bytes, so it is Get that tells damage in
// transit from damage in the store, which gives the same wrong bytes twice.
func (b *KeyedBucket) Get(ctx context.Context, name string, off, n int64) ([]byte, error) {
	r, err := b.current(ctx, false)
	if err != nil {
		return nil, err
	}
	if r.plain {
		return b.raw.Get(ctx, name, off, n)
	}
	from, length := seal.Range(off, n)
	var seen []uint32
	for range sealedReads {
		p, err := b.raw.Get(ctx, sealedDir+name, from, length)
		if err != nil || len(p) == 0 && from > 0 {
			return nil, err
		}
		content, err := b.open(ctx, name, p, off, n)
		if !errors.Is(err, block.Corrupt) {
			return content, err
		}
		crc := block.CRC(p)
		if slices.Contains(seen, crc) {
			return nil, block.Wrap(block.Corrupt, err, "%s", sealedDir+name)
		}
		seen = append(seen, crc)
	}
	return nil, block.Errorf(block.Unavailable,
		"%s gives other bytes each time that %s is read; something between it and Firn may damage them", b, name)
}

// open decrypts p with the data key that it names. Another first writer may have added that key lately.
func (b *KeyedBucket) open(ctx context.Context, name string, p []byte, off, n int64) ([]byte, error) {
	id, err := seal.SealedBy(p)
	r := b.ring.Load()
	for again := 2; err == nil; again-- { // the first reload may be another call's, which began too early
		if key, ok := r.key(id); ok {
			return key.Open(name, p, off, n)
		}
		if again == 0 {
			return nil, block.Errorf(block.Denied,
				"%s: %s needs the data key %s, which --store-key does not unlock: give all keys of the store, put back what %s has lost, or remove the object if it is from another store",
				b, sealedDir+name, id, keysDir)
		}
		r, err = b.reload(ctx, b.ring.Load(), false)
	}
	return nil, err
}

// List implements Bucket. It leaves out the wrapped keys.
func (b *KeyedBucket) List(ctx context.Context, folder string, each func(Item) bool) error {
	r, err := b.current(ctx, false)
	if err != nil {
		return err
	}
	if r.plain {
		return b.raw.List(ctx, folder, each)
	}
	return b.raw.List(ctx, sealedDir+folder, func(item Item) bool {
		hidden := isOfKeys(item.Name)
		item.Name, item.Size = strings.TrimPrefix(item.Name, sealedDir), seal.ContentSize(item.Size)
		return hidden || each(item)
	})
}

// Next implements Bucket.
func (b *KeyedBucket) Next(ctx context.Context, folder, after string, max int) ([]string, error) {
	r, err := b.current(ctx, false)
	if err != nil {
		return nil, err
	}
	if after != "" {
		after = r.dir() + after
	}
	names, err := b.raw.Next(ctx, r.dir()+folder, after, max)
	for i, name := range names {
		names[i] = strings.TrimPrefix(name, r.dir())
	}
	return names, err
}

// Heard implements Bucket.
func (b *KeyedBucket) Heard() uint64 { return b.raw.Heard() }

func (b *KeyedBucket) String() string { return b.raw.String() }
