package leaders

import (
	"slices"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// mesh holds the Links of nodes 1 to n.
type mesh []*Links

// network gives the time of a trial between two nodes, a < b. It is lost if that is Stuck, and so are news if it is 0.
type network func(a, b block.NodeID) time.Duration

func newMesh(n block.NodeID) (m mesh) {
	var all []block.NodeID
	for id := range n {
		all = append(all, id+1)
	}
	for i, id := range all {
		m = append(m, NewLinks(id))
		m[i].Choose(slices.Delete(slices.Clone(all), i, i+1))
	}
	return m
}

func (m mesh) run(rounds int, net network) {
	for range rounds {
		for _, l := range m {
			takes := func(to block.NodeID) time.Duration { return net(min(l.self, to), max(l.self, to)) }
			news, trials := l.Round(0)
			for id := range l.links {
				if takes(id) > 0 {
					m[id-1].Hear(l.self, news)
				}
			}
			for _, t := range trials {
				if d := takes(t.To); d > 0 && d < Stuck {
					l.Echoed(clock.Instant(0).Add(d), t.Number)
				}
			}
		}
	}
}

// String has a letter for each node: lasting, impaired, parted or none of these.
func (m mesh) String() (out string) {
	for _, l := range m {
		s := l.State()
		out += string("LIP-"[slices.Index([]bool{s.Lasting, s.Impaired, s.Parted != nil, true}, true)])
	}
	return out
}

// among gives the time d to the links that touch all the nodes, and 1 ms to the others.
func among(d time.Duration, nodes ...block.NodeID) network {
	return func(a, b block.NodeID) time.Duration {
		if slices.ContainsFunc(nodes, func(id block.NodeID) bool { return id != a && id != b }) {
			return time.Millisecond
		}
		return d
	}
}

var sound = among(time.Millisecond)

func TestLinksBlameTheRightNode(t *testing.T) {
	const slow = 200 * time.Millisecond
	for name, c := range map[string]struct {
		before, during network
		want           string
	}{
		"slow":          {sound, among(slow, 3), "--L"},
		"stuck":         {sound, among(Stuck, 1), "L--"},
		"always stuck":  {among(Stuck, 1), among(Stuck, 1), "L--"},
		"one of twelve": {sound, among(slow, 2), "-L----------"},
		"distant":       {among(slow, 3), among(slow, 3), "--I"},
		"a bit slower":  {sound, among(8*time.Millisecond, 3), "---"},
		"all slow":      {sound, among(slow), "---"},
		"all stuck":     {sound, among(Stuck), "---"},
		"only two":      {sound, among(Stuck), "--"},
		"slow pair":     {sound, among(slow, 1, 3), "P-P"},
		"cut pair":      {sound, among(0, 1, 2), "PP-"},
	} {
		m := newMesh(block.NodeID(len(c.want)))
		m.run(10, c.before)
		if m.run(60, c.during); m.String() != c.want {
			t.Errorf("%s: %v, want %s", name, m, c.want)
		}
		if m.run(keptTrips+firstHold+resendRounds, sound); m.String() != "------------"[:len(m)] {
			t.Errorf("%s, mended: %v", name, m)
		}
	}
}

func TestFullLinksAreNotFaulty(t *testing.T) {
	m := newMesh(3)
	m.run(10, sound)
	for range 60 {
		m[1].Count(1, busyBytes/2)
		m[2].Count(1, busyBytes/2)
		m.run(1, among(300*time.Millisecond, 1))
	}
	if m.run(5, sound); m.String() != "---" {
		t.Error(m)
	}
}

func TestLinksThatOnlyOthersFindStuck(t *testing.T) {
	m := newMesh(3)
	for range impairRounds {
		if m.run(forgetRounds-2, sound); m.String() != "---" {
			t.Fatal(m)
		}
		m[0].links[2].news.Takes[1], m[0].links[3].news.Takes[1] = Stuck, Stuck
	}
	if m.run(1, sound); m.String() != "I--" {
		t.Error(m)
	}
}

func TestLossCountsThoughTrialsAreQuick(t *testing.T) {
	for perMille, want := range map[uint64]string{5: "---", 20: "I--"} {
		m := newMesh(3)
		for round := range uint64(10) {
			m[0].Count(2, busyBytes)
			m[1].CountPackets(1, 1000*round, perMille*round)
			m[2].CountPackets(1, 1000*round, perMille*round)
			m.run(1, sound)
		}
		if m.String() != want {
			t.Errorf("%d of 1000 lost: %v", perMille, m)
		}
	}
}

func TestRelapsesKeepLeadersAwayLonger(t *testing.T) {
	var v heldVerdict
	for want := firstHold; want < longestHold; want *= 2 {
		v.note(true, 1)
		held := 0
		for ; v.on; held++ {
			v.note(false, 1)
		}
		if held != want {
			t.Fatalf("held for %d rounds, want %d", held, want)
		}
	}
}

func FuzzLinkNews(f *testing.F) {
	f.Add([]byte(`{"takes":{"1":5,"2":-1,"3":9223372036854775807},"received":{"1":9},"parted":[3]}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		news, err := Decode[LinkNews](data)
		if err != nil && block.KindOf(err) != block.Invalid {
			t.Fatal(err)
		}
		m := newMesh(3)
		m.run(3, sound)
		m[0].Hear(2, news)
		if m.run(5, sound); m.String() != "---" {
			t.Error(m)
		}
	})
}
