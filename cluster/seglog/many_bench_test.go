package seglog

import (
	"testing"
	"time"
)

// mapped is an Owner that counts live blocks by segment, as an index does.
type mapped map[SegmentID]*int

func (m mapped) LiveBlocks(s SegmentID) int {
	if n := m[s]; n != nil {
		return *n
	}
	return 0
}
func (m mapped) LiveTotal() int64                              { return 1 }
func (m mapped) Live(SegmentID, uint16) bool                   { return true }
func (m mapped) Describe(ReplicaKey, EntryID, []byte) []Record { return nil }
func (m mapped) Find(_ SegmentID, done func([]Move))           { done(nil) }
func (m mapped) ApplyMoves([]Move)                             {}
func (m mapped) NeedCheckpoint()                               {}
func (m mapped) NeedSpace()                                    {}
func (m mapped) Damaged(Record, Location)                      {}

// BenchmarkTenThousandSegments measures the scans of all segments on the loop, for a disk with that
// many: once with none worth collecting, once with all.
func BenchmarkTenThousandSegments(b *testing.B) {
	const many = 10_000
	for _, c := range []struct {
		name string
		live int // blocks of 32
	}{{"full", 32}, {"candidates", 20}} {
		g := newRig(b, 1, minSegmentBytes, 2*many)
		g.open()
		g.create(ReplicaKey{1, 1})
		g.run(time.Second)
		l := g.log
		live := mapped{}
		for i := range many {
			s := &segment{id: SegmentID(len(l.segs) + 1), state: sealed, generation: uint64(i + 1), last: uint64(i + 1)}
			l.segs = append(l.segs, s)
			n := c.live
			live[s.id] = &n
		}
		l.w.table, l.w.number = 2*many, 2*many
		l.count()
		l.owner = live
		l.gc.running = true // nothing is read
		b.Run(c.name+"/checkpoint", func(b *testing.B) {
			for b.Loop() {
				l.gc.pokes++
				l.reap()
				l.due()
			}
		})
		b.Run(c.name+"/victims", func(b *testing.B) {
			for b.Loop() {
				l.chooseVictims()
			}
		})
		b.Run(c.name+"/idle", func(b *testing.B) {
			for b.Loop() {
				l.idleWork()
			}
		})
		b.Run(c.name+"/usable", func(b *testing.B) {
			for b.Loop() {
				l.usable()
				l.Space()
			}
		})
		b.Run(c.name+"/pick", func(b *testing.B) {
			for b.Loop() {
				l.pick(0)
			}
		})
	}
}
