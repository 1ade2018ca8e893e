package backup

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"
)

const (
	// clockSlack is how far two clocks may differ before one of them counts as wrong.
	clockSlack = 15 * time.Minute
	// maxSequence is the highest sequence number: every JSON reader holds it exactly.
	maxSequence = 1 << 53
	// maxFollows bounds Manifest.Follows.
	maxFollows = 16
	// evidenceTables is how many tables of an unnumbered backup are read to learn what it builds on.
	evidenceTables = 4
	// DateFormat is how backups are dated in lists and messages.
	DateFormat = "2006-01-02 15:04"
)

// sequence returns the backup's sequence number, or 0 if it is unknown.
func (e Entry) sequence() uint64 {
	if e.Manifest == nil {
		return 0
	}
	return e.Manifest.Sequence
}

// Warning returns a sentence about the backup's date if that is suspicious, and otherwise "".
func (e Entry) Warning() string {
	if e.Doubt == "" {
		return ""
	}
	return fmt.Sprintf("%s is dated %s, %s: see that the clocks are right. Backups count in the order in which they were made",
		e, e.Taken.Local().Format(DateFormat), e.Doubt)
}

// String names the backup in a message.
func (e Entry) String() string {
	if e.Manifest == nil {
		return fmt.Sprintf("backup %s of volume %s", e.ID.Short(), e.Volume)
	}
	return fmt.Sprintf("backup %s of %s", e.ID.Short(), e.Manifest.Name)
}

// sortBySuccession sorts the backups by succession (O4), and sets their Date and Doubt. Sequence
// numbers decide. Without them, a backup comes after those that it builds on. Dates decide only what is left.
func (s *Store) sortBySuccession(ctx context.Context, h *backupHistory) error {
	now := s.now()
	begun := map[ID]time.Time{}
	after := map[ID][]ID{}
	for _, e := range slices.Backward(h.marks) {
		begun[e.ID] = e.Taken
	}
	for _, e := range h.marks {
		after[e.ID] = append(after[e.ID], e.base)
	}
	all := h.backups
	for i := range all {
		e := &all[i]
		e.Date = witnessed(*e, begun[e.ID])
		if e.sequence() > 0 { // marks can be added by anybody, later
			after[e.ID] = slices.Clone(e.Manifest.Follows)
		}
	}
	if !slices.IsSortedFunc(all, func(a, b Entry) int { return a.Stored.Compare(b.Stored) }) ||
		len(all) > 1 && all[len(all)-1].Taken.Sub(now) > clockSlack {
		if err := s.builtOn(ctx, all, after); err != nil {
			return err
		}
	}
	arrange(all, after, now)
	redate(all, now)
	return nil
}

// witnessed returns when a backup was taken. The gateway's clock is overruled if those of the command and of the
// store both contradict it in the same direction. A late time of the store alone means nothing: it may be a copy.
func witnessed(e Entry, begun time.Time) time.Time {
	if e.Stored.IsZero() {
		return e.Taken
	}
	if begun.IsZero() {
		begun = e.Taken
	}
	if first := earlier(begun, e.Stored); first.Sub(e.Taken) > clockSlack {
		return first
	}
	if last := later(begun, e.Stored); e.Taken.Sub(last) > clockSlack {
		return last
	}
	return e.Taken
}

// builtOn adds to after the backups whose objects each unnumbered backup uses.
func (s *Store) builtOn(ctx context.Context, all []Entry, after map[ID][]ID) error {
	found := make([][]ID, len(all))
	err := each(ctx, len(all), func(ctx context.Context, i int) (err error) {
		if m := all[i].Manifest; m != nil && m.Sequence == 0 {
			found[i], err = remembered(s, m.ID, func() ([]ID, error) { return s.lenders(ctx, m) })
		}
		return err
	})
	for i, e := range all {
		after[e.ID] = append(after[e.ID], found[i]...)
	}
	return err
}

// lenders returns the other backups whose objects the first tables of m name.
func (s *Store) lenders(ctx context.Context, m *Manifest) (out []ID, err error) {
	seen := map[ID]bool{m.ID: true}
	for _, ref := range m.Tables[:min(len(m.Tables), evidenceTables)] {
		t, err := s.table(ctx, m, ref.Part)
		if err != nil && !isBad(err) {
			return nil, err
		}
		for _, o := range slices.Concat(t...) {
			if !seen[o.Backup] {
				seen[o.Backup], out = true, append(out, o.Backup)
			}
		}
	}
	return out, nil
}

