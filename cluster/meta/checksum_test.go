package meta_test

import (
	"bytes"
	"encoding/json"
	"slices"
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

func (f *fixture) storedBytes(key string) (value []byte) {
	f.mem.Damage(key, func(kv *meta.KV) { value = slices.Clone(kv.Value) })
	return value
}

func (f *fixture) scrub(addSums bool) *meta.Findings {
	f.Helper()
	found, err := meta.Scrub(ctx, f.s, addSums)
	f.ok(err)
	return &found
}

// TestEveryChangedBitIsCorrected covers key, value and checksum.
func TestEveryChangedBitIsCorrected(t *testing.T) {
	f := newFixture(t, 1)
	v := f.create("db")
	key := meta.VolumeKey(v.ID)
	right := append([]byte(key), f.storedBytes(key)...)
	if !json.Valid(right[len(key):]) {
		t.Fatal("older builds cannot read the record")
	}
	for bit := range 8 * len(right) {
		both := slices.Clone(right)
		both[bit/8] ^= 1 << (bit % 8)
		read := meta.KV{Key: string(both[:len(key)]), Value: both[len(key):]}.Verified()
		if _, err := meta.DecodeVolume(read); bit/8 < len(key) {
			f.want(err, block.Corrupt, "is damaged")
		} else if !bytes.Equal(read.Value, meta.EncodeVolume(v)) {
			t.Fatalf("bit %d: read %q", bit, read.Value)
		}
		if !meta.Correct(both[:len(key)], both[len(key):]) || !bytes.Equal(both, right) {
			t.Fatalf("bit %d: corrected to %q", bit, both)
		}
	}
}

func TestADamagedRecordIsNeitherUsedNorWritten(t *testing.T) {
	f := newFixture(t, 1)
	key, other := meta.VolumeKey(f.create("db").ID), meta.VolumeKey(f.create("other").ID)
	f.mem.Damage(key, func(kv *meta.KV) {
		kv.Value = bytes.Replace(kv.Value, []byte("1073741824"), []byte("2147483648"), 1)
	})
	_, err := meta.FindVolume(ctx, f.s, "db")
	f.want(err, block.Corrupt, key)
	kv, err := f.s.Get(ctx, key)
	f.ok(err)
	_, err = f.s.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Put(key, kv.Value, 0)}})
	f.want(err, block.Corrupt, key)
	if found := f.scrub(true); !slices.Equal(found.Damaged, []string{key}) || len(found.Wrong) > 0 {
		t.Fatalf("%+v", found)
	}
	for _, k := range []string{other, meta.Root + "absent", key} {
		if dropped, err := meta.DropRecord(ctx, f.s, k); err != nil || dropped != (k == key) {
			t.Fatalf("%s: dropped %v, %v", k, dropped, err)
		}
	}
	f.scrub(false)
	f.create("db")
}

// These records block a start. They have no checksum, as after an upgrade.
func TestTheAdviceForADamagedRecordWorks(t *testing.T) {
	f := newFixture(t, 1)
	for key, read := range map[string]func(meta.KV) error{
		meta.ClusterKey:      func(kv meta.KV) error { _, err := meta.DecodeCluster(kv); return err },
		meta.GroupCounterKey: func(kv meta.KV) error { _, err := meta.DecodeCounter(kv); return err },
		meta.NodeKey(1):      func(kv meta.KV) error { _, err := meta.DecodeNode(kv); return err },
	} {
		for _, value := range []string{"x", "{} ", `{"v":1} `} {
			r, err := f.s.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Put(key, []byte(value), 0), meta.Read(key)}})
			f.ok(err)
			f.want(read(r.Read[0]), block.Corrupt, "--drop-damaged")
			if dropped, err := meta.DropRecord(ctx, f.s, key); !dropped {
				t.Errorf("%s with %q stays: %v", key, value, err)
			}
		}
	}
}

func TestScrubRepairs(t *testing.T) {
	f := newFixture(t, 1)
	volume, name := meta.VolumeKey(f.create("db").ID), meta.NameKey("db")
	for what, c := range map[string]struct {
		key    string
		change func(*meta.KV)
	}{
		"a byte of a record":      {volume, func(kv *meta.KV) { kv.Value[60] ^= 0xa5 }},
		"an older build's record": {volume, func(kv *meta.KV) { kv.Value = bytes.TrimSpace(kv.Value) }},
		"the value of a name":     {name, func(kv *meta.KV) { kv.Value[3] ^= 1 }},
		"the key of a name":       {name, func(kv *meta.KV) { kv.Key = meta.NameKey("dc") }},
	} {
		right := f.storedBytes(c.key)
		f.mem.Damage(c.key, c.change)
		if f.scrub(true).Proved() || !f.scrub(true).Proved() || !bytes.Equal(f.storedBytes(c.key), right) {
			t.Fatalf("%s: it is now %q", what, f.storedBytes(c.key))
		}
	}
}

func FuzzChecksum(f *testing.F) {
	f.Add([]byte(meta.ClusterKey), append([]byte(`{"v":1}`), bytes.Repeat([]byte(" \t\r\n"), 8)...))
	f.Fuzz(func(t *testing.T, key, stored []byte) {
		key, stored = slices.Clone(key), slices.Clone(stored)
		meta.Inspect([]meta.KV{meta.KV{Key: string(key), Value: stored, Modified: 1}.Verified()})
		if meta.Correct(key, stored); meta.Correct(key, stored) {
			t.Fatal("a correction has left damage")
		}
	})
}
