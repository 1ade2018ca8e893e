package backup

import (
	"bytes"
	"errors"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/seal"
	"firn.io/firn/tier"
)

// reopen gives the bench a new Store, as another command would have.
func (b *bench) reopen(keys ...seal.Key) {
	b.Store = New(b.bucket, b.now, b.pause)
	b.UseKeys(keys, nil)
}

func TestEncryptedBackups(t *testing.T) {
	b, d, key, ctx := newBench(1), noisy(2), seal.NewKey(), t.Context()
	b.name = "payroll-of-december"
	b.bucket.SetFaults(tier.Faults{Locked: true}) // the keys may only add
	b.reopen(key)
	b.after(t, time.Hour, d, nil, true)
	b.reopen(key)
	d.data[0]++
	m := b.after(t, time.Hour, d, nil, false)
	wantChunks(t, m, 1, 1)
	b.bucket.SetFaults(tier.Faults{})
	before := b.bucket.Names()
	for _, name := range before {
		p, _ := b.bucket.Get(ctx, name, 0, 8<<20)
		_, err := seal.SealedBy(p)
		if err != nil && name != fenceName(b.volume) && !strings.HasPrefix(name, ID{}.String()) ||
			bytes.Contains(p, []byte(b.name)) || bytes.Contains(p, d.data[100:132]) {
			t.Errorf("%s is not encrypted", name)
		}
	}

	for _, keys := range [][]seal.Key{nil, {seal.NewKey()}} {
		b.reopen(keys...)
		_, made := b.backup(t, d, nil)
		_, read := b.restored(t, m)
		_, pruned := b.PruneAs(ctx, b.volume, Pruning{Keep: keep(t, "1d"), Now: true})
		_, removed := b.Remove(ctx, b.volume, Removal{Backups: []ID{m.ID}, Leftovers: true, Force: true})
		for _, err := range []error{made, read, pruned, removed, b.Forget(ctx, b.volume)} {
			if !errors.Is(err, block.Denied) || isBad(err) {
				t.Errorf("with %d wrong keys: %v", len(keys), err)
			}
		}
	}
	older := New(b.bucket, b.now, b.pause) // as in builds that cannot decrypt
	if _, err := older.Prune(ctx, b.volume, keep(t, "1d")); !errors.Is(err, block.Unsupported) {
		t.Errorf("an older prune: %v", err)
	}
	if after := b.bucket.Names(); !slices.Equal(before, after) {
		t.Errorf("the store had %v, and has %v", before, after)
	}

	b.reopen(key)
	b.mustPrune(t)
	b.holds(t, m, d)
	for want := range 2 {
		if found, err := b.Exposed(ctx); err != nil || len(found) != want {
			t.Errorf("exposed: %v, %v", found, err)
		}
		if err := older.Begin(ctx, block.VolumeID{1}, ID{}, nil); err != nil {
			t.Fatal(err)
		}
	}
	_, err := b.Remove(ctx, b.volume, Removal{Backups: []ID{m.ID}, Leftovers: true, Force: true})
	err = errors.Join(err, b.Forget(ctx, b.volume))
	if left := strings.Join(b.bucket.Names(), " "); err != nil || strings.Count(left, b.volume.String()) != 1 ||
		!strings.Contains(left, fenceName(b.volume)) ||
		!strings.Contains(left, string(key.ID())) {
		t.Errorf("after the last backup has gone: %s, %v", left, err)
	}
}

// TestEncryptedVersion1 opens a store as the first build with encryption wrote it. Never write it anew.
func TestEncryptedVersion1(t *testing.T) {
	dir, err := filepath.Abs("testdata/encrypted1")
	keys, unread := seal.ReadFile(dir + "/key.txt")
	s, unopened := Open("file://"+dir, time.Now)
	if err := errors.Join(err, unread, unopened); err != nil {
		t.Fatal(err)
	}
	s.UseKeys(keys, nil)
	m, err := s.Find(t.Context(), "vm1", time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC))
	if err != nil {
		t.Fatal(err)
	}
	(&bench{Store: s}).holds(t, m, &disk{data: noisy(1).data[:5*block.Size]})
}

// A store that is emptied between two backups of one command lacks the data key that the command remembers.
func TestBackupNeedsItsWrappedKey(t *testing.T) {
	b := newBench(1)
	b.reopen(seal.NewKey())
	_, err := b.backup(t, noisy(1), nil)
	for _, name := range b.bucket.Names() {
		err = errors.Join(err, b.bucket.Delete(t.Context(), name))
	}
	if err != nil {
		t.Fatal(err)
	}
	if _, err := b.backup(t, noisy(1), nil); !errors.Is(err, block.Denied) {
		t.Errorf("a backup that nobody can read ends with %v", err)
	}
}
