package leaders

import (
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/latency"
)

// world has three nodes and twelve groups, all led by node 1 at first. Volumes with odd numbers have the first six.
type world struct {
	*Planner
	now    clock.Instant
	groups []Group
	moves  int
	spans  [][]block.GroupID // the groups of each volume
}

func newWorld() *world {
	w := &world{Planner: NewPlanner(), spans: [][]block.GroupID{{6, 7, 8, 9, 10, 11}, {0, 1, 2, 3, 4, 5}}}
	for id := range block.GroupID(12) {
		w.groups = append(w.groups, Group{Led: Led{Group: id, Term: 1, Successors: []block.NodeID{2, 3}}, Leader: 1})
	}
	return w
}

func (w *world) run(seconds int, demands ...Demand) {
	for range seconds {
		w.now = w.now.Add(time.Second)
		for _, d := range demands {
			w.Note(w.now, d)
		}
		for _, moves := range w.Plan(w.now, w.groups, func(v block.VolumeID) []block.GroupID {
			return w.spans[int(v[0])%len(w.spans)]
		}) {
			for _, m := range moves {
				g := &w.groups[m.Group]
				g.Successors[slices.Index(g.Successors, m.To)] = g.Leader
				g.Leader, g.Term, g.Slow = m.To, g.Term+1, false
				w.moves++
			}
		}
	}
}

func (w *world) leads() (n [3]int) {
	for _, g := range w.groups {
		n[g.Leader-1]++
	}
	return n
}

func demand(gateway string, volume byte, requests uint32, distances ...Distance) Demand {
	d := Demand{Gateway: gateway, Volumes: []VolumeDemand{{block.VolumeID{volume}, requests}},
		Distances: map[block.NodeID]Distance{}}
	for i, far := range distances {
		d.Distances[block.NodeID(i+1)] = far
	}
	return d
}

func TestPlacesAreReachedAndKept(t *testing.T) {
	for name, x := range map[string]struct {
		demands []Demand
		want    [3]int
	}{
		"idle":          {nil, [3]int{4, 4, 4}},
		"nearly idle":   {[]Demand{demand("a", 1, 1)}, [3]int{4, 4, 4}},
		"one volume":    {[]Demand{demand("a", 1, 99)}, [3]int{8, 2, 2}},
		"near":          {[]Demand{demand("a", 1, 99, Near, SameMachine, SameProcess)}, [3]int{2, 2, 8}},
		"not heard":     {[]Demand{demand("a", 1, 99, Silent, Far, Far)}, [3]int{2, 8, 2}},
		"two volumes":   {[]Demand{demand("a", 1, 99), demand("a", 2, 99)}, [3]int{6, 6, 0}},
		"shared groups": {[]Demand{demand("a", 1, 99), demand("a", 3, 99)}, [3]int{8, 2, 2}},
		"two gateways": {[]Demand{demand("a", 1, 99, Far, Near, Far), demand("b", 3, 70, Far, Far, Near)},
			[3]int{2, 5, 5}},
		"a main user": {[]Demand{demand("a", 1, 99, Far, Near, Far), demand("b", 3, 999, Far, Far, Near)},
			[3]int{2, 2, 8}},
	} {
		w := newWorld()
		w.run(15, x.demands...)
		moves := w.moves
		if w.run(1000, x.demands...); w.leads() != x.want || w.moves != moves {
			t.Errorf("%s: leaders %v, want %v; %d late moves", name, w.leads(), x.want, w.moves-moves)
		}
		if w.run(700); w.leads() != [3]int{4, 4, 4} || len(w.uses) > 0 {
			t.Errorf("%s: leaders %v and %d uses long after the end", name, w.leads(), len(w.uses))
		}
	}
}

func TestGatewaysThatTakeTurnsCauseFewMoves(t *testing.T) {
	w := newWorld()
	for range 2 {
		w.moves = 0
		for range 60 {
			w.run(30, demand("a", 1, 99, Near, Far, Far))
			w.run(30, demand("b", 3, 99, Far, Near, Far))
		}
	}
	if w.moves > 3*6 {
		t.Errorf("%d moves of 6 groups in the second hour", w.moves)
	}
}

