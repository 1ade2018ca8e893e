package cold

import (
	"slices"
	"time"

	"firn.io/firn/internal/block"
)

// coldLinger is how long a read of the largest size waits for its neighbours before it calls the
// object store. A gateway that reads ahead asks for all of a chunk at once, in several requests. One
// call for all of them is faster, and at most stores cheaper.
const coldLinger = time.Millisecond

// linger makes r wait for neighbouring reads if that is worthwhile, and reports whether r waits. On a
// slow link it is not worthwhile, because the first read would have to wait for the data of all joined reads.
func (c *coldReads) linger(r *coldRead) bool {
	if r.lingered || c.trouble != nil || c.width.Now < c.width.Most ||
		int(r.Query.Count)*block.Size < block.MaxEntryBytes {
		return false
	}
	r.lingered = true
	c.lingering = append(c.lingering, r)
	c.tier.loop.After(coldLinger, func() {
		if i := slices.Index(c.lingering, r); i >= 0 {
			c.lingering = slices.Delete(c.lingering, i, i+1)
			r.next()
		}
	})
	return true
}

// join extends p with the parts of lingering reads that are adjacent to it in the same object. It returns the
// combined part, the index of p's first frame in it, and the joined reads, which stop lingering.
func (c *coldReads) join(p *Part) (all *Part, first int, joined []*coldRead) {
	all = &Part{object: p.object, frames: p.frames}
	adjoin := func(a, b []block.ColdFrame) bool { return a[len(a)-1].Offset+a[len(a)-1].Stored == b[0].Offset }
	for i := 0; i < len(c.lingering); i++ {
		r := c.lingering[i]
		switch q := &r.Parts[0]; {
		case q.object != p.object:
			continue
		case adjoin(all.frames, q.frames):
			all.frames = slices.Concat(all.frames, q.frames)
		case adjoin(q.frames, all.frames):
			all.frames, first = slices.Concat(q.frames, all.frames), first+len(q.frames)
		default:
			continue
		}
		joined = append(joined, r)
		c.lingering = slices.Delete(c.lingering, i, i+1)
		i = -1 // a read that was skipped may be adjacent now
	}
	return all, first, joined
}
