package index

import (
	"cmp"
	"encoding/binary"
	"slices"

	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
)

// Open loads from a store everything that the index keeps in memory: volume and group records, range markers,
// chunk versions and live bits. It blocks, and is called before the Loop runs. It can fail with Corrupt, with
// Unsupported, or with an error from the store.
func Open(store Store, opts Options) (*DB, error) {
	opts.JournalSegments = cmp.Or(opts.JournalSegments, DefaultJournalSegments)
	db := &DB{store: store, opts: opts, replicas: make(map[seglog.ReplicaKey]*Replica)}
	db.refresh()
	if err := db.load(); err != nil {
		db.release(db.snap)
		return nil, err
	}
	return db, nil
}

func (db *DB) load() error {
	fresh, journaled := true, false
	var found []*Replica
	err := scan(db.snap, appendHead(nil, 0, 0), appendHead(nil, 1, 0), func(key, value []byte) error {
		fresh = false
		if len(key) < headLen {
			return corrupt("key", key)
		}
		switch key[4] {
		case kindFormat:
			var format uint32
			if len(value) == 4 {
				format = binary.LittleEndian.Uint32(value)
			}
			switch {
			case format == formatJournal:
				journaled = true
			case format >= formatFirst && format < formatJournal:
				db.format = format
			default:
				return block.Errorf(block.Unsupported,
					"index: its format is %x, this build knows versions up to %d: start the build of Firn that wrote it, or a newer one",
					value, formatJournal)
			}
		case kindCatalog:
			k, ok := decodeCatalogKey(key)
			if !ok || len(value) != 4 {
				return corrupt("catalog entry", key)
			}
			local := localID(binary.LittleEndian.Uint32(value))
			if local == 0 || local+1 == 0 {
				return corrupt("catalog entry", value)
			}
			found = append(found, newReplica(db, k, local, groupRecord{}))
		default:
			return corrupt("key", key)
		}
		return nil
	})
	if err != nil {
		return err
	}
	if fresh {
		b := db.store.NewBatch()
		db.format = formatFirst
		setFormat(b, db.format)
		if err := db.store.Commit(b); err != nil {
			return err
		}
	}
	for _, r := range found {
		db.lastID = max(db.lastID, r.local)
		if err := r.load(); err != nil {
			return block.Wrap(block.KindOf(err), err, "index: replica %d of group %d", r.key.Replica, r.key.Group)
		}
		db.replicas[r.key] = r
	}
	if journaled && db.opts.NoJournal {
		return db.foldAll()
	}
	return nil
}

// load reads a replica's records. Keys are ordered by kind, so volume records come before all
// records that refer to a volume by its number.
func (r *Replica) load() error {
	numbers := make(map[uint32]*volumeState)
	known := false
	record := func(key, value []byte) (err error) {
		if len(key) < headLen {
			return corrupt("key", key)
		}
		switch key[4] {
		case kindGroup:
			if len(key) != headLen {
				break
			}
			known = true
			r.group, err = decodeGroup(value)
			return err
		case kindVolume:
			return r.loadVolume(key, value, numbers)
		case kindValue:
			id, ok := decodeVolumeKey(key)
			if v := r.volumes[id]; ok && v != nil {
				v.record.VolumeValue = slices.Clone(value)
				return nil
			}
		case kindCopy:
			if len(key) == headLen {
				r.installing, err = decodeInstalling(value)
				return err
			}
		case kindMarker, kindChunk, kindUsage:
			if len(key) >= headLen+4 {
				if v := numbers[binary.BigEndian.Uint32(key[headLen:])]; v != nil {
					return r.loadNumbered(v, key, value)
				}
			}
		}
		return corrupt("key", key)
	}
	for _, kinds := range [][2]byte{{0, kindLive}, {kindLive + 1, kindJournal}} {
		from, to := appendHead(nil, r.local, kinds[0]), appendHead(nil, r.local, kinds[1])
		if err := scan(r.db.snap, from, to, record); err != nil {
			return err
		}
	}
	saved := savedLive{snap: r.db.snap, local: r.local, generation: r.db.segmentGeneration}
	if err := saved.each(0, lastBand, r.db.live.load); err != nil {
		return err
	}
	r.journal = saved.journal
	if !known {
		return block.Errorf(block.Corrupt, "its group record is missing")
	}
	for _, v := range numbers {
		if v.number > r.group.volumes {
			return block.Errorf(block.Corrupt, "volume number %d of %d", v.number, r.group.volumes)
		}
	}
	slices.SortFunc(r.sortedVolumes, func(a, b *volumeState) int { return int(int64(a.number) - int64(b.number)) })
	r.catalog = true
	r.committed, r.durable = r.group.applied, r.group.applied
	r.sweepAll()
	return nil
}

func (r *Replica) loadVolume(key, value []byte, numbers map[uint32]*volumeState) error {
	id, ok := decodeVolumeKey(key)
	if !ok {
		return corrupt("volume key", key)
	}
	v, err := decodeVolume(id, value)
	if err != nil {
		return err
	}
	if v.number == 0 || numbers[v.number] != nil {
		return corrupt("volume record", value)
	}
	numbers[v.number] = v
	r.adopt(v)
	return nil
}

func (r *Replica) loadNumbered(v *volumeState, key, value []byte) error {
	switch key[4] {
	case kindMarker:
		_, g, s, ok := decodeMarkerKey(key)
		written, err := decodeVersion(value)
		if !ok || err != nil {
			return corrupt("range marker", key)
		}
		s.written = written
		if err := v.loadMarker(g, s, key); err != nil {
			return err
		}
		r.spans++
	case kindChunk:
		_, c, ok := decodeChunkKey(key)
		rec, err := decodeChunk(value)
		if !ok || err != nil {
			return corrupt("chunk record", value)
		}
		v.chunks.set(c, rec.version)
		v.chunks.describe(c, &rec)
	case kindUsage:
		u, err := decodeUsage(value)
		if err != nil || len(key) != usageLen {
			return corrupt("usage", value)
		}
		v.stored = u
	}
	return nil
}

// scan calls f for each key in [from, to) and stops at the first error.
func scan(s Snapshot, from, to []byte, f func(key, value []byte) error) (err error) {
	it, err := s.Iterate(from, to)
	if err != nil {
		return err
	}
	defer func() {
		if cerr := it.Close(); err == nil {
			err = cerr
		}
	}()
	for ok := it.Seek(from); ok; ok = it.Next() {
		if err := f(it.Key(), it.Value()); err != nil {
			return err
		}
	}
	return it.Err()
}
