package tier

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/seal"
)

const (
	// keysDir has an object for each pair of a data key and a user's key.
	keysDir = sealedDir + "keys/"
	// fenceDir looks like the folder of another cluster, so nodes of builds that cannot decrypt refuse the store.
	fenceDir = "00000000-0000-0000-0000-000000000000/"
	// maxKeyObjects limits the objects in keysDir, and maxStoreKeys the users' keys of a store.
	maxKeyObjects = 4096
	maxStoreKeys  = 64
)

func isOfKeys(name string) bool { return strings.HasPrefix(name, keysDir) }

// keyRing is what the user's keys unlock of a store. It never changes.
type keyRing struct {
	plain bool
	// data holds the data keys in the order of their ids. The first one seals. There are several only if several
	// writers have found the store empty.
	data []seal.Key
	// lacks is set if the store has other data keys besides.
	lacks error
	// whole lists the user's keys that unlock all data keys by themselves.
	whole []seal.ID
	keyListing
}

// empty reports whether the store is neither plain nor encrypted yet.
func (r *keyRing) empty() bool { return !r.plain && len(r.data) == 0 }

func (r *keyRing) dir() string {
	if r.plain {
		return ""
	}
	return sealedDir
}

// key returns a data key. r may be nil.
func (r *keyRing) key(id seal.ID) (none seal.Key, ok bool) {
	if r != nil {
		if i := slices.IndexFunc(r.data, func(k seal.Key) bool { return k.ID() == id }); i >= 0 {
			return r.data[i], true
		}
	}
	return none, false
}

// keyListing is the content of keysDir. Its slices are sorted.
type keyListing struct {
	names            []string
	dataIDs, userIDs []seal.ID
}

func wrappedName(data, user seal.ID) string { return fmt.Sprintf("%s%s-%s", keysDir, data, user) }

// wantedNames returns the first wanted names of a folder, up to limit from each of two listings. So one incomplete
// answer hides nothing.
func wantedNames(ctx context.Context, b Bucket, folder string, limit int, wanted func(string) bool) ([]string, error) {
	var names []string
	for range 2 {
		end := len(names) + limit
		err := b.List(ctx, folder, func(item Item) bool {
			if item.Name != folder && wanted(item.Name) {
				names = append(names, item.Name)
			}
			return len(names) < end
		})
		if err != nil {
			return nil, err
		}
	}
	return sortedSet(names), nil
}

func sortedSet[T cmp.Ordered](all []T) []T {
	slices.Sort(all)
	return slices.Compact(all)
}

func listKeys(ctx context.Context, b Bucket) (l keyListing, err error) {
	if l.names, err = wantedNames(ctx, b, keysDir, maxKeyObjects+1, isOfKeys); len(l.names) > maxKeyObjects {
		return l, block.Errorf(block.Denied, "%s has more than %d objects in %s: remove those that Firn has not put there",
			b, maxKeyObjects, keysDir)
	}
	for _, name := range l.names {
		data, user, _ := strings.Cut(strings.TrimPrefix(name, keysDir), "-")
		if seal.ID(data).Valid() && seal.ID(user).Valid() {
			l.dataIDs, l.userIDs = append(l.dataIDs, seal.ID(data)), append(l.userIDs, seal.ID(user))
		}
	}
	l.dataIDs, l.userIDs = sortedSet(l.dataIDs), sortedSet(l.userIDs)
	return l, err
}

// load finds out what sort of store this is, and unlocks it. The past of a bucket opens with the keys that it had
// then, and with those that it has now.
func (b *KeyedBucket) load(ctx context.Context) (*keyRing, error) {
	if address, _, _ := strings.Cut(b.String(), "?"); strings.Contains(address+"/", "/"+sealedDir) {
		return nil, block.Errorf(block.Invalid, "%s is inside an encrypted store: end the URL before %s", b, sealedDir)
	}
	if len(b.Keys) == 0 {
		some, err := wantedNames(ctx, b.raw, sealedDir, 1, func(name string) bool {
			return strings.HasPrefix(name, sealedDir)
		})
		if len(some) > 0 {
			err = block.Errorf(block.Denied,
				"%s is encrypted, and no key was given: name the key's file with --store-key", b)
		}
		return &keyRing{plain: true}, err
	}
	if past, ok := b.raw.(versionedBucket); ok {
		if r, err := Keyed(past.now, b.Encryption).load(ctx); err == nil && len(r.whole) > 0 {
			return r, nil
		}
	}
	l, err := listKeys(ctx, b.raw)
	if err == nil && len(l.dataIDs) == 0 {
		r, why := b.withoutKeys(ctx)
		if why == nil {
			return r, nil
		}
		if l, err = listKeys(ctx, b.raw); len(l.dataIDs) == 0 { // otherwise another writer has begun meanwhile
			return nil, why
		}
	}
	if err != nil {
		return nil, err
	}
	return b.unlock(ctx, l)
}

