package index

import (
	"encoding/binary"
	"slices"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// Installing a copy of another replica's state (C3).
//
// A replica that is too far behind its group's log copies the state of another replica, chunk by chunk. It
// serves nothing in the meantime. Below, "the view" is the state being copied, and S is its Raft index. M is
// the version of the replica's own state when the copy began; that state must be completely in the store. A
// durable record, the mark, holds M and S. The mark is written before any other part of the copy, and removed
// by the batch that sets the applied index to S.
//
// While the mark exists, the store holds some chunks in their state at S and others in their state at M. An
// interrupted copy resumes from the same M, with a view at the same S or a later one. A chunk that was
// already replaced is sent again only if it has changed since it was replaced. Even then, data that the replica
// already has is not sent. A copy can also resume with a view between M and S, but then all chunks are sent.

// installMark is the content of the mark: the durable record that a copy has begun and is incomplete.
type installMark struct {
	base   block.Version // M
	target uint64        // S, the index of the view that chunks are copied from
}

const installBytes = 1 + 8 + 8

func appendInstalling(dst []byte, i *installMark) []byte {
	dst = append(dst, recordVersion)
	return appendUint64(appendUint64(dst, uint64(i.base)), i.target)
}

func decodeInstalling(p []byte) (*installMark, error) {
	if len(p) != installBytes || p[0] != recordVersion {
		return nil, corrupt("mark of a copy", p)
	}
	i := &installMark{base: block.Version(binary.LittleEndian.Uint64(p[1:])), target: binary.LittleEndian.Uint64(p[9:])}
	if i.target > block.MaxRaftIndex || i.target == 0 {
		return nil, corrupt("mark of a copy", p)
	}
	return i, nil
}

// Installing reports whether a copy has begun and is incomplete. The replica must then not be read,
// and must not take part in its group. target is the index of the view that was being copied. The view that
// resumes the copy should be at that index or later.
func (r *Replica) Installing() (target uint64, ok bool) {
	if r.installing == nil {
		return 0, false
	}
	return r.installing.target, true
}

// ChunkID identifies a chunk within a replica, by its volume's number.
type ChunkID struct {
	Volume uint32
	Chunk  block.Chunk
}

// Copy is the receiving side of the copy of one view. Its methods are called on the Loop, and the
// blocking parts are Jobs. The order of calls:
//
//	Head    for all records of HeadRange, then HeadDone
//	Table   for all records of TableRange, then TableDone
//	Begin   a job
//	Next    returns a few chunks; repeat Next and these steps until Ended:
//	          Extents  for each chunk, with all records of its range
//	          Compare  a job
//	          Placed   for each run in Needs, once its data is on this disk
//	          Replace  a job
//	Finish  a job; the copy is durable after the next flush
//
// Replica.Drained must return true before each call of Begin, Compare, Replace and Finish. Blocks that
// collection moves are added to the delta, so after such a move the caller must first make a normal checkpoint.
type Copy struct {
	r             *Replica
	base          block.Version
	group         *groupRecord
	volumes       map[uint32]*copyVolume
	sortedVolumes []*copyVolume // by number
	byID          map[block.VolumeID]*copyVolume

	cursor ChunkID       // position in the replica's own chunk table; everything below has been compared
	drop   []wantedChunk // chunks to drop, until the table is complete
	want   []wantedChunk
	next   int

	chunks []*copyChunk
	needs  []Need
	ended  bool
}

// copyVolume is a volume during a copy.
type copyVolume struct {
	in    *volumeState // the view's state of the volume, including its markers
	v     *volumeState // the replica's own state; nil until Begin if the replica did not have the volume
	union *rangeMarkers
	early bool // not in this view; an earlier copy created it from a newer view
}

// wantedChunk is a chunk to replace, or to drop if record is nil.
type wantedChunk struct {
	id     ChunkID
	record []byte
}

func (w *wantedChunk) dropped() bool { return w.record == nil }

// NewCopy returns a Copy that starts from the replica's own state, which must be completely in the store
// (Unmerged is false). If an earlier copy was interrupted, the new Copy starts from the same version as that
// copy did, which the mark records.
func (r *Replica) NewCopy() *Copy {
	c := &Copy{r: r, base: block.MakeVersion(r.group.era, r.group.applied), volumes: make(map[uint32]*copyVolume),
		byID: make(map[block.VolumeID]*copyVolume)}
	if r.installing != nil {
		c.base = r.installing.base
	}
	return c
}

// Drained reports whether the replica has no delta and no job in flight.
func (r *Replica) Drained() bool { return !r.busy && !r.removed && len(r.touched) == 0 }

// The key ranges that a copy asks for.
var (
	headFrom, headTo   = []byte{kindGroup}, []byte{kindChunk}
	tableFrom, tableTo = []byte{kindChunk}, []byte{kindChunk + 1}
)

// HeadRange returns the key range of the group record, the volume records and the range markers.
func HeadRange() (from, to []byte) { return headFrom, headTo }

// TableRange returns the key range of the chunk records.
func TableRange() (from, to []byte) { return tableFrom, tableTo }

// Range returns the key range of the chunk's extents.
func (id ChunkID) Range() (from, to []byte) {
	return appendExtentPrefix(nil, 0, id.Volume, id.Chunk, 0)[headLen-1:],
		appendExtentPrefix(nil, 0, id.Volume, id.Chunk+1, 0)[headLen-1:]
}

// Head accepts records of HeadRange. It fails with Corrupt or Unsupported if it cannot use a record.
func (c *Copy) Head(recs []Record) error {
	for _, rec := range recs {
		if err := c.head(appendLocal(nil, 0, rec.Key), rec.Value); err != nil {
			return err
		}
	}
	return nil
}

func (c *Copy) head(key, value []byte) error {
	if len(key) < headLen {
		return corrupt("key", key)
	}
	switch key[headLen-1] {
	case kindGroup:
		g, err := decodeGroup(value)
		if err != nil || len(key) != headLen || c.group != nil {
			return corrupt("group record", value)
		}
		c.group = &g
		return nil
	case kindVolume:
		id, ok := decodeVolumeKey(key)
		if !ok || c.byID[id] != nil {
			return corrupt("volume key", key)
		}
		v, err := decodeVolume(id, value)
		if err != nil {
			return err
		}
		if v.number == 0 || c.volumes[v.number] != nil {
			return corrupt("volume record", value)
		}
		cv := &copyVolume{in: v}
		c.volumes[v.number], c.byID[id] = cv, cv
		c.sortedVolumes = append(c.sortedVolumes, cv)
		return nil
	case kindValue:
		if id, ok := decodeVolumeKey(key); ok && c.byID[id] != nil {
			c.byID[id].in.record.VolumeValue = slices.Clone(value)
			return nil
		}
	case kindMarker:
		number, g, s, ok := decodeMarkerKey(key)
		written, err := decodeVersion(value)
		if ok && err == nil && c.volumes[number] != nil {
			s.written = written
			return c.volumes[number].in.loadMarker(g, s, key)
		}
	}
	return corrupt("key", key)
}

// loadMarker adds a range marker read from a store. Markers of one generation must come in order
// and must not overlap.
func (v *volumeState) loadMarker(g block.Generation, s markerSpan, key []byte) error {
	for i := range v.markers.layers {
		l := &v.markers.layers[i]
		if j := len(l.spans); l.gen == g && j > 0 && l.spans[j-1].to > s.from {
			return corrupt("range marker", key)
		}
	}
	v.markers.add(g, s)
	return nil
}

// HeadDone checks the head records and returns the replica's state after the copy: its applied index
// and term, and the encoded members. It fails with Corrupt or Unsupported if it cannot use the records, and with
// Unavailable if the view is older than the replica's state.
func (c *Copy) HeadDone() (index, term uint64, conf []byte, err error) {
	r, g := c.r, c.group
	if g == nil {
		return 0, 0, nil, block.Errorf(block.Corrupt, "index: a view without a group record")
	}
	switch {
	case g.feature > feature.CurrentGroupLevel():
		return 0, 0, nil, block.Errorf(block.Unsupported,
			"group %d is at feature level %d, this build knows %d: run a newer one",
			r.key.Group, g.feature, feature.CurrentGroupLevel())
	case g.applied < r.group.applied || g.era < r.group.era:
		return 0, 0, nil, block.Errorf(block.Unavailable,
			"group %d: a view at %d of era %d, the replica needs one at %d or later",
			r.key.Group, g.applied, g.era, r.group.applied)
	case g.era != r.group.era, r.installing != nil && g.applied < r.installing.target:
		c.base = 0 // chunks that an earlier copy replaced or dropped may be newer than the view
	}
	slices.SortFunc(c.sortedVolumes, func(a, b *copyVolume) int { return int(int64(a.in.number) - int64(b.in.number)) })
	for _, v := range r.sortedVolumes {
		if r.installing != nil && v.number > g.volumes && c.volumes[v.number] == nil {
			cv := &copyVolume{in: v, v: v, union: v.markers, early: true}
			c.volumes[v.number] = cv
			c.sortedVolumes = append(c.sortedVolumes, cv)
			continue
		}
		if cv := c.volumes[v.number]; cv == nil || cv.in.record.Volume != v.record.Volume {
			return 0, 0, nil, block.Errorf(block.Corrupt, "group %d: volume %v has number %d here and not in the view",
				r.key.Group, v.record.Volume, v.number)
		}
		c.volumes[v.number].v = v
	}
	for _, cv := range c.sortedVolumes {
		if cv.early {
			continue
		}
		if cv.in.number > g.volumes {
			return 0, 0, nil, block.Errorf(block.Corrupt, "volume number %d of %d", cv.in.number, g.volumes)
		}
		own := &rangeMarkers{}
		if cv.v != nil {
			own = cv.v.markers
		}
		cv.union = own.union(cv.in.markers)
	}
	return g.applied, g.term, g.conf, nil
}

// Table accepts records of the chunk table, in order.
func (c *Copy) Table(recs []Record) error {
	for _, r := range recs {
		number, chunk, ok := decodeChunkKey(appendLocal(nil, 0, r.Key))
		rec, err := decodeChunk(r.Value)
		id := ChunkID{number, chunk}
		if !ok || err != nil || r.Key[0] != kindChunk || c.volumes[number] == nil ||
			c.volumes[number].early || id.before(c.cursor) {
			return corrupt("chunk record", r.Value)
		}
		c.dropTo(id)
		c.cursor = ChunkID{number, chunk + 1}
		if rec.changed > c.base && !c.has(id, &rec) {
			c.want = append(c.want, wantedChunk{id, slices.Clone(r.Value)})
		}
	}
	return nil
}

// has reports whether an interrupted copy has already installed the view's version of the chunk. If one of the
// replica's chunks is newer than c.base (M), a copy must have installed it. Without this check, a large replica
// would compare all its data again at each attempt, and the view would expire first.
func (c *Copy) has(id ChunkID, rec *chunkRecord) bool {
	v := c.volumes[id.Volume].v
	if v == nil || c.base == 0 || !rec.plain() {
		return false
	}
	at, there := v.chunks.get(id.Chunk)
	return there && at == rec.version && at > c.base && !v.chunks.hasExtras(id.Chunk)
}

// TableDone ends the chunk table. Chunks to drop are handled first, because the disk may need the
// room.
func (c *Copy) TableDone() {
	c.dropTo(ChunkID{Volume: 1<<32 - 1})
	c.want, c.drop = append(c.drop, c.want...), nil
}

func (id ChunkID) before(o ChunkID) bool {
	return id.Volume < o.Volume || id.Volume == o.Volume && id.Chunk < o.Chunk
}

// dropTo schedules the replica's own chunks between the cursor and id to be dropped, because the view
// does not have them.
func (c *Copy) dropTo(id ChunkID) {
	for _, v := range c.r.sortedVolumes {
		if v.number < c.cursor.Volume || v.number > id.Volume {
			continue
		}
		from := block.Chunk(0)
		if v.number == c.cursor.Volume {
			from = c.cursor.Chunk
		}
		for at, ok := v.chunks.next(from); ok &&
			(v.number < id.Volume || at < id.Chunk); at, ok = v.chunks.next(at + 1) {
			c.drop = append(c.drop, wantedChunk{id: ChunkID{v.number, at}})
		}
	}
}

// Chunks returns how many chunks are done, and how many the copy replaces or drops in total.
func (c *Copy) Chunks() (done, total int) { return c.next - len(c.chunks), len(c.want) }

// Begin returns the job that writes the mark and creates the volumes that the replica does not
// have.
func (c *Copy) Begin() *Job {
	r := c.r
	mark := &installMark{base: c.base, target: c.group.applied}
	group := r.group
	group.volumes = max(group.volumes, c.group.volumes)
	m := newMerger(r)
	var fresh []*copyVolume
	m.batch = m.store.NewBatch()
	m.batch.Set(appendHead(nil, r.local, kindCopy), appendInstalling(nil, mark))
	m.batch.Set(appendHead(nil, r.local, kindGroup), appendGroup(nil, &group))
	format := formatOf(c.group.feature)
	if format > r.db.format { // chunks are written before the group's record
		setFormat(m.batch, format)
	}
	for _, cv := range c.sortedVolumes {
		if cv.v == nil {
			fresh = append(fresh, cv)
			m.batch.Set(appendVolumeKey(nil, r.local, kindVolume, cv.in.record.Volume),
				appendVolume(nil, cv.in, cv.in.floorVersion))
		}
	}
	return &Job{
		run: func() error { return m.store.Commit(m.batch) },
		finish: func() {
			r.installing = mark
			r.group.volumes = group.volumes
			r.db.format = max(r.db.format, format)
			for _, cv := range fresh {
				v := *cv.in
				v.markers = &rangeMarkers{}
				v.saved, v.sharing = v.markers, true
				cv.v = &v
				r.adopt(&v)
			}
			r.settleJob(m, nil, r.committed)
		},
	}
}

// Finish returns the job that completes the copy. In one batch, the job sets everything except chunks to the
// view's state, removes the mark, and stores the new applied index. Each volume keeps its own range markers in
// addition to the view's, because only the replica's own reaper may remove a marker. It also keeps the higher
// of the two floor versions. Volumes that the view does not have yet are removed. Applying the log creates them
// again, under the same numbers.
func (c *Copy) Finish() *Job {
	r := c.r
	m := newMerger(r)
	m.batch = m.store.NewBatch()
	for _, cv := range c.sortedVolumes {
		id := cv.in.record.Volume
		if cv.early { // its chunks were dropped; it never had markers
			m.batch.Delete(appendVolumeKey(m.key[:0], m.local, kindVolume, id))
			m.batch.Delete(appendUsageKey(m.key[:0], m.local, cv.in.number))
			continue
		}
		cv.in.floorVersion = max(cv.in.floorVersion, cv.v.floorVersion)
		m.batch.Set(appendVolumeKey(m.key[:0], m.local, kindVolume, id), appendVolume(nil, cv.in, cv.in.floorVersion))
		if len(cv.in.record.VolumeValue) > 0 {
			m.batch.Set(appendVolumeKey(m.key[:0], m.local, kindValue, id), cv.in.record.VolumeValue)
		} else {
			m.batch.Delete(appendVolumeKey(m.key[:0], m.local, kindValue, id))
		}
		diffMarkers(cv.v.saved, cv.union, func(g block.Generation, s markerSpan) {
			m.batch.Delete(appendMarkerKey(m.key[:0], m.local, cv.in.number, g, s))
		}, func(g block.Generation, s markerSpan) {
			m.batch.Set(appendMarkerKey(m.key[:0], m.local, cv.in.number, g, s), appendVersion(m.value[:0], s.written))
		})
	}
	m.batch.Set(appendHead(nil, m.local, kindGroup), appendGroup(nil, c.group))
	m.batch.Delete(appendHead(nil, m.local, kindCopy))
	return &Job{
		run:    func() error { return m.store.Commit(m.batch) },
		finish: func() { c.finish(m) },
	}
}

func (c *Copy) finish(m *storeMerger) {
	r := c.r
	r.group = *c.group
	r.committed = r.group.applied
	r.installing = nil
	r.entries, r.spans = 0, 0
	r.dirty = slices.DeleteFunc(r.dirty, func(v *volumeState) bool { v.dirty = false; return true })
	for _, cv := range c.sortedVolumes {
		v, in := cv.v, cv.in
		if cv.early {
			delete(r.volumes, in.record.Volume)
			r.sortedVolumes = slices.DeleteFunc(r.sortedVolumes, func(o *volumeState) bool { return o == v })
			continue
		}
		v.record, v.window, v.retained, v.floorVersion = in.record, in.window, in.retained, in.floorVersion
		v.replacedEpoch, v.replacedNonce = in.replacedEpoch, in.replacedNonce
		v.markers, v.saved, v.sharing = cv.union, cv.union, true
		v.valueDirty = false
		// Reset the reaper's position: the copy may have added extents in the part already reaped.
		v.reapCursor = reapCursor{}
		r.spans += v.markers.count()
	}
	r.sweepAll()
	r.settleJob(m, nil, r.committed)
}

// union returns markers that hide everything that m or o hides. Where spans of the same generation
// overlap, the newer span wins.
func (m *rangeMarkers) union(o *rangeMarkers) *rangeMarkers {
	u := m.clone()
	for i := range o.layers {
		l := &o.layers[i]
		for _, s := range l.spans {
			u.addOld(l.gen, s)
		}
	}
	return u
}

// addOld is like add, but s may be older than existing markers.
func (m *rangeMarkers) addOld(g block.Generation, s markerSpan) {
	// The parts of s that no newer span covers.
	var parts []markerSpan
	from := s.from
	for i := range m.layers {
		if m.layers[i].gen != g {
			continue
		}
		for _, o := range m.layers[i].spans {
			if o.to <= from || o.from >= s.to || o.written < s.written {
				continue
			}
			if o.from > from {
				parts = append(parts, markerSpan{from, o.from, s.written})
			}
			from = o.to
		}
	}
	if from < s.to {
		parts = append(parts, markerSpan{from, s.to, s.written})
	}
	for _, p := range parts {
		m.add(g, p)
	}
}
