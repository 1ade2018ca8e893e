package index

import (
	"bytes"

	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
)

// Record is one record of a replica as it is sent to another replica. Key and Value are as in
// docs/internals/format/index.md, except that Key lacks the local id and so begins with its kind. Every extent is sent
// with kindExtent in its key, even one that is stored as kindOlder. The locations in an extent refer to the sender's
// disk.
type Record struct {
	Key, Value []byte
}

// recordOverhead is the space that a record takes in a page besides its key and value.
const recordOverhead = 8

// View is the state of a replica as of its last checkpoint. It does not change. It pins a snapshot
// of the store. The caller must pin the blocks that the extents point at (seglog.Log.Pin, in the
// same turn of the Loop).
type View struct {
	db    *DB
	snap  *sharedSnapshot
	local localID
}

// Unmerged reports whether memory holds changes that a View would lack.
func (r *Replica) Unmerged() bool {
	return r.group.applied != r.committed || len(r.touched) > 0 || len(r.dirty) > 0
}

// View pins the state of the last checkpoint. It returns nil before the first checkpoint, and while
// a copy is being installed.
func (r *Replica) View() *View {
	if !r.catalog || r.removed || r.installing != nil {
		return nil
	}
	return &View{db: r.db, snap: r.db.acquire(), local: r.local}
}

// DataBytes returns about how many bytes of this disk the replica's data takes.
func (r *Replica) DataBytes() int64 {
	n := int64(0)
	for _, v := range r.sortedVolumes {
		n += r.Usage(v.record.Volume)
	}
	return n
}

// Release ends the use of v. It is called on the Loop, when Scan and Locate are not running.
func (v *View) Release() { v.db.release(v.snap) }

// copied reports whether records of a kind are sent to other replicas.
func copied(kind byte) bool {
	switch kind {
	case kindGroup, kindVolume, kindValue, kindMarker, kindChunk, kindExtent:
		return true
	}
	return false
}

// Scan returns the records with keys in [from, to), in order. It returns as many as fit into maxBytes, but
// always includes the first. next is the key at which to continue, or nil at the end. Scan blocks and may be
// called off the Loop. It fails with Invalid for a range that is not sent to other replicas.
func (v *View) Scan(from, to []byte, maxBytes int) (recs []Record, next []byte, err error) {
	if len(from) == 0 || len(to) == 0 || len(from) > extentLen || len(to) > extentLen || bytes.Compare(from, to) >= 0 ||
		!copied(from[0]) || from[0] < kindLive && to[0] > kindLive ||
		bytes.Compare(to, []byte{kindExtent + 1}) > 0 {
		return nil, nil, block.Errorf(block.Invalid, "index: a scan of [%x, %x)", from, to)
	}
	it, err := iterate(v.snap, appendLocal(nil, v.local, from), appendLocal(nil, v.local, to), from[0] == kindExtent)
	if err != nil {
		return nil, nil, err
	}
	defer func() {
		if cerr := it.Close(); err == nil {
			err = cerr
		}
	}()
	size := 0
	for ok := it.Seek(appendLocal(nil, v.local, from)); ok; ok = it.Next() {
		key := it.Key()[headLen-1:]
		if size += len(key) + len(it.Value()) + recordOverhead; size > maxBytes && len(recs) > 0 {
			return recs, bytes.Clone(key), nil
		}
		recs = append(recs, Record{bytes.Clone(key), bytes.Clone(it.Value())})
	}
	return recs, nil, it.Err()
}

func appendLocal(dst []byte, l localID, key []byte) []byte {
	return append(appendHead(dst, l, 0)[:headLen-1], key...)
}

// Locate returns the location and the CRCs of part of an extent. The part begins skip blocks into the extent
// and is count blocks long. key is the extent's key as in a Record. Place blocks and may be called off the
// Loop. It fails with NotFound if there is no such extent, and with Invalid if the key is malformed, or if the part
// is empty, exceeds the extent or is not stored as plain blocks on this disk.
func (v *View) Locate(key []byte, skip, count uint8) (at seglog.Location, crcs []uint32, err error) {
	full := appendLocal(nil, v.local, key)
	k, ok := decodeExtentKey(full)
	if !ok {
		return at, nil, block.Errorf(block.Invalid, "index: %x is not the key of an extent", key)
	}
	value, ok, err := v.snap.Get(nil, full)
	if err == nil && !ok {
		k.older = true
		value, ok, err = v.snap.Get(nil, appendExtentKey(nil, v.local, k))
	}
	if err != nil {
		return at, nil, err
	}
	if !ok {
		return at, nil, block.Errorf(block.NotFound, "index: no extent %x", key)
	}
	var e storedExtent
	if _, err := decodeExtent(&e, k.block, value, nil); err != nil {
		return at, nil, err
	}
	if e.location.Kind != KindLocal || e.location.Framed || count == 0 || int(skip)+int(count) > int(e.count) {
		return at, nil, block.Errorf(block.Invalid, "index: blocks %d+%d of an extent of %d, kind %d",
			skip, count, e.count, e.location.Kind)
	}
	return e.location.forward(uint16(skip)).At, e.crcs[skip : skip+count], nil
}

// Extent returns a Query for part of an extent. The part begins skip blocks into the extent and is count
// blocks long. key is the extent's key as in a Record. Extent returns false if the blocks cannot be part of
// an extent, or if the replica does not have the volume.
func (r *Replica) Extent(key []byte, skip, count uint8) (Query, bool) {
	k, ok := decodeExtentKey(appendLocal(nil, r.local, key))
	if !ok || count == 0 || int(k.block)+int(skip)+int(count) > block.BlocksPerChunk {
		return Query{}, false
	}
	for _, v := range r.sortedVolumes {
		if v.number == k.volume {
			return Query{Volume: v.record.Volume, Generation: k.gen, Chunk: k.chunk,
				Block: block.Index(k.block) + block.Index(skip), Count: uint16(count)}, true
		}
	}
	return Query{}, false
}
