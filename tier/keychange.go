package tier

import (
	"context"
	"errors"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/seal"
)

// StoreKey is a user's key that a store has.
type StoreKey struct {
	Fingerprint seal.ID `json:"fingerprint"`
	// Opens is set if the key was given, and has unlocked all of the store.
	Opens bool `json:"opens"`
	// Leaving is set if its removal has begun.
	Leaving bool `json:"leaving"`
}

// State describes the key in a few words.
func (k StoreKey) State() string {
	state := "not tried"
	if k.Opens {
		state = "opens the store"
	}
	if k.Leaving {
		state += "; its removal is not finished"
	}
	return state
}

// OpenKeyed returns the store at a URL, with the keys in a file if one is named. It does not connect.
func OpenKeyed(address, keyFile string) (*KeyedBucket, error) {
	keys, err := seal.ReadFile(keyFile)
	if err != nil {
		return nil, err
	}
	raw, err := OpenBucket(address)
	if err != nil {
		return nil, err
	}
	AddOnly(raw)
	return Keyed(raw, Encryption{Keys: keys}), nil
}

// leavingPrefix begins the names of the notes that say that a key is being removed.
func leavingPrefix(user seal.ID) string { return keysDir + "leaving-" + string(user) + "-" }

func (l keyListing) leaving(user seal.ID) []string {
	return slices.DeleteFunc(slices.Clone(l.names),
		func(name string) bool { return !strings.HasPrefix(name, leavingPrefix(user)) })
}

func (b *KeyedBucket) notEncrypted() error {
	return block.Errorf(block.NotFound,
		"%s has no keys: see that the URL is right; a new store gets its key from the first backup or node with --store-key", b)
}

// unlocked returns a fresh ring with all data keys.
func (b *KeyedBucket) unlocked(ctx context.Context) (*keyRing, error) {
	r, err := b.load(ctx)
	if err != nil {
		return nil, err
	}
	if len(r.data) == 0 {
		return nil, b.notEncrypted()
	}
	return r, r.lacks
}

// StoreKeys lists the keys of the store. It needs none, but fails if b has keys that do not open all of the store.
func (b *KeyedBucket) StoreKeys(ctx context.Context) (all []StoreKey, err error) {
	r := &keyRing{}
	if len(b.Keys) > 0 {
		r, err = b.unlocked(ctx)
	} else if r.keyListing, err = listKeys(ctx, b.raw); err == nil && len(r.userIDs) == 0 {
		err = b.notEncrypted()
	}
	if err != nil {
		return nil, err
	}
	for _, id := range r.userIDs {
		all = append(all, StoreKey{id, slices.Contains(r.whole, id), len(r.leaving(id)) > 0})
	}
	return all, nil
}

// AddKeyFile is AddKeys for the keys in a file.
func (b *KeyedBucket) AddKeyFile(ctx context.Context, path string) error {
	keys, err := seal.ReadFile(path)
	if err != nil {
		return err
	}
	return b.AddKeys(ctx, keys)
}

// AddKeys makes more keys open the store. It is safe to repeat, and that repairs a damaged wrapped key.
func (b *KeyedBucket) AddKeys(ctx context.Context, keys []seal.Key) error {
	if len(keys) == 0 {
		return block.Errorf(block.Invalid, "there is no key to add: name a file that `firn store-key new` wrote")
	}
	r, err := b.unlocked(ctx)
	if err != nil {
		return err
	}
	users := slices.Clone(r.userIDs)
	for _, user := range keys {
		if users = sortedSet(append(users, user.ID())); len(users) > max(maxStoreKeys, len(r.userIDs)) {
			return block.Errorf(block.Invalid, "%s can have %d keys at most: remove one first", b, maxStoreKeys)
		}
		for _, data := range r.data {
			if err := b.wrap(ctx, data, user); err != nil {
				return err
			}
		}
	}
	return nil
}

// RemoveKey deletes what a user's key unwraps, if another of b's keys opens the store and stays. It is safe to repeat.
// It first notes which key leaves, and then looks for the notes of others. So of two calls that would remove each
// other's key, at least one gives up.
func (b *KeyedBucket) RemoveKey(ctx context.Context, user seal.ID) error {
	if _, err := b.removable(ctx, user); err != nil {
		return err
	}
	note := leavingPrefix(user) + block.FormatUUID(block.NewUUID())
	if err := b.raw.Put(ctx, note, []byte("this key is being removed\n")); err != nil {
		return err
	}
	r, err := b.removable(ctx, user)
	if err == nil && !slices.Contains(r.names, note) {
		err = b.notKept(note)
	}
	if err != nil {
		return errors.Join(err, b.raw.Delete(ctx, note))
	}
	for _, data := range r.dataIDs {
		if err := b.raw.Delete(ctx, wrappedName(data, user)); err != nil {
			return err
		}
	}
	left, err := listKeys(ctx, b.raw)
	if slices.Contains(left.userIDs, user) {
		err = block.Errorf(block.Unavailable, "%s still has the key %s: repeat the command", b, user)
	}
	for _, name := range r.leaving(user) {
		if err == nil {
			err = b.raw.Delete(ctx, name)
		}
	}
	return err
}

// removable returns a fresh ring, if the store has the key and can do without it.
func (b *KeyedBucket) removable(ctx context.Context, user seal.ID) (*keyRing, error) {
	if !user.Valid() {
		return nil, block.Errorf(block.Invalid,
			"a key is named by its fingerprint, which has 16 digits: `firn store-key ls URL` shows them")
	}
	r, err := b.unlocked(ctx)
	if err != nil {
		return nil, err
	}
	others := slices.DeleteFunc(slices.Clone(r.whole), func(id seal.ID) bool { return id == user })
	switch {
	case !slices.Contains(r.userIDs, user) && len(r.leaving(user)) == 0:
		return nil, block.Errorf(block.NotFound, "%s has no key %s: name one of %s", b, user, r.userIDs)
	case len(others) == 0:
		return nil, block.Errorf(block.Invalid,
			"the key %s cannot remove itself, or none might be left: add another one, and give that as --store-key",
			user)
	case !slices.ContainsFunc(others, func(id seal.ID) bool { return len(r.leaving(id)) == 0 }):
		return nil, block.Errorf(block.Busy,
			"the key %s is being removed itself: give --store-key one that stays, or add a new one first", others[0])
	}
	return r, nil
}
