package cache

import (
	"slices"
	"sync/atomic"

	"firn.io/firn/internal/block"
)

// spaces holds the current key prefix (the space) of each region of a volume. Blocks cached under any
// other prefix are outdated. Only the loop that holds the Cache changes the prefixes.
type spaces [regions]atomic.Uint64

// past is a detached volume whose blocks are still held.
type past struct {
	volume block.VolumeID
	tenure block.Tenure
	spaces *spaces
}

// maxPast bounds the detached volumes that are remembered. Each takes 8 KiB.
const maxPast = 256

// frozen is a snapshot with open views. The views share its cached blocks, since all clones of an image
// read the same snapshot.
type frozen struct {
	spaces *spaces
	views  int
}

// resume returns the spaces for a new attachment. If the attachment continues the volume's last attachment on
// this gateway (K3), resume returns the spaces of that one. Otherwise it allocates new spaces. All views of a
// snapshot share their spaces.
func (m *Memory) resume(id block.VolumeID, replaced block.Tenure) *spaces {
	if !replaced.Frozen() {
		return m.claim(id, replaced)
	}
	f := m.frozen[id]
	if f == nil {
		f = &frozen{spaces: m.claim(id, replaced)}
		m.frozen[id] = f
	}
	f.views++
	return f.spaces
}

func (m *Memory) claim(id block.VolumeID, replaced block.Tenure) *spaces {
	if i := slices.IndexFunc(m.past, func(p past) bool { return p.volume == id }); i >= 0 {
		p := m.past[i]
		m.past = slices.Delete(m.past, i, i+1)
		if replaced.Continues(p.tenure) {
			return p.spaces
		}
		m.forget(p.spaces)
	}
	t, space := &spaces{}, m.newSpace()
	for i := range t {
		t[i].Store(space)
	}
	m.live[space] = regions
	return t
}

// leave is called at the end of an attachment that used s. If keep is set, the cached blocks stay valid, so
// that a later attachment that continues this one can reuse them.
func (m *Memory) leave(id block.VolumeID, t block.Tenure, s *spaces, keep bool) {
	if f := m.frozen[id]; f != nil && f.spaces == s {
		if f.views--; f.views > 0 {
			return
		}
		delete(m.frozen, id)
	}
	if !keep {
		m.forget(s)
		return
	}
	if len(m.past) == maxPast {
		m.forget(m.past[0].spaces)
		m.past = slices.Delete(m.past, 0, 1)
	}
	m.past = append(m.past, past{id, t, s})
}

// forget invalidates all blocks that are cached under the spaces in s.
func (m *Memory) forget(s *spaces) {
	for i := range s {
		m.rename(s, i, 0)
	}
}

// rename gives a region another space. Space 0 means none.
func (m *Memory) rename(s *spaces, region int, space uint64) {
	old := s[region].Swap(space)
	if m.live[old]--; m.live[old] <= 0 {
		delete(m.live, old)
	}
	if space != 0 {
		m.live[space]++
	}
}
