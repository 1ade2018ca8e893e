package index

import (
	"errors"
	"fmt"
	"maps"

	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
)

// FloorVersion returns a volume's floor version.
func (r *Replica) FloorVersion(id block.VolumeID) block.Version { return r.volumes[id].floorVersion }

// CheckLive recomputes the live bits of all replicas from their extents. If exact is set, they must
// be equal, which holds as long as retention does not shrink. Otherwise the live bits must cover at
// least what is needed.
func (db *DB) CheckLive(exact bool) error {
	want := map[seglog.Location]string{}
	put := func(who string, at seglog.Location, mask uint16) error {
		for b := range uint16(16) {
			if mask&(1<<b) == 0 {
				continue
			}
			l := seglog.Location{Segment: at.Segment, Block: at.Block + b}
			if _, twice := want[l]; twice && who == "store" && want[l] == "store" {
				return fmt.Errorf("%v is pointed at twice by the store", l)
			}
			want[l] = who
		}
		return nil
	}
	// The changes of a job that was committed but not finished are already in the store.
	for _, r := range db.Replicas() {
		exact = exact && !r.busy
	}
	for _, r := range db.Replicas() {
		for _, v := range r.sortedVolumes {
			for name, d := range map[string]*volumeDelta{"delta": v.delta, "frozen": v.frozen} {
				if d == nil {
					continue
				}
				blocks := int64(0)
				for _, c := range d.chunks {
					for i := range c.extents {
						if e := &c.extents[i]; e.local() {
							put(name, seglog.Location{Segment: e.segment, Block: e.at}, e.live)
							blocks += blocksIn(e.live)
						}
					}
				}
				if blocks != d.blocks {
					return fmt.Errorf("%s counts %d blocks, holds %d", name, d.blocks, blocks)
				}
			}
			if r.busy && r.installing != nil {
				continue // blocks written by a copy count once its job is finished; until then they are held
			}
			n, newest, err := r.storeLive(v, put)
			if err != nil {
				return err
			}
			if u := v.stored; exact && n != u.blocks || !r.busy && newest != u.blocks-u.older {
				return fmt.Errorf("the store holds %d live blocks of volume %d, %d of the newest version, counted %+v",
					n, v.number, newest, u)
			}
		}
	}
	total := int64(0)
	for s, e := range db.live.segments {
		if e.live != e.bits.count() || e.held < 0 {
			return fmt.Errorf("segment %d counts %d live, %d held, has %d bits", s, e.live, e.held, e.bits.count())
		}
		total += int64(e.live)
		for b := range len(e.bits) * 64 {
			l := seglog.Location{Segment: s, Block: uint16(b)}
			set := e.bits.get(uint16(b), 1) != 0
			who, needed := want[l]
			if needed && !set || exact && set && !needed {
				return fmt.Errorf("live bit of %v is %v, pointed at by %q", l, set, who)
			}
			delete(want, l)
		}
	}
	if len(want) > 0 || total != db.live.total {
		return fmt.Errorf("live bits missing for %v, total %d of %d", want, db.live.total, total)
	}
	return nil
}

// CheckSaved checks for each replica without a job that its saved bits are live in memory, that they add up to the
// usage of its volumes, and that it knows its journals.
func (db *DB) CheckSaved() error {
	for _, r := range db.Replicas() {
		if r.busy {
			continue
		}
		var blocks, used int64
		var missing error
		saved := savedLive{snap: db.snap, local: r.local}
		err := saved.each(0, lastBand, func(s seglog.SegmentID, b liveBitmap) {
			blocks += int64(b.count())
			for i := range len(b) * 64 {
				if b.get(uint16(i), 1) != 0 && !db.Live(s, uint16(i)) {
					missing = fmt.Errorf("block %d of segment %d is live only in the store", i, s)
				}
			}
		})
		if err := errors.Join(err, missing); err != nil {
			return err
		}
		for _, v := range r.sortedVolumes {
			used += v.stored.blocks
		}
		if blocks != used {
			return fmt.Errorf("%d live bits are saved, and %d blocks are used", blocks, used)
		}
		if !maps.EqualFunc(saved.journal.bands, r.journal.bands, func(a, b *bandJournal) bool { return *a == *b }) {
			return errors.New("the journals in the store differ from their summary")
		}
	}
	return nil
}

