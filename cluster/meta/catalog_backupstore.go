package meta

import (
	"context"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

const (
	// backupStoresPrefix, followed by a name, holds a BackupStore.
	backupStoresPrefix = Root + "stores/"
	// MaxNamedStores bounds the named stores of a cluster.
	MaxNamedStores = 64
	// MinStoreBandwidth is the lowest limit of a store, in bytes a second.
	MinStoreBandwidth = 64 << 10
	// maxStoreURL bounds a store's URL, and maxStoreRecord all that is kept of it, in bytes.
	maxStoreURL    = 1024
	maxStoreRecord = 512 << 10
)

// storeUsers find what keeps a store from being removed, in words such as "the backups of db".
var storeUsers = []func(ctx context.Context, s Store, name string) ([]string, error){
	standbysOf,
	policyUsers,
	liveRestoresFrom,
}

// BackupStore is an object store that gateways know by name. Its name and its URL never change.
type BackupStore struct {
	V    int    `json:"v"`
	Name string `json:"name"`
	URL  string `json:"url"`
	// Bandwidth limits each gateway, in bytes a second. 0 means no limit.
	Bandwidth int64 `json:"bandwidth,omitempty"`
	// MayDelete is what the last test has found.
	MayDelete bool `json:"may_delete,omitempty"`
	// Temporary stores are removed once nothing uses them.
	Temporary bool         `json:"temporary,omitempty"`
	Secrets   StoreSecrets `json:"secrets,omitzero"`
	// Revision rises with each change, and with each new user.
	Revision Revision `json:"-"`
}

// StoreSecrets open a store.
type StoreSecrets struct {
	AccessKey    string `json:"access_key,omitempty"`
	SecretKey    string `json:"secret_key,omitempty"`
	SessionToken string `json:"session_token,omitempty"`
	Authorities  string `json:"authorities,omitempty"`
	// StoreKey is the text of a key file, if the store is encrypted.
	StoreKey string `json:"store_key,omitempty"`
}

// String keeps the secrets out of messages.
func (StoreSecrets) String() string { return "(secret)" }

// Encrypted reports whether the store has a key.
func (b BackupStore) Encrypted() bool { return b.Secrets.StoreKey != "" }

// CheckStoreName returns an error of kind Invalid unless a store can have that name.
func CheckStoreName(name string) error {
	switch {
	case strings.ContainsAny(name, ":/"): // not quoted, since a URL may have a key in it
		return block.Errorf(block.Invalid, "a URL or a path is no name of a store: `firn store add NAME URL` gives it one")
	case name != strings.ToLower(name):
		return block.Errorf(block.Invalid, "store name %.80q: write it in lower case", name)
	case slices.Contains([]string{"none", "default"}, name):
		return block.Errorf(block.Invalid, "store name %q has another meaning in settings: choose another", name)
	}
	return checkName("store name", name, MaxVolumeName)
}

// Check returns an error of kind Invalid if b cannot be stored.
func (b BackupStore) Check() error {
	switch {
	case b.Bandwidth != 0 && b.Bandwidth < MinStoreBandwidth:
		return block.Errorf(block.Invalid, "a bandwidth of %d bytes a second: give at least %dK, with a unit as in 50M",
			b.Bandwidth, MinStoreBandwidth>>10)
	case len(b.URL) > maxStoreURL:
		return block.Errorf(block.Invalid, "the URL has more than %d bytes: use a shorter prefix", maxStoreURL)
	case len(encode(b)) > maxStoreRecord:
		return block.Errorf(block.Invalid,
			"keys and certificates take more than %d KiB: leave only the store's own authority in AWS_CA_BUNDLE",
			maxStoreRecord>>10)
	}
	return CheckStoreName(b.Name)
}

func decodeBackupStore(kv KV) (b BackupStore, err error) {
	err = decode(kv, &b, &b.V)
	b.Revision = kv.Modified
	return b, err
}

func readBackupStore(ctx context.Context, s Store, name string) (b BackupStore, kv KV, err error) {
	if err := CheckStoreName(name); err != nil {
		return b, kv, err
	}
	if kv, err = s.Get(ctx, backupStoresPrefix+name); err != nil {
		return b, kv, err
	}
	if !kv.Exists() {
		return b, kv, block.Errorf(block.NotFound,
			"there is no store %q: `firn store ls` lists them, and `firn store add` adds one", name)
	}
	b, err = decodeBackupStore(kv)
	return b, kv, err
}

// GetBackupStore returns a store. It fails with NotFound if there is none of that name.
func GetBackupStore(ctx context.Context, s Store, name string) (BackupStore, error) {
	b, _, err := readBackupStore(ctx, s, name)
	return b, err
}

// ListBackupStores returns all stores, sorted by name.
func ListBackupStores(ctx context.Context, s Store) ([]BackupStore, error) {
	return list(ctx, s, backupStoresPrefix, decodeBackupStore)
}

// UseBackupStore returns what a transaction needs that gives a store a new user. Of that transaction and a
// concurrent removal, only one succeeds.
func UseBackupStore(ctx context.Context, s Store, name string) (Cond, Op, error) {
	_, kv, err := readBackupStore(ctx, s, name)
	return Unchanged(kv), Put(kv.Key, kv.Value, 0), err
}

// CanAddBackupStore returns the reason why AddBackupStore would fail now, or nil.
func CanAddBackupStore(ctx context.Context, s Store, b BackupStore) error {
	if err := b.Check(); err != nil {
		return err
	}
	all, err := ListBackupStores(ctx, s)
	i := slices.IndexFunc(all, func(o BackupStore) bool { return o.Name == b.Name })
	switch {
	case err != nil:
		return err
	case i >= 0 && !(b.Temporary && all[i].Temporary && b.URL == all[i].URL):
		return block.Errorf(block.Exists,
			"there is a store %q already: change it with `firn store set`, or choose another name", b.Name)
	case i < 0 && len(all) >= MaxNamedStores:
		return block.Errorf(block.Invalid, "there are %d stores, which is the limit: remove one with `firn store rm`",
			len(all))
	}
	return Require(ctx, s, feature.Stores)
}

// AddBackupStore adds a store. A temporary one may be added again. Kinds of errors: Invalid, Exists, Unsupported.
func AddBackupStore(ctx context.Context, s Store, b BackupStore) error {
	b.V = Format
	return attempt(ctx, "add the store", func() (bool, error) {
		kv, err := s.Get(ctx, backupStoresPrefix+b.Name)
		if err == nil {
			err = CanAddBackupStore(ctx, s, b)
		}
		if err != nil {
			return false, err
		}
		r, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv)}, Then: []Op{Put(kv.Key, encode(b), 0)}})
		return r.Succeeded, err
	})
}