func TestOnlySlownessMovesAnOccupiedLeader(t *testing.T) {
	w := newWorld()
	for i := range w.groups {
		w.groups[i].Occupied = true
	}
	w.groups[0].Slow = true
	w.groups[1].Slow, w.groups[1].Successors = true, nil
	if w.run(60, demand("a", 1, 99, Far, Near, Far)); w.moves != 1 || w.groups[0].Leader != 2 {
		t.Errorf("%d moves, leaders %v", w.moves, w.leads())
	}
}

func writes(count, millis int, bytes uint64) DiskReport {
	return DiskReport{WrittenBytes: bytes,
		Writes: latency.Total{Count: uint64(count), Sum: time.Duration(count*millis) * time.Millisecond}}
}

func observe(d *Detector, second int, disks ...DiskReport) []Verdict {
	reports := map[block.NodeID]Report{}
	for i, k := range disks {
		reports[block.NodeID(i+1)] = Report{Disks: []DiskReport{k}}
	}
	d.Observe(clock.Instant(second)*clock.Instant(time.Second), time.Second, reports)
	return d.Verdicts()[1]
}

func TestWhatCountsAsSlow(t *testing.T) {
	fast, reading, copying := writes(500, 1, 4<<20), writes(20, 50, 1<<20), writes(20, 50, 1<<20)
	reading.ReadBytes, copying.Copying = 400<<20, true
	for name, x := range map[string]struct {
		disks []DiskReport
		slow  bool
	}{
		"one of three":    {[]DiskReport{writes(20, 50, 1<<20), fast, fast}, true},
		"one of two":      {[]DiskReport{writes(20, 50, 1<<20), fast}, true},
		"far behind":      {[]DiskReport{writes(20, 50, 80<<20), writes(900, 1, 200<<20)}, true},
		"idle peers":      {[]DiskReport{writes(20, 50, 1<<20), {}, {}}, false},
		"all slow":        {[]DiskReport{writes(5, 200, 1<<20), writes(20, 50, 1<<20), writes(20, 50, 1<<20)}, false},
		"fast enough":     {[]DiskReport{writes(60, 15, 1<<20), fast, fast}, false},
		"long writes":     {[]DiskReport{writes(30, 33, 120<<20), writes(900, 1, 120<<20)}, false},
		"busy with reads": {[]DiskReport{reading, fast, fast}, false},
		"gives a copy":    {[]DiskReport{copying, fast, fast}, false},
	} {
		var d Detector
		var got []Verdict
		for second := range 20 {
			got = observe(&d, second, x.disks...)
		}
		if (got != nil) != x.slow || x.slow && !got[0].Confirmed {
			t.Errorf("%s: %+v", name, got)
		}
		if got := observe(&d, 100); got != nil {
			t.Errorf("%s: %+v without evidence", name, got)
		}
	}
}

// On a starved machine, each disk takes anything from 1 ms to 1 s, second after second.
func TestNoiseIsNotReported(t *testing.T) {
	var d Detector
	r := rand.New(rand.NewPCG(1, 2))
	noise := func() DiskReport { return writes(1, int(math.Pow(1000, r.Float64())), block.Size) }
	for second := range 24 * 3600 {
		if v := observe(&d, second, noise(), noise(), noise()); v != nil && v[0].Confirmed {
			t.Fatalf("after %d s: %+v", second, v)
		}
	}
}

func TestVerdictsOutliveTheCoordinator(t *testing.T) {
	var d Detector
	slow := []Verdict{{Disk: block.DiskID{1}, Symptom: Writes, Confirmed: true}}
	if d.Observe(1, time.Second, map[block.NodeID]Report{1: {Slow: slow}}); !slices.Equal(d.Verdicts()[1], slow) {
		t.Errorf("%+v", d.Verdicts())
	}
}

func FuzzReport(f *testing.F) {
	f.Add(Encode(Report{Disks: []DiskReport{writes(1, 50, 1), writes(1, 1, 1)}, Slow: []Verdict{{Symptom: Lag}},
		Demands: []Demand{demand("a", 1, 99, Far)}}))
	f.Fuzz(func(t *testing.T, data []byte) {
		r, err := Decode[Report](data)
		if err != nil && block.KindOf(err) != block.Invalid {
			t.Fatal(err)
		}
		new(Detector).Observe(1, time.Second, map[block.NodeID]Report{1: r})
		newWorld().run(2, r.Demands...)
	})
}
