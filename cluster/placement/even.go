package placement

import (
	"cmp"
	"math"
	"slices"

	"firn.io/firn/internal/block"
)

const (
	// evenGap is the smallest difference in fill at which data moves between two disks.
	evenGap = 0.10
	// overshoot limits the size of a move. If two disks differ in fill by some gap, a move between them may
	// change that difference by at most overshoot times the gap. Any value below 2 makes every move reduce
	// the difference, so balancing ends and no move is undone.
	overshoot = 1.5
	// leastStep is the minimum amount by which a move must change the difference in fill between its two
	// disks.
	leastStep = 0.001
	// fullTarget is the highest fill to which a move may bring its destination, because copies stall
	// above it (S7).
	fullTarget = 0.90
	// spreadTarget is the same for a move to another zone. Such a move relieves no fuller disk, so it stays clear
	// of the fill at which writes are slowed and the trash is emptied.
	spreadTarget = 0.80
	// maxAhead bounds the moves that are planned ahead.
	maxAhead = 200
)

// Space is the usable and the used space of a disk, in bytes, including logs.
type Space struct{ FreeBytes, TakenBytes int64 }

// Fill holds the space of each disk, as its node reports it, and the bytes that each group has on
// each of its disks.
type Fill struct {
	Disks  map[block.DiskID]Space
	Groups map[block.GroupID]int64
}

// NewFill returns an empty report.
func NewFill() Fill {
	return Fill{Disks: map[block.DiskID]Space{}, Groups: map[block.GroupID]int64{}}
}

// Holder describes a disk for Even, including how much data it holds.
type Holder struct {
	Disk
	Space
	// HeldBytes is the data of all groups that will have a replica here when all moves have ended.
	HeldBytes int64
	// Moving means that a replica is moving to or from this disk.
	Moving bool
}

func (h *Holder) fill() float64 { return float64(h.HeldBytes) / float64(h.FreeBytes) }

// Held describes a group for Even. Bytes is the size of the data in one replica. On lists the disks that hold
// the group's replicas, as indexes into the slice of Holders.
type Held struct {
	Bytes int64
	On    []int
}

// Move says that a replica of a group should move. All fields are indexes.
type Move struct{ Group, From, To int }

// Even chooses the next move that evens out the disks: from the fullest disk to the emptiest one that
// can take one of its replicas. A disk takes part in one move at a time. If the best move involves a
// busy disk, Even assumes that this move is done and chooses the next best. A group's replicas stay on
// distinct nodes, and in as many zones as before. Even returns false if no disk is evenGap fuller than
// another one, or no move would help now.
func Even(disks []Holder, groups []Held) (Move, bool) {
	p := movePlan{disks: slices.Clone(disks), groups: groups, on: make([][]int, len(disks))}
	held, room := 0.0, 0.0
	for i := range disks {
		if disks[i].FreeBytes > 0 {
			p.byFill = append(p.byFill, i)
			held, room = held+float64(disks[i].HeldBytes), room+float64(disks[i].FreeBytes)
		}
	}
	p.mean = held / room
	for g := range groups {
		for _, d := range groups[g].On {
			p.on[d] = append(p.on[d], g)
		}
	}
	for range maxAhead {
		m, ok := p.next()
		if !ok || !disks[m.From].Moving && !disks[m.To].Moving {
			return m, ok
		}
		p.take(m)
	}
	return Move{}, false
}

// Spread chooses a move that takes a replica to a zone with fewer of its group's replicas. A disk takes part in one
// move at a time, so the move may have to wait: then now is false. needed is false if no disk has room for such a move.
func Spread(disks []Holder, groups []Held) (m Move, needed, now bool) {
	p := movePlan{disks: disks, groups: groups}
	for g := range groups {
		moves := p.spreads(g)
		needed = needed || len(moves) > 0
		moves = slices.DeleteFunc(moves, func(m Move) bool { return disks[m.From].Moving || disks[m.To].Moving })
		if len(moves) > 0 {
			return slices.MinFunc(moves, func(a, b Move) int {
				return cmp.Or(cmp.Compare(disks[a.To].load(), disks[b.To].load()),
					cmp.Compare(disks[b.From].load(), disks[a.From].load()))
			}), true, true
		}
	}
	return Move{}, needed, false
}