// ChangeBackupStore stores what change makes of a store. change may be called several times.
func ChangeBackupStore(ctx context.Context, s Store, name string,
	change func(*BackupStore) error) (b BackupStore, err error) {
	err = attempt(ctx, "change the store", func() (_ bool, err error) {
		var kv KV
		if b, kv, err = readBackupStore(ctx, s, name); err != nil {
			return false, err
		}
		if err := change(&b); err != nil {
			return false, err
		}
		if err := b.Check(); err != nil {
			return false, err
		}
		r, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv)}, Then: []Op{Put(kv.Key, encode(b), 0)}})
		return r.Succeeded, err
	})
	return b, err
}

// BackupStoreUsers says what needs a store.
func BackupStoreUsers(ctx context.Context, s Store, name string) (all []string, err error) {
	for _, find := range storeUsers {
		users, err := find(ctx, s, name)
		if err != nil {
			return nil, err
		}
		all = append(all, users...)
	}
	return all, nil
}

// RemoveBackupStore forgets a store. It fails with Busy while the store is used or, unless at is 0, if the store has
// another revision. Its keys go with it, so unpin gets a last chance to remove the pins that are due. If unpin is nil,
// they count as a use.
func RemoveBackupStore(ctx context.Context, s Store, name string, at Revision,
	unpin func([]Unpin)) (b BackupStore, err error) {
	err = attempt(ctx, "remove the store", func() (_ bool, err error) {
		var kv KV
		if b, kv, err = readBackupStore(ctx, s, name); err != nil {
			return false, err
		}
		users, err := BackupStoreUsers(ctx, s, name)
		if err == nil && len(users) == 0 { // in this order: a user that ends leaves an Unpin
			err = settlePins(ctx, s, name, unpin)
		}
		switch {
		case err != nil:
			return false, err
		case at != 0 && at != b.Revision:
			return false, block.Errorf(block.Busy, "store %q has changed meanwhile", name)
		case len(users) > 0:
			return false, block.Errorf(block.Busy, "store %q is needed for %s: end that first, or wait until it is done",
				name, strings.Join(firstFew(users), ", "))
		}
		r, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv)}, Then: []Op{Delete(kv.Key)}})
		return r.Succeeded, err
	})
	return b, err
}
