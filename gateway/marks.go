package gateway

import (
	"slices"
	"sort"

	"firn.io/firn/internal/block"
)

// blockRange is the range of blocks [from, to), numbered from the start of the volume.
type blockRange struct {
	from, to uint64
}

func (s blockRange) overlaps(o blockRange) bool { return s.from < o.to && o.from < s.to }

// spanOf returns the blocks that n bytes at off touch.
func spanOf(off, n int64) blockRange {
	return blockRange{uint64(off / block.Size), uint64((off + n + block.Size - 1) / block.Size)}
}

// blockClaim is one operation's claim on its blocks. Its callback, granted, is called at once if the
// blocks are free, and otherwise when the earlier claims on them are released.
type blockClaim struct {
	blockRange
	granted func()
	change  *changeOp // nil if the claim is not that of a change
	sent    bool      // its holder has sent a change

	// The field "before" counts the claims that this claim waits for. The field "after" lists the claims that wait
	// for this claim, oldest first.
	before int
	after  []*blockClaim
}

// blockClaims holds the claims on the blocks of a volume. Granted claims never overlap (W2). A claim also
// waits for earlier claims that are still waiting, so claims are granted in order and none starves.
// This is the only record of changes in flight. The cache consults it through blockClaims.changing.
//
// Each block has a queue of claims, but only the tail is stored: the field "last" maps runs of blocks to the newest
// claim on them. A new claim waits for the claims that it finds there. Each of those has waited for its predecessor
// on the same blocks. So when a claim is granted, no earlier one is left. A new claim replaces the runs that it
// covers, adds one run and splits at most two. The cost of claiming and releasing therefore depends on the
// overlapping runs, not on the number of waiting claims.
type blockClaims struct {
	// last is sorted and disjoint. Blocks outside all runs are not claimed.
	last []claimedRange
	// held and waiting are numbers of claims.
	held, waiting int
}

// claimedRange is a range of blocks with the newest claim on them.
type claimedRange struct {
	blockRange
	of *blockClaim
}

// search returns the index of the first run that ends after block b.
func (ms *blockClaims) search(b uint64) int {
	return sort.Search(len(ms.last), func(i int) bool { return ms.last[i].to > b })
}

// changing reports whether a change of any of the blocks [from, to) may be in flight. Only the newest claim on each
// block is stored. If that claim is still waiting, an earlier claim holds the blocks, and is assumed to have sent a
// change.
func (ms *blockClaims) changing(from, to uint64) bool {
	for i := ms.search(from); i < len(ms.last) && ms.last[i].from < to; i++ {
		if m := ms.last[i].of; m.sent || m.before > 0 {
			return true
		}
	}
	return false
}

// claim requests m. If m can be granted at once, claim calls m.granted and returns true.
func (ms *blockClaims) claim(m *blockClaim) bool {
	m.sent = false
	from := ms.search(m.from)
	to := from
	for ; to < len(ms.last) && ms.last[to].from < m.to; to++ {
		// A claim whose run was split appears twice here, but counts once.
		if of := ms.last[to].of; len(of.after) == 0 || of.after[len(of.after)-1] != m {
			of.after = append(of.after, m)
			m.before++
		}
	}
	var parts [3]claimedRange
	put := parts[:0]
	if to > from {
		if first := ms.last[from]; first.from < m.from {
			put = append(put, claimedRange{blockRange{first.from, m.from}, first.of})
		}
	}
	put = append(put, claimedRange{m.blockRange, m})
	if to > from {
		if end := ms.last[to-1]; end.to > m.to {
			put = append(put, claimedRange{blockRange{m.to, end.to}, end.of})
		}
	}
	ms.last = slices.Replace(ms.last, from, to, put...)
	if m.before > 0 {
		ms.waiting++
		return false
	}
	ms.held++
	m.granted()
	return true
}

// release ends a granted claim, and grants the claims that waited only for it.
func (ms *blockClaims) release(m *blockClaim) {
	at := ms.search(m.from)
	end := at
	for end < len(ms.last) && ms.last[end].from < m.to {
		end++
	}
	kept := ms.last[at:at]
	for _, r := range ms.last[at:end] {
		if r.of != m {
			kept = append(kept, r)
		}
	}
	ms.last = slices.Delete(ms.last, at+len(kept), end)
	ms.held--
	// The calls of granted below may reuse m for another claim.
	after := m.after
	m.after = nil
	for i, w := range after {
		after[i] = nil
		if w.before--; w.before == 0 {
			ms.waiting--
			ms.held++
			w.granted()
		}
	}
	if m.after == nil {
		m.after = after[:0]
	}
}
