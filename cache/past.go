package cache

import (
	"slices"
	"sync/atomic"

	"firn.io/firn/internal/block"
)

// keySpaces holds the current key prefix (the space) of each region of a volume. Blocks cached under any
// other prefix are outdated. Only the loop that holds the Cache changes the prefixes.
type keySpaces [regions]atomic.Uint64

// detachedVolume describes a detached volume whose blocks are still in the cache.
type detachedVolume struct {
	volume      block.VolumeID
	attachEpoch block.AttachEpoch
	spaces      *keySpaces
}

// maxPast bounds the detached volumes that are remembered. Each takes 8 KiB.
const maxPast = 256

// snapshotKey keeps views from before and after a rescue apart, since it may change a snapshot.
type snapshotKey struct {
	id  block.VolumeID
	era uint32
}

// snapshotCache is the cache state of a snapshot that has open views. All views share the snapshot's
// cached blocks. This matters because all clones of an image read the same snapshot.
type snapshotCache struct {
	spaces *keySpaces
	views  int
}

// resume returns the key prefixes (spaces) for a new attachment. If the new attachment continues the volume's
// previous attachment on this gateway (K3), resume returns the previous attachment's spaces, so the cached
// blocks stay usable. Otherwise it allocates new spaces. All views of a snapshot share their spaces.
func (m *Memory) resume(id block.VolumeID, replaced block.AttachEpoch) *keySpaces {
	if !replaced.Frozen() {
		return m.claim(id, replaced)
	}
	key := snapshotKey{id, replaced.Groups}
	f := m.frozen[key]
	if f == nil {
		f = &snapshotCache{spaces: m.claim(id, replaced)}
		m.frozen[key] = f
	}
	f.views++
	return f.spaces
}

func (m *Memory) claim(id block.VolumeID, replaced block.AttachEpoch) *keySpaces {
	if i := slices.IndexFunc(m.past, func(p detachedVolume) bool { return p.volume == id }); i >= 0 {
		p := m.past[i]
		m.past = slices.Delete(m.past, i, i+1)
		if replaced.Continues(p.attachEpoch) {
			return p.spaces
		}
		m.forget(p.spaces)
	}
	t, space := &keySpaces{}, m.newSpace()
	for i := range t {
		t[i].Store(space)
	}
	m.live[space] = regions
	return t
}

// leave is called at the end of an attachment that used s. If keep is true, the cached blocks stay valid, so
// that a later attachment can reuse them if it continues tenure t.
func (m *Memory) leave(id block.VolumeID, t block.AttachEpoch, s *keySpaces, keep bool) {
	key := snapshotKey{id, t.Groups}
	if f := m.frozen[key]; f != nil && f.spaces == s {
		if f.views--; f.views > 0 {
			return
		}
		delete(m.frozen, key)
	}
	if m.attached[id] == s {
		delete(m.attached, id)
	}
	if !keep {
		m.forget(s)
		return
	}
	if len(m.past) == maxPast {
		m.forget(m.past[0].spaces)
		m.past = slices.Delete(m.past, 0, 1)
	}
	m.past = append(m.past, detachedVolume{id, t, s})
}

// forget invalidates all blocks that are cached under the spaces in s.
func (m *Memory) forget(s *keySpaces) {
	for i := range s {
		m.rename(s, i, 0)
	}
}

// rename assigns a new key prefix (space) to a region, which invalidates the region's cached blocks. Space 0
// means that the region has no prefix.
func (m *Memory) rename(s *keySpaces, region int, space uint64) {
	old := s[region].Swap(space)
	if m.live[old]--; m.live[old] <= 0 {
		delete(m.live, old)
	}
	if space != 0 {
		m.live[space]++
	}
}