// spreads returns the moves that spread a group best across zones, among those for which there is room.
func (p *movePlan) spreads(g int) (moves []Move) {
	best := 1
	for _, from := range p.groups[g].On {
		for to := range p.disks {
			t := &p.disks[to]
			if t.Zone == p.disks[from].Zone || t.FreeSpace <= 0 ||
				float64(max(t.TakenBytes, t.HeldBytes)+p.groups[g].Bytes) >= spreadTarget*float64(t.FreeBytes) {
				continue
			}
			gain, _ := p.zoneGain(g, from, to)
			if gain > best {
				best, moves = gain, nil
			}
			if gain == best {
				moves = append(moves, Move{Group: g, From: from, To: to})
			}
		}
	}
	return moves
}

// movePlan is the state after the moves that were chosen so far.
type movePlan struct {
	disks  []Holder
	groups []Held
	byFill []int   // the disks, from the emptiest to the fullest
	on     [][]int // the groups on each disk that may move
	mean   float64 // fill of all disks together
}

func (p *movePlan) take(m Move) {
	p.disks[m.From].HeldBytes -= p.groups[m.Group].Bytes
	p.disks[m.To].HeldBytes += p.groups[m.Group].Bytes
	for _, d := range p.groups[m.Group].On {
		p.on[d] = slices.DeleteFunc(p.on[d], func(g int) bool { return g == m.Group })
	}
}

func (p *movePlan) next() (Move, bool) {
	slices.SortStableFunc(p.byFill, func(a, b int) int { return cmp.Compare(p.disks[a].fill(), p.disks[b].fill()) })
	// Try the lower fill limit first: a large group can make a small disk fuller than the others, and
	// the group would then have to move again.
	for _, limit := range [...]float64{min(p.mean+evenGap/2, fullTarget), fullTarget} {
		for _, from := range slices.Backward(p.byFill) {
			for _, to := range p.byFill {
				if p.disks[from].fill()-p.disks[to].fill() < evenGap {
					break
				}
				if g := p.choose(from, to, limit); g >= 0 {
					return Move{Group: g, From: from, To: to}, true
				}
			}
		}
	}
	return Move{}, false
}

// choose returns the group whose move best evens out two disks. If the mean fill of all disks lies between
// the fills of these two, the ideal move just brings one of them to the mean: overshooting would require
// another move later. Moves that spread a group better across zones are preferred. The destination's fill
// must stay below limit. choose returns -1 if no group may move, or no move would help.
func (p *movePlan) choose(from, to int, limit float64) int {
	s, t := &p.disks[from], &p.disks[to]
	if t.FreeSpace <= 0 {
		return -1
	}
	gap, perByte := s.fill()-t.fill(), 1/float64(s.FreeBytes)+1/float64(t.FreeBytes)
	ideal := gap / perByte
	if s.fill() > p.mean && p.mean > t.fill() {
		ideal = min((s.fill()-p.mean)*float64(s.FreeBytes), (p.mean-t.fill())*float64(t.FreeBytes))
	}
	best, bestGain, bestOff := -1, 0, 0.0
	for _, g := range p.on[from] {
		bytes := float64(p.groups[g].Bytes)
		if bytes*perByte < leastStep || bytes*perByte > overshoot*gap ||
			float64(max(t.TakenBytes, t.HeldBytes))+bytes > limit*float64(t.FreeBytes) {
			continue
		}
		gain, ok := p.zoneGain(g, from, to)
		off := math.Abs(bytes - ideal)
		if ok && (best < 0 || gain > bestGain || gain == bestGain && off < bestOff) {
			best, bestGain, bestOff = g, gain, off
		}
	}
	return best
}

// zoneGain returns by how much a move reduces the number of other replicas in the moved replica's zone.
// ok is false if the number would rise, or if the group already has a replica on the destination node.
func (p *movePlan) zoneGain(g, from, to int) (gain int, ok bool) {
	for _, d := range p.groups[g].On {
		if p.disks[d].Node == p.disks[to].Node {
			return 0, false
		}
		if d != from && p.disks[d].Zone == p.disks[from].Zone {
			gain++
		}
		if d != from && p.disks[d].Zone == p.disks[to].Zone {
			gain--
		}
	}
	return gain, gain >= 0
}