// withoutKeys returns the ring of a store that lists no wrapped key.
func (b *KeyedBucket) withoutKeys(ctx context.Context) (*keyRing, error) {
	sealed, err := wantedNames(ctx, b.raw, sealedDir, 1, func(name string) bool { return !isOfKeys(name) })
	if len(sealed) > 0 {
		err = block.Errorf(block.Denied,
			"%s is encrypted, but its wrapped keys are gone: put %s back from a copy or from older versions of the bucket, and restart no node until then",
			b, keysDir)
	}
	if err != nil {
		return nil, err
	}
	plain, err := wantedNames(ctx, b.raw, "", 1, func(name string) bool {
		_, err := block.ParseUUID(strings.TrimPrefix(strings.TrimSuffix(name, "/"), "volume-"))
		return err == nil && name != fenceDir
	})
	if len(plain) > 0 && !b.orPlain {
		err = block.Errorf(block.Denied,
			"%s is in use without encryption, and a store is never both: leave --store-key out, or name a new folder or prefix (--tier-from moves cold data there)", b)
	}
	return &keyRing{plain: len(plain) > 0}, err
}

// unlock unwraps what the user's keys can. It fails if that is nothing.
func (b *KeyedBucket) unlock(ctx context.Context, l keyListing) (*keyRing, error) {
	r := &keyRing{keyListing: l}
	var failed error
	opened := map[seal.ID]int{}
	for _, id := range l.dataIDs {
		for _, user := range b.Keys {
			name := wrappedName(id, user.ID())
			if !slices.Contains(l.names, name) {
				continue
			}
			key, err := b.unwrap(ctx, name, user)
			if err != nil && Passing(err) {
				return nil, err
			}
			if err != nil {
				failed = err
				continue
			}
			if _, has := r.key(id); !has {
				r.data = append(r.data, key)
			}
			if opened[user.ID()]++; opened[user.ID()] == len(l.dataIDs) {
				r.whole = append(r.whole, user.ID())
			}
		}
	}
	if len(r.data) == 0 {
		return nil, cmp.Or(failed, block.Errorf(block.Denied,
			"the key %s does not open %s: give --store-key the file of one of its keys, which have the fingerprints %s",
			b.Keys[0].ID(), b, l.userIDs))
	}
	if len(r.data) < len(l.dataIDs) {
		r.lacks = cmp.Or(failed, block.Errorf(block.Denied,
			"the key opens only a part of %s, as after two first writers with different keys: put the keys %s into one file, and run `firn store-key add URL FILE --store-key FILE`",
			b, l.userIDs))
	}
	return r, nil
}

// unwrap reads a wrapped key. A lasting error is of kind Denied alone, so that nobody blames the object that the key
// was needed for.
func (b *KeyedBucket) unwrap(ctx context.Context, name string, user seal.Key) (key seal.Key, err error) {
	for range sealedReads {
		var p []byte
		if p, err = b.raw.Get(ctx, name, 0, seal.WrappedBytes+1); err == nil {
			key, err = user.Unwrap(strings.TrimPrefix(name, sealedDir), p)
		}
		if err == nil || Passing(err) {
			return key, err
		}
		if !errors.Is(err, block.Corrupt) && !errors.Is(err, block.NotFound) {
			return key, block.Errorf(block.Denied, "the wrapped key %s cannot be read: %v", name, err)
		}
	}
	return key, block.Errorf(block.Denied,
		"%s has lost or damaged the wrapped key %s: use another key of the store, or put that object back from a copy",
		b, name)
}

// wrap stores a data key for a user's key, and reads it back.
func (b *KeyedBucket) wrap(ctx context.Context, data, user seal.Key) error {
	name := wrappedName(data.ID(), user.ID())
	p, err := user.Wrap(strings.TrimPrefix(name, sealedDir), data)
	if err == nil {
		err = b.raw.Put(ctx, name, p)
	}
	if err != nil {
		return err
	}
	if _, err = b.unwrap(ctx, name, user); err != nil && !Passing(err) {
		return b.notKept(name)
	}
	return err
}

func (b *KeyedBucket) notKept(name string) error {
	return block.Errorf(block.Unavailable, "%s has accepted %s, but does not show it: try again, and check the store",
		b, name)
}

// found gives an empty store a data key. Writers that do so at once use different names, and all their keys stay.
func (b *KeyedBucket) found(ctx context.Context) (*keyRing, error) {
	data := seal.NewKey()
	err := b.raw.Put(ctx, fenceDir+"encrypted-"+string(data.ID()),
		[]byte("This store is encrypted. This object keeps older builds of Firn out.\n"))
	if err == nil {
		err = b.wrap(ctx, data, b.Keys[0])
	}
	if err != nil {
		return nil, err
	}
	if b.Founded != nil {
		b.Founded(b.Keys[0].ID())
	}
	r, err := b.load(ctx)
	if err == nil && len(r.data) == 0 {
		err = b.notKept("its key")
	}
	return r, err
}
