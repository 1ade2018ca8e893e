package stamp

import "fmt"

// Cut checks that a snapshot shows the volume at a single instant:
//   - It holds every write that was acknowledged before the snapshot was requested.
//   - It holds no write that began after the snapshot was reported as complete.
//   - If it holds a write, it holds everything that was acknowledged before that write began.
type Cut struct {
	r   *Read
	end instant
}

// BeginCut records that a snapshot was requested. Until Cancel is called, the history keeps the writes
// that are needed to check the snapshot.
func (h *History) BeginCut() *Cut { return &Cut{r: h.BeginRead(0), end: never} }

// Fix records that the snapshot was reported as complete.
func (c *Cut) Fix() {
	c.r.h.mu.Lock()
	defer c.r.h.mu.Unlock()
	c.end = c.r.h.tick()
}

// Cancel forgets the cut.
func (c *Cut) Cancel() { c.r.Failed() }

// Check verifies p, the content of the snapshot from sector 0 on. It may be called repeatedly.
func (c *Cut) Check(p []byte) error {
	h := c.r.h
	h.mu.Lock()
	defer h.mu.Unlock()
	begin := c.r.begin // the start of the snapshot, or of the latest write in it if that is later
	stamps := make([]Stamp, len(p)/SectorBytes)
	for i := range stamps {
		at := int64(i)
		st, err := Parse(p[i*SectorBytes:][:SectorBytes])
		if err != nil {
			return &Fault{Torn, at, err.Error()}
		}
		if st.Seq != 0 && (st.Volume != h.volume || st.Sector != at) {
			return &Fault{Misdirected, at, fmt.Sprintf("holds sector %d of volume %x", st.Sector, st.Volume)}
		}
		stamps[i] = st
		for _, w := range h.sectors[at] {
			if st.Seq == 0 || w.seq != st.Seq {
				continue
			}
			if w.begin > c.end {
				return &Fault{Late, at, fmt.Sprintf("sequence %d began after the snapshot was reported", st.Seq)}
			}
			begin = max(begin, w.begin)
		}
	}
	for i, st := range stamps {
		if f := h.judgeCut(begin, int64(i), st); f != nil {
			return f
		}
	}
	return nil
}

// judgeCut checks that a sector holds nothing older than the newest write that had completed before the
// instant begin.
func (h *History) judgeCut(begin instant, sector int64, st Stamp) error {
	var floor *landing
	for _, w := range h.sectors[sector] {
		if w.done() < begin && (floor == nil || w.begin > floor.begin) {
			floor = w
		}
	}
	if floor == nil && st.Seq == 0 {
		return nil
	}
	for _, w := range h.sectors[sector] {
		same := w.seq == st.Seq || st.Seq == 0 && w.zero
		if same && (floor == nil || w.bound() >= floor.begin || w == floor) {
			return nil
		}
	}
	if floor == nil {
		return &Fault{Invented, sector, fmt.Sprintf("sequence %d does not cover this sector or was refused", st.Seq)}
	}
	return &Fault{Lost, sector, fmt.Sprintf("the snapshot holds sequence %d, but sequence %d (zero: %v) was done before",
		st.Seq, floor.seq, floor.zero)}
}
