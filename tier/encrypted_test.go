package tier

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/seal"
)

func keyed(b Bucket, keys ...seal.Key) *KeyedBucket { return Keyed(b, Encryption{Keys: keys}) }

func keyedStore(b Bucket, keys ...seal.Key) *Store {
	s := New(b, testCluster, block.NewUUID)
	s.UseKeys(Encryption{Keys: keys})
	return s
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func errorOf[T any](_ T, err error) error { return err }

// putOwn stores an object that holds its own name, and readOwn checks it.
func putOwn(t *testing.T, b Bucket, name string) error { return b.Put(t.Context(), name, []byte(name)) }

func readOwn(t *testing.T, b Bucket, name string) error {
	p, err := b.Get(t.Context(), name, 0, 100)
	if err == nil && string(p) != name {
		t.Fatalf("%s reads as %q", name, p)
	}
	return err
}

// steppedBucket calls before ahead of each request, which fails if that does.
type steppedBucket struct {
	Bucket
	before func() error
}

func (b steppedBucket) Put(ctx context.Context, name string, p []byte) error {
	if err := b.before(); err != nil {
		return err
	}
	return b.Bucket.Put(ctx, name, p)
}

func (b steppedBucket) Get(ctx context.Context, name string, off, n int64) ([]byte, error) {
	if err := b.before(); err != nil {
		return nil, err
	}
	return b.Bucket.Get(ctx, name, off, n)
}

func (b steppedBucket) Delete(ctx context.Context, name string) error {
	if err := b.before(); err != nil {
		return err
	}
	return b.Bucket.Delete(ctx, name)
}

func (b steppedBucket) List(ctx context.Context, folder string, each func(Item) bool) error {
	if err := b.before(); err != nil {
		return err
	}
	return b.Bucket.List(ctx, folder, each)
}

// interleave runs two programs, one request at a time, in an order that the seed determines.
func interleave(b Bucket, seed uint64, run func(i int, b Bucket) error) (errs [2]error) {
	var turn [2]chan struct{}
	var live [2]bool
	waits := make(chan bool)
	for i := range turn {
		turn[i] = make(chan struct{})
		go func() {
			errs[i] = run(i, steppedBucket{b, func() error {
				waits <- true
				<-turn[i]
				return nil
			}})
			waits <- false
		}()
		live[i] = <-waits
	}
	for r, i := seeded(seed), 0; live[0] || live[1]; {
		if r.IntN(5) == 0 {
			i = 1 - i
		}
		if live[i] {
			turn[i] <- struct{}{}
			live[i] = <-waits
		}
	}
	return errs
}

func TestEncryptedBucket(t *testing.T) {
	checkBucket(t, keyed(NewMemory(seeded(1)), seal.NewKey()))
	checkStore(t, keyed(open(t, "file://"+t.TempDir()), seal.NewKey()))
}

func TestEncryptedColdData(t *testing.T) {
	ctx, raw, key, requests := t.Context(), NewMemory(seeded(1)), seal.NewKey(), 0
	s := keyedStore(steppedBucket{raw, func() error { requests++; return nil }}, key)
	must(t, errorOf(s.Identify(ctx, true)))
	chunk := someChunk(seeded(2))
	frames, _, err := s.Put(ctx, "1/a", chunk)
	must(t, err)
	requests = 0
	var data []byte
	for i := range frames {
		got, err := s.Read(ctx, "1/a", frames[i:i+1])
		must(t, err)
		data = append(data, got[0]...)
	}
	if requests != len(frames) || !bytes.Equal(data, chunk.Data) {
		t.Errorf("%d frames took %d requests, or differ", len(frames), requests)
	}

	before := raw.Names()
	refused := func(other *Store, text string) {
		t.Helper()
		_, _, put := other.Put(ctx, "1/b", chunk)
		for _, err := range []error{put, other.Check(ctx), errorOf(other.Identify(ctx, true)), other.Delete(ctx, "1/a"),
			errorOf(other.Read(ctx, "1/a", frames)), errorOf(other.Owner(ctx, "1/a")), errorOf(other.Claimed(ctx)),
			errorOf(other.Dirs(ctx)), errorOf(other.List(ctx, "1/", "", 9)), other.Claim(ctx, block.StoreClaim{})} {
			wantKind(t, err, block.Denied, text)
		}
	}
	refused(keyedStore(raw), "no key was given")
	refused(keyedStore(raw, seal.NewKey()), string(key.ID()))
	older := newStore(raw, 1) // as in builds that cannot decrypt
	wantKind(t, older.Check(ctx), block.Denied, "another cluster")
	wantKind(t, errorOf(older.Identify(ctx, true)), block.Denied, "another cluster")
	wrapped := before[slices.IndexFunc(before, isOfKeys)]
	wantKind(t, s.bucket.Delete(ctx, strings.TrimPrefix(wrapped, sealedDir)), block.Invalid, "keys")
	if !slices.Equal(before, raw.Names()) {
		t.Errorf("the store had %v, and has %v", before, raw.Names())
	}

	raw.SetFaults(Faults{Wrong: 1})
	wantKind(t, errorOf(s.Read(ctx, "1/a", frames)), block.Unavailable, "other bytes each time")
	raw.SetFaults(Faults{})
	plain, _, _ := Encode(chunk)
	for _, planted := range [][]byte{plain, raw.objects[sealedDir+s.dir()+"1/a"], {}} {
		must(t, raw.Put(ctx, sealedDir+s.dir()+"1/b", planted))
		wantKind(t, errorOf(s.Read(ctx, "1/b", frames)), block.Corrupt, "1/b")
	}

	raw.objects[wrapped][50] ^= 1
	refused(keyedStore(raw, key), "damaged the wrapped key")
	raw.Archive(wrapped)
	refused(keyedStore(raw, key), "archived")
	must(t, raw.Delete(ctx, wrapped))
	refused(keyedStore(raw, key), "wrapped keys are gone")
	refused(keyedStore(raw), "no key was given")
	wantKind(t, errorOf(s.Identify(ctx, false)), block.Denied, "wrapped keys are gone")
	must(t, errorOf(s.Read(ctx, "1/a", frames))) // a running node tells, and goes on reading
}

// A key that was made in an empty mount point must seal nothing on the disk that is mounted later.
func TestKeyOfAMountPoint(t *testing.T) {
	ctx, disk, key := t.Context(), NewMemory(seeded(1)), seal.NewKey()
	must(t, errorOf(keyedStore(disk, key).Identify(ctx, true)))
	b := &exchangedBucket{NewMemory(seeded(2))}
	s := keyedStore(b, key)
	must(t, s.Check(ctx))
	b.Bucket = disk
	must(t, errorOf(s.Identify(ctx, false)))
	frames, _, err := s.Put(ctx, "1/a", someChunk(seeded(2)))
	must(t, err)
	must(t, errorOf(keyedStore(disk, key).Read(ctx, "1/a", frames)))
}

func TestEncryptByMigrating(t *testing.T) {
	ctx, from := t.Context(), NewMemory(seeded(1))
	must(t, errorOf(keyedStore(from).Identify(ctx, true)))
	frames, _, err := keyedStore(from).Put(ctx, "1/a", someChunk(seeded(2)))
	must(t, err)
	wantKind(t, keyedStore(from, seal.NewKey()).Check(ctx), block.Denied, "without encryption")
	var keys []seal.Key
	for range 2 { // from a plain store, and then from one with another key
		to, before := NewMemory(seeded(2)), from.Names()
		keys = slices.Insert(keys, 0, seal.NewKey())
		s := NewMigrating(to, from, testCluster, block.NewUUID)
		s.UseKeys(Encryption{Keys: keys})
		must(t, errorOf(s.Identify(ctx, true)))
		must(t, s.Adopt(ctx, "1/a"))
		must(t, errorOf(keyedStore(to, keys[0]).Read(ctx, "1/a", frames)))
		if !slices.Equal(before, from.Names()) {
			t.Error("the former store has changed")
		}
		from = to
	}
	wantKind(t, keyedStore(from, keys[1]).Check(ctx), block.Denied, "does not open")
}

func TestTwoFirstWriters(t *testing.T) {
	for seed := range uint64(400) {
		raw, keys, same := NewMemory(seeded(1)), []seal.Key{seal.NewKey(), seal.NewKey()}, seed%2 == 0
		if same {
			keys = keys[:1]
		}
		var writers [2]*KeyedBucket
		errs := interleave(raw, seed, func(i int, b Bucket) error {
			writers[i] = keyed(b, keys[i%len(keys)])
			return putOwn(t, writers[i], fmt.Sprint(i))
		})
		if !same && errs == [2]error{} {
			t.Fatalf("seed %d: both keys have written", seed)
		}
		must(t, keyed(raw, keys...).AddKeys(t.Context(), keys))
		for i, err := range errs {
			if err != nil && !same {
				wantKind(t, err, block.Denied, "key")
				continue
			}
			writers[1-i].raw = raw
			must(t, readOwn(t, writers[1-i], fmt.Sprint(i)))
		}
	}
}

func TestKeysRemoveEachOther(t *testing.T) {
	for seed := range uint64(400) {
		raw, keys := NewMemory(seeded(1)), []seal.Key{seal.NewKey(), seal.NewKey()}
		must(t, putOwn(t, keyed(raw, keys...), "a"))
		must(t, keyed(raw, keys...).AddKeys(t.Context(), keys))
		interleave(raw, seed,
			func(i int, b Bucket) error { return keyed(b, keys[i]).RemoveKey(t.Context(), keys[1-i].ID()) })
		must(t, readOwn(t, keyed(raw, keys...), "a"))
	}
}

// The first write and each half of a change of keys are killed at each request, and repeated.
func TestKilledChangeOfKeys(t *testing.T) {
	ctx, old, fresh := t.Context(), seal.NewKey(), seal.NewKey()
	for at, killed := 0, true; killed; at++ {
		raw := NewMemory(seeded(1))
		killed = false
		for _, step := range []func(b Bucket) error{
			func(b Bucket) error { return putOwn(t, keyed(b, old), "a") },
			func(b Bucket) error { return keyed(b, old).AddKeys(ctx, []seal.Key{fresh}) },
			func(b Bucket) error { return keyed(b, fresh).RemoveKey(ctx, old.ID()) },
		} {
			left := at
			if step(steppedBucket{raw, func() error {
				if left--; left < 0 {
					return block.Errorf(block.Unavailable, "killed")
				}
				return nil
			}}) != nil {
				killed = true
				must(t, step(raw))
			}
		}
		must(t, readOwn(t, keyed(raw, fresh), "a"))
		wantKind(t, readOwn(t, keyed(raw, old), "a"), block.Denied, "does not open")
		wantKind(t, keyed(raw, fresh).RemoveKey(ctx, fresh.ID()), block.Invalid, "itself")
		wantKind(t, keyed(raw, fresh).RemoveKey(ctx, old.ID()), block.NotFound, "has no key")
	}
}

// The past of a bucket opens with the key of that time, and with the present one.
func TestEncryptedAsOf(t *testing.T) {
	withKeys(t)
	ctx, old, fresh := t.Context(), seal.NewKey(), seal.NewKey()
	then, now := NewMemory(seeded(1)), NewMemory(seeded(2))
	must(t, putOwn(t, keyed(then, old), "a"))
	for name, p := range then.objects {
		must(t, now.Put(ctx, name, p))
	}
	must(t, keyed(now, old).AddKeys(ctx, []seal.Key{fresh}))
	must(t, keyed(now, fresh).RemoveKey(ctx, old.ID()))
	must(t, now.Put(ctx, sealedDir+"a", []byte("written over")))
	past, err := AsOf(serving(t, func(w http.ResponseWriter, r *http.Request) {
		query, m, list, item := r.URL.Query(), now, "ListBucketResult", "Contents"
		if query.Has("versions") || query.Has("versionId") {
			m, list, item = then, "ListVersionsResult", "Version"
		}
		if _, name, ok := strings.Cut(r.URL.Path, "/p/"); ok {
			http.ServeContent(w, r, "", time.Unix(1, 0), bytes.NewReader(m.objects[name]))
			return
		}
		fmt.Fprintf(w, "<%s>", list)
		for _, name := range m.Names() {
			if strings.HasPrefix("p/"+name, query.Get("prefix")) {
				fmt.Fprintf(w, "<%s><Key>p/%s</Key><VersionId>1</VersionId></%[1]s>", item, name)
			}
		}
		fmt.Fprintf(w, "</%s>", list)
	}), time.Unix(2, 0))
	must(t, err)
	must(t, readOwn(t, keyed(past, old), "a"))
	must(t, readOwn(t, keyed(past, fresh), "a"))
	wantKind(t, readOwn(t, keyed(past), "a"), block.Denied, "no key was given")
}