// storeLive determines what the store holds of a volume, from its extents alone: live blocks, and
// blocks whose newest version is on this disk.
func (r *Replica) storeLive(v *volumeState, put func(string, seglog.Location, uint16) error) (blocks, newest int64,
	err error) {
	m := &storeMerger{snap: r.db.acquire(), local: r.local}
	defer r.db.release(m.snap)
	if err := m.open(); err != nil {
		return 0, 0, err
	}
	defer m.it.Close()
	keep := v.retention()
	type at struct {
		c block.Chunk
		b uint16
	}
	var todo []at
	for more := m.it.Seek(appendExtentPrefix(nil, r.local, v.number, 0, 0)); more; more = m.it.Next() {
		k, ok := decodeExtentKey(m.it.Key())
		if !ok {
			return 0, 0, corrupt("key", m.it.Key())
		}
		if k.volume != v.number {
			break
		}
		if _, known := v.chunks.get(k.chunk); !known && !v.record.Tombstone {
			return 0, 0, fmt.Errorf("chunk %d has extents and no record", k.chunk)
		}
		if cell := (at{k.chunk, k.block &^ 15}); len(todo) == 0 || todo[len(todo)-1] != cell {
			todo = append(todo, cell)
		}
	}
	err = m.it.Err()
	m.it.main.valid, m.it.older.valid = false, false
	for _, t := range todo {
		if err != nil {
			break
		}
		if err = m.readCell(v.number, t.c, t.b); err != nil {
			break
		}
		m.cell.reset()
		for j := range m.found {
			e := &m.found[j]
			m.cell.add(cellCandidate{gen: e.key.gen, written: e.key.written, layer: layerStore,
				from: uint8(e.key.block - t.b), count: e.count, src: j})
		}
		m.cell.resolve(&keep)
		newest += newestOnDisk(m.found, t.b)
		var older uint16 // blocks of the older range so far
		for i := range m.cell.cands {
			k := &m.cell.cands[i]
			if e := &m.found[k.src]; e.key.older {
				older |= k.cover
			} else if k.cover&older != 0 && e.location.Kind != KindZero {
				return 0, 0, fmt.Errorf("the older range hides data of the main one in chunk %d, cell %d", t.c, t.b)
			}
			if k.tied {
				return 0, 0, fmt.Errorf("two extents of the store name the same bytes in chunk %d, cell %d", t.c, t.b)
			}
			if e := &m.found[k.src]; e.location.Kind == KindLocal {
				blocks += blocksIn(k.live)
				if err = put("store", e.location.At, k.live>>k.from); err != nil {
					break
				}
			}
		}
	}
	return blocks, newest, err
}

func newestOnDisk(found []foundExtent, base uint16) (n int64) {
	for b := base; b < base+cellBlocks; b++ {
		var newest *cellCandidate
		local := false
		for i := range found {
			e := &found[i]
			if k := (cellCandidate{gen: e.key.gen, written: e.key.written}); b >= e.key.block &&
				b < e.key.block+uint16(e.count) && (newest == nil || newer(&k, newest)) {
				newest, local = &k, e.location.Kind == KindLocal && !e.key.older
			}
		}
		if local {
			n++
		}
	}
	return n
}

// PutCold stands in for a commit by the tier: it stores an extent of four blocks in a cold object,
// and the object's name in the chunk's record.
func (r *Replica) PutCold(id block.VolumeID, c block.Chunk, b uint16, written, changed block.Version) error {
	v := r.volumes[id]
	batch := r.db.store.NewBatch()
	batch.Set(appendExtentKey(nil, r.local, extentKey{v.number, c, b, 0, written, false}),
		appendExtent(nil, &storedExtent{count: 4,
			location: Location{Kind: KindCold, Framed: true, Skip: 2, Codec: 1, Key: 3, Stored: 9000, Object: 1,
				Offset: 77},
			crcs: []uint32{1, 2, 3, 4}}))
	batch.Set(appendChunkKey(nil, r.local, v.number, c),
		appendChunk(nil, &chunkRecord{version: written, changed: changed,
			objects: []coldObject{{number: 1, blocks: 4, bytes: 12345, name: "cold/1"}}}))
	return r.db.store.Commit(batch)
}

// ChunkRecord returns what the store's record of a chunk holds.
func (r *Replica) ChunkRecord(id block.VolumeID, c block.Chunk) (version, changed block.Version, objects int,
	err error) {
	p, ok, err := r.db.snap.Get(nil, appendChunkKey(nil, r.local, r.volumes[id].number, c))
	if !ok || err != nil {
		return 0, 0, 0, err
	}
	rec, err := decodeChunk(p)
	return rec.version, rec.changed, len(rec.objects), err
}