// arrange sorts backups so that each follows those that after names for it, and those with a lower sequence number.
func arrange(all []Entry, after map[ID][]ID, now time.Time) {
	type place struct {
		at    time.Time
		depth int // among those that got their time from the same backup
		done  bool
	}
	places := map[ID]*place{}
	for _, e := range all {
		places[e.ID] = &place{at: e.Date}
		if e.Date.Sub(now) > clockSlack && !e.Stored.IsZero() && e.Date.Sub(e.Stored) > clockSlack {
			places[e.ID].at = e.Stored
		}
	}
	byPlace := func(a, b Entry) int {
		p, q := places[a.ID], places[b.ID]
		return cmp.Or(p.at.Compare(q.at), p.depth-q.depth, a.Taken.Compare(b.Taken), a.Stored.Compare(b.Stored))
	}
	slices.SortStableFunc(all, byPlace)
	chain := numbered(all)
	for i, lower := 1, -1; i < len(chain); i++ {
		if chain[i].sequence() > chain[i-1].sequence() {
			lower = i - 1
		}
		if lower >= 0 {
			after[chain[i].ID] = append(after[chain[i].ID], chain[lower].ID)
		}
	}
	// Of two dates that contradict the succession, one in the future is the wrong one. Otherwise the successor moves.
	for _, e := range all {
		for _, id := range after[e.ID] {
			if p := places[id]; p != nil && p.at.Sub(now) > clockSlack {
				p.at = earlier(p.at, places[e.ID].at)
			}
		}
	}
	var settle func(id ID) *place
	settle = func(id ID) *place {
		p := places[id]
		if p == nil || p.done { // also ends a cycle, as of two backups that reused each other's objects
			return p
		}
		p.done = true
		for _, before := range after[id] {
			if q := settle(before); q != nil && q != p && cmp.Or(q.at.Compare(p.at), q.depth-p.depth) >= 0 {
				p.at, p.depth = q.at, q.depth+1
			}
		}
		return p
	}
	for _, e := range all {
		settle(e.ID)
	}
	slices.SortStableFunc(all, byPlace)
	chain = numbered(all)
	for i := range all {
		if all[i].sequence() > 0 {
			all[i], chain = chain[0], chain[1:]
		}
	}
}

// numbered returns the entries that have a sequence number, sorted by it.
func numbered(all []Entry) []Entry {
	out := slices.DeleteFunc(slices.Clone(all), func(e Entry) bool { return e.sequence() == 0 })
	slices.SortStableFunc(out, func(a, b Entry) int { return cmp.Compare(a.sequence(), b.sequence()) })
	return out
}

// redate finds the dates that cannot be right, given the order of the backups. On entry, Date is what witnessed says.
// On return, it is Taken, or for a wrong date the best estimate between those of the neighbours.
func redate(all []Entry, now time.Time) {
	right := plausible(all, now)
	var floor time.Time
	for i := range all {
		e := &all[i]
		estimate := e.Date
		if !e.Stored.IsZero() && estimate.Equal(e.Taken) {
			estimate = e.Stored
		}
		ahead := e.Taken.Sub(now) > clockSlack
		switch {
		case !right[i] && e.Taken.Before(floor):
			e.Doubt = "before a backup that it follows"
		case !right[i]:
			e.Doubt = "after a backup that follows it"
		case e.Taken.After(e.Date) || ahead && e.Taken.Sub(estimate) > clockSlack:
			e.Doubt = "later than the store received it"
		case ahead:
			e.Doubt, estimate = "which is still to come by this machine's clock", e.Taken
		default:
			estimate = e.Taken
		}
		if e.Doubt != "" {
			if next := slices.Index(right[i+1:], true); next >= 0 {
				estimate = earlier(estimate, all[i+1+next].Taken)
			}
			estimate = later(estimate, floor)
		}
		e.Date, floor = estimate, later(floor, estimate)
	}
}

// plausible picks the largest set of backups whose dates ascend. Among equally large sets, it prefers dates that
// other clocks confirm, and then earlier backups.
func plausible(all []Entry, now time.Time) []bool {
	ascend := func(a, b int) bool { return all[a].Taken.Sub(all[b].Taken) <= clockSlack }
	right := make([]bool, len(all))
	sorted := true
	for i := range all {
		right[i], sorted = true, sorted && (i == 0 || ascend(i-1, i))
	}
	if sorted {
		return right
	}
	score, previous, best := make([]int, len(all)), make([]int, len(all)), 0
	for i, e := range all {
		previous[i] = -1
		for j := range i {
			if ascend(j, i) && score[j] > score[i] {
				score[i], previous[i] = score[j], j
			}
		}
		score[i] += 4
		if e.Date.Equal(e.Taken) {
			score[i]++
		}
		if e.Stored.Sub(e.Taken).Abs() <= aliveFor {
			score[i]++
		}
		if e.Taken.Sub(now) <= clockSlack {
			score[i]++
		}
		if score[i] > score[best] {
			best = i
		}
	}
	clear(right)
	for i := best; i >= 0; i = previous[i] {
		right[i] = true
	}
	return right
}
