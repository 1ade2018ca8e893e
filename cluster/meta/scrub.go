package meta

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"strings"

	"firn.io/firn/internal/block"
)

// Findings is what a look at the whole catalog has shown.
type Findings struct {
	Keys int
	// Damaged lists the keys that only an operator can restore or give up.
	Damaged []string
	// Wrong lists the keys whose right value is known.
	Wrong []string

	repairs   []Txn // one for each of Wrong
	unchecked []KV  // records that an older build has written
}

// Proved reports whether every record has a checksum, and nothing is wrong.
func (f *Findings) Proved() bool { return len(f.Damaged)+len(f.Wrong)+len(f.unchecked) == 0 }

// LogRepairs logs what a Scrub has written.
func (f *Findings) LogRepairs(log *slog.Logger) {
	for _, key := range f.Wrong {
		log.Warn("a record of the catalog was wrong, and is corrected", "key", key)
	}
}

// Inspect checks all keys below Root, as they were at one revision.
func Inspect(all []KV) (f Findings) {
	f.Keys = len(all)
	for _, kv := range all {
		switch {
		case kv.isDamaged():
			f.Damaged = append(f.Damaged, kv.Key)
		case kv.sum == corrected:
			f.repair(Put(kv.Key, kv.Value, 0), Unchanged(kv))
		case kv.sum == unchecked && Put(kv.Key, kv.Value, kv.Lease).takesSum():
			f.unchecked = append(f.unchecked, kv)
		}
	}
	f.inspectNames(all)
	return f
}

func (f *Findings) repair(op Op, conds ...Cond) {
	f.Wrong, f.repairs = append(f.Wrong, op.key), append(f.repairs, Txn{If: conds, Then: []Op{op}})
}

// isDamaged goes by the checksum. Without one, only what cannot be decoded counts.
func (kv KV) isDamaged() bool {
	var err error
	switch {
	case kv.sum != unchecked:
		return kv.sum == damaged
	case !kv.Exists(), kv.Lease != 0, kv.Key == quotaTurnKey, strings.HasPrefix(kv.Key, NamesPrefix):
	case strings.HasPrefix(kv.Key, receiptsPrefix): // it matters only for seconds
	case kv.Key == GroupCounterKey:
		_, err = DecodeCounter(kv)
	case strings.HasPrefix(kv.Key, VolumesPrefix):
		_, err = DecodeVolume(kv)
	case strings.HasPrefix(kv.Key, SnapshotsPrefix):
		_, err = DecodeSnapshots(kv)
	case strings.HasPrefix(kv.Key, GroupsPrefix):
		_, err = DecodeGroup(kv)
	case strings.HasPrefix(kv.Key, NodesPrefix):
		_, err = DecodeNode(kv)
	case kv.Key == ClusterKey:
		_, err = DecodeCluster(kv)
	default:
		return json.NewDecoder(bytes.NewReader(kv.Value)).Decode(&struct{}{}) != nil
	}
	return errors.Is(err, block.Corrupt)
}

// inspectNames compares the keys below NamesPrefix, which have no checksum, with the volumes' records.
func (f *Findings) inspectNames(all []KV) {
	type namedRecord struct {
		KV
		id, nameKey string
	}
	var volumes []namedRecord
	names, right := map[string]KV{}, map[string]bool{}
	complete := len(f.Damaged) == 0
	for _, kv := range all {
		if strings.HasPrefix(kv.Key, NamesPrefix) {
			names[kv.Key] = kv
		} else if strings.HasPrefix(kv.Key, VolumesPrefix) {
			v, err := DecodeVolume(kv)
			if complete = complete && err == nil; err == nil && v.State != Deleting {
				volumes = append(volumes, namedRecord{kv, v.ID.String(), NameKey(v.Name)})
			}
		}
	}
	for _, v := range volumes {
		right[v.nameKey] = right[v.nameKey] || string(names[v.nameKey].Value) == v.id
	}
	for _, v := range volumes {
		if name := (KV{Key: v.nameKey, Modified: names[v.nameKey].Modified}); !right[name.Key] {
			right[name.Key] = true
			f.repair(Put(name.Key, []byte(v.id), 0), Unchanged(name), Unchanged(v.KV))
		}
	}
	for _, kv := range all {
		if complete && strings.HasPrefix(kv.Key, NamesPrefix) && !right[kv.Key] {
			f.repair(Delete(kv.Key), Unchanged(kv))
		}
	}
}

// Scrub reads the whole catalog, and repairs what is Wrong. With addSums, it also gives checksums to the records of
// older builds.
func Scrub(ctx context.Context, s Store, addSums bool) (Findings, error) {
	all, at, err := s.List(ctx, Root)
	if err != nil {
		return Findings{}, err
	}
	f := Inspect(all)
	writes := f.repairs
	for _, kv := range f.unchecked {
		if addSums {
			writes = append(writes, Txn{If: []Cond{Unchanged(kv)}, Then: []Op{Put(kv.Key, kv.Value, 0)}})
		}
	}
	if e, several := s.(*Etcd); several && len(writes) > 0 {
		if err := e.confirm(ctx, all, at); err != nil {
			return f, err
		}
	}
	for _, t := range writes {
		if _, err := s.Txn(ctx, t); err != nil {
			return f, err
		}
	}
	return f, nil
}

// DropRecord deletes a record if it is damaged, and reports whether it was. The catalog is then like one from before
// the record existed, which the groups complete (S8).
func DropRecord(ctx context.Context, s Store, key string) (dropped bool, _ error) {
	err := attempt(ctx, "drop a damaged record", func() (bool, error) {
		kv, err := s.Get(ctx, key)
		if err != nil || !kv.isDamaged() {
			return true, err
		}
		t := Txn{If: []Cond{Unchanged(kv)}, Then: []Op{Delete(key)}}
		if id, err := ParseSnapshotsKey(key); err == nil {
			switch v, vkv, err := readVolume(ctx, s, id); {
			case err == nil:
				v.Generation = 1 // so that the groups list the later ones
				t.If, t.Then = append(t.If, Unchanged(vkv)), append(t.Then, Put(vkv.Key, EncodeVolume(v), 0))
			case !errors.Is(err, block.NotFound) && !errors.Is(err, block.Corrupt):
				return false, err
			}
		}
		r, err := s.Txn(ctx, t)
		dropped = r.Succeeded
		return dropped, err
	})
	return dropped, err
}
