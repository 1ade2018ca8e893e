package seglog

import (
	"encoding/binary"
	"fmt"
	"math"
	"math/rand/v2"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

// tight is a log whose disk is nearly full of one replica's data, one block per entry. It includes
// the matching index, both in memory and as of its last checkpoint.
type tight struct {
	*rig
	rnd     *rand.Rand
	key     ReplicaKey
	page    *payload.Buf
	crc     []uint32
	blocks  []uint32 // the block that each entry writes; the first is entry 11
	acked   int      // entries
	applied int
	now     []Location
	durable []Location
	saved   int // entries in the checkpoint
	cut     int // entries that the log was told to truncate
	live    map[SegmentID]int
	points  map[Location]int8 // 1: memory, 2: the checkpoint
	needs   bool
}

const firstEntry = 11

func newTight(t *testing.T, seed uint64, segs, blocks int) *tight {
	return newTightOf(t, seed, 1<<20, segs, blocks)
}

func newTightOf(t *testing.T, seed uint64, segmentBytes int64, segs, blocks int) *tight {
	g := &tight{rig: newRig(t, seed, segmentBytes, segs), rnd: rand.New(rand.NewPCG(seed, 1)), key: ReplicaKey{1, 1},
		page: payload.New(block.Size),
		now:  make([]Location, blocks), durable: make([]Location, blocks), live: map[SegmentID]int{},
		points: map[Location]int8{}}
	g.crc = block.AppendCRCs(nil, g.page.Bytes())
	g.begin()
	g.loop.Post(func() { g.log.Create(g.key, EntryID{firstEntry - 1, 5}, HardState{5, 0, 10}, func(error) {}) })
	g.run(time.Second)
	return g
}

// recover opens the log, as after a crash.
func (g *tight) recover() {
	g.t.Helper()
	for i := range g.now {
		g.point(i, g.durable[i])
	}
	g.applied = g.saved
	opt := g.options()
	opt.Applied = func(ReplicaKey) (EntryID, bool) { return EntryID{uint64(firstEntry - 1 + g.saved), 5}, true }
	opt.Live = func(s SegmentID, _ uint64) bool { return g.live[s] > 0 }
	opt.Points = g.Live
	log, err := Open(g.fs, rigDir, g.sb, opt)
	if err != nil {
		g.t.Fatalf("open: %v", err)
	}
	if g.log != nil {
		log.w.rate = g.log.w.rate
	}
	g.log, g.loop = log, g.world.NewLoop(nil)
}

// unthrottle lets writes run into the end of the disk, as very large ones can.
func (g *tight) unthrottle() { g.log.w.rate = math.Inf(1) }

// begin opens the log and continues.
func (g *tight) begin() {
	g.t.Helper()
	g.recover()
	g.loop.Post(func() { g.log.Start(g.loop, g) })
	g.run(0)
	if rep := g.log.Replica(g.key); rep != nil {
		g.acked = int(rep.LastIndex()) - firstEntry + 1
		g.cut = int(rep.Truncated().Index) - firstEntry + 1
		g.blocks = g.blocks[:g.acked]
		g.apply()
	}
}

func (g *tight) refer(l Location, who int8, on bool) {
	if l.Segment == 0 {
		return
	}
	was := g.points[l]
	is := was &^ who
	if on {
		is |= who
	}
	switch g.points[l] = is; {
	case is == 0:
		delete(g.points, l)
		if was != 0 {
			g.live[l.Segment]--
		}
	case was == 0:
		g.live[l.Segment]++
	}
}

func (g *tight) point(i int, to Location) {
	g.refer(g.now[i], 1, false)
	g.now[i] = to
	g.refer(to, 1, true)
}

// write appends entries that overwrite blocks.
func (g *tight) write(blocks ...uint32) {
	var w Write
	for _, b := range blocks {
		g.blocks = append(g.blocks, b)
		w.Entries = append(w.Entries, Entry{Term: 5, Index: uint64(firstEntry - 1 + len(g.blocks)),
			Data: binary.LittleEndian.AppendUint32(nil, b), Payload: g.page})
	}
	log := g.log
	g.loop.Post(func() {
		log.Replica(g.key).Append(w, func(err error) {
			if err == nil && log == g.log {
				g.acked += len(blocks)
			}
		})
	})
}

func (g *tight) apply() {
	rep := g.log.Replica(g.key)
	for ; g.applied < g.acked; g.applied++ {
		loc, _, ok := rep.Locate(uint64(firstEntry + g.applied))
		if !ok {
			g.t.Fatalf("entry %d has no place", firstEntry+g.applied)
		}
		g.point(int(g.blocks[g.applied]), loc)
	}
}

func (g *tight) checkpoint() {
	changed := g.saved != g.applied
	for i, l := range g.now {
		if l != g.durable[i] {
			changed = true
			g.refer(g.durable[i], 2, false)
			g.durable[i] = l
			g.refer(l, 2, true)
		}
	}
	g.saved, g.needs = g.applied, false
	if changed { // otherwise a node makes no checkpoint
		g.loop.Post(g.log.Poke)
	}
	if g.saved > g.cut {
		g.cut = g.saved
		g.loop.Post(func() {
			g.log.Replica(g.key).Append(Write{Truncate: &EntryID{uint64(firstEntry - 1 + g.saved), 5}}, func(error) {})
		})
	}
}

func (g *tight) LiveBlocks(s SegmentID) int { return g.live[s] }

func (g *tight) LiveTotal() (n int64) {
	for _, l := range g.live {
		n += int64(l)
	}
	return n
}

func (g *tight) Live(s SegmentID, b uint16) bool { return g.points[Location{s, b}]&1 != 0 }

func (g *tight) Describe(_ ReplicaKey, id EntryID, data []byte) []Record {
	b := binary.LittleEndian.Uint32(data)
	return []Record{{Volume: block.VolumeID{1}, Chunk: block.Chunk(b / block.BlocksPerChunk),
		Block:   block.Index(b % block.BlocksPerChunk),
		Written: block.MakeVersion(1, id.Index), CRCs: g.crc}}
}

func (g *tight) ApplyMoves(moves []Move) {
	for _, m := range moves {
		for k := range m.CRCs {
			i := int(m.Chunk)*block.BlocksPerChunk + int(m.Block) + k
			if g.now[i] == (Location{m.From.Segment, m.From.Block + uint16(k)}) {
				g.point(i, Location{m.To.Segment, m.To.Block + uint16(k)})
			}
		}
	}
}

func (g *tight) Find(SegmentID, func([]Move)) {
	if !g.dead() {
		g.t.Fatalf("nothing has rotted")
	}
}

func (g *tight) NeedCheckpoint() { g.needs = true }

func (g *tight) NeedSpace() { g.needs = true }

func (g *tight) Damaged(r Record, _ Location) {
	if !g.dead() {
		g.t.Fatalf("%+v is damaged", r)
	}
}

// overwrite writes n more entries spread over all blocks, a few at a time, with checkpoints as on a
// node. If crash is set, the process is killed now and then.
func (g *tight) overwrite(n int, crash bool) {
	g.t.Helper()
	last, progress := g.acked, g.world.Now()
	for done, turn := 0, 0; done < n; turn++ {
		for len(g.blocks)-g.acked < 32 {
			g.write(uint32(g.rnd.IntN(len(g.now))))
		}
		g.run(time.Millisecond)
		g.apply()
		if turn%50 == 0 || g.needs && turn%10 == 0 {
			g.checkpoint()
		}
		done += max(0, g.acked-last)
		if g.acked != last {
			last, progress = g.acked, g.world.Now()
		} else if g.world.Now().Sub(progress) > time.Minute {
			_, possible := g.log.usable()
			g.t.Fatalf("%d of %d blocks overwritten, and no more: %d segments are free, %d are open, %+v", done, n,
				possible, g.log.counts[open], g.log.Stats())
		}
		if crash && g.rnd.IntN(300) == 0 {
			g.crash(g.rnd)
			g.begin()
			last = g.acked
		}
	}
}

// fill writes each block once.
func (g *tight) fill() {
	for at := 0; at < len(g.now); {
		var part []uint32
		for ; at < len(g.now) && len(part) < 32; at++ {
			part = append(part, uint32(at))
		}
		g.write(part...)
		g.run(10 * time.Millisecond)
		g.apply()
		g.checkpoint()
	}
}

// TestFullLogGoesOnAfterACrash: the power fails while writes wait for a free segment and everything
// else is in the checkpoint. The next start repeats moves that the index does not need. So no
// further checkpoint is made, and collection must not wait for one.
func TestFullLogGoesOnAfterACrash(t *testing.T) {
	t.Parallel()
	const segs = 24
	g := newTight(t, 2, segs, (segs-4)*256*86/100)
	g.unthrottle()
	g.fill()
	for turn, crashes := 0, 0; crashes < 10; turn++ {
		if turn == 100_000 {
			t.Fatalf("the log was full only %d times in %d writes", crashes, g.acked)
		}
		for len(g.blocks)-g.acked < 32 {
			g.write(uint32(g.rnd.IntN(len(g.now))))
		}
		g.run(time.Millisecond)
		g.apply()
		if g.needs && turn%10 == 0 {
			g.checkpoint()
		}
		if _, possible := g.log.usable(); possible > 1 || !g.log.w.stalled {
			continue
		}
		crashes++
		g.checkpoint()
		g.crash(nil)
		g.begin()
		g.overwrite(64, false)
	}
}

// TestOverwritesOfANearlyFullDisk: while live data leaves free a tenth of what a node allows to be
// filled, any block can be overwritten indefinitely, whatever crashes happen.
func TestOverwritesOfANearlyFullDisk(t *testing.T) {
	t.Parallel()
	for _, segs := range []int{12, 24, 64, 128} {
		for _, percent := range []int{80, 89} {
			for _, crash := range []bool{false, true} {
				t.Run(fmt.Sprintf("%d segments, %d %%, crashes %v", segs, percent, crash), func(t *testing.T) {
					t.Parallel()
					blocks := (segs - 4) * 256 * percent / 100
					g := newTight(t, uint64(segs), segs, blocks)
					if crash && percent == 89 {
						g.unthrottle()
					}
					g.fill()
					g.overwrite(2*blocks, crash)
				})
			}
		}
	}
}
