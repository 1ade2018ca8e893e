package node

import (
	"reflect"
	"testing"
	"time"

	"firn.io/firn/cluster/node/cold"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

func TestSpaceReport(t *testing.T) {
	for _, disks := range [][]diskSpace{
		{},
		{{disk: block.DiskID{1}, size: 1 << 40, taken: 5, lasting: 4}},
		{{disk: block.DiskID{1}, size: 7, taken: 7}, {disk: block.DiskID{2}}},
		{{disk: block.DiskID{1}, lasting: 4096, starved: true}, {disk: block.DiskID{2}, out: true}},
	} {
		p := appendSpace(nil, disks)
		got, err := decodeSpace(p)
		if err != nil || len(got) != len(disks) || len(disks) > 0 && !reflect.DeepEqual(got, disks) {
			t.Errorf("%v came back as %v, %v", disks, got, err)
		}
		for n := range p {
			if _, err := decodeSpace(p[:n]); err == nil {
				t.Errorf("%d of %d bytes decode", n, len(p))
			}
		}
	}
}

func TestUsageReport(t *testing.T) {
	for _, groups := range [][]groupUse{{},
		{{volume: block.VolumeID{1}, group: 7, usageBounds: usageBounds{5, 9}},
			{volume: block.VolumeID{2}, group: 8}}} {
		p := appendUsage(nil, groups)
		got, err := decodeUsage(p)
		if err != nil || len(got) != len(groups) || len(groups) > 0 && !reflect.DeepEqual(got, groups) {
			t.Errorf("%v came back as %v, %v", groups, got, err)
		}
		for n := range p {
			if _, err := decodeUsage(p[:n]); err == nil {
				t.Errorf("%d of %d bytes decode", n, len(p))
			}
		}
	}
}

func FuzzUsageReport(f *testing.F) {
	f.Add([]byte{})
	f.Add(appendUsage(nil, []groupUse{{volume: block.VolumeID{1}, group: 9, usageBounds: usageBounds{2, 3}}}))
	f.Add([]byte{usageVersion, 0xff, 0xff})
	f.Fuzz(func(t *testing.T, p []byte) {
		groups, err := decodeUsage(p)
		if err == nil && string(appendUsage(nil, groups)) != string(p) {
			t.Errorf("%x encodes to %x", p, appendUsage(nil, groups))
		}
	})
}

func FuzzSpaceReport(f *testing.F) {
	f.Add([]byte{})
	f.Add(appendSpace(nil, []diskSpace{{disk: block.DiskID{1}, size: 9, taken: 3, lasting: 2}}))
	f.Add([]byte{spaceVersion, 0xff, 0xff})
	f.Fuzz(func(t *testing.T, p []byte) {
		disks, err := decodeSpace(p)
		if err == nil && string(appendSpace(nil, disks)) != string(p) {
			t.Errorf("%x encodes to %x", p, appendSpace(nil, disks))
		}
	})
}

// TestFullOfLog: a disk is full of log entries, because its data are overwritten faster than
// checkpoints release them. Writes then wait longer before they fail for lack of space.
func TestFullOfLog(t *testing.T) {
	for _, c := range []struct {
		lasting int64
		after   time.Duration
	}{{950, refuseAfter}, {850, refuseAfterLog}} {
		world := loop.NewWorld(1)
		n := &Node{loop: world.NewLoop(nil)}
		n.space, n.tasks, n.tier = newSpace(n), newReplicaTasks(n), newTier(n)
		d := &disk{node: n, loop: n.loop, id: block.DiskID{7}}
		rep := &replica{disk: d}
		report := func() { n.space.reported(diskSpace{disk: d.id, size: 1000, taken: 960, lasting: c.lasting}) }
		report()
		for passed := time.Duration(0); passed <= c.after; passed += spaceInterval {
			want := wire.StatusBusy
			if passed == c.after {
				want = wire.StatusNoSpace
			}
			if got := n.space.refusal(rep, keepPercent); got != want {
				t.Fatalf("%d of 1000 last: %v after %v, want %v", c.lasting, got, passed, want)
			}
			world.RunFor(spaceInterval)
			report()
		}
	}
}

type responsesOf struct {
	transport.Peer
	got map[wire.Status]int
}

func (a *responsesOf) Send(_ transport.Class, m transport.Message) bool {
	var resp wire.Response
	if wire.DecodeResponse(m.Header, &resp) == nil {
		a.got[resp.Status]++
	}
	m.Release()
	return true
}

// Writes that are delayed because the disk is nearly full use a bounded amount of memory. Writes
// beyond that are refused as busy.
func TestDelayedWritesAreBounded(t *testing.T) {
	world := loop.NewWorld(1)
	l := world.NewLoop(nil)
	n := &Node{loop: l}
	n.space, n.tasks, n.tier = newSpace(n), newReplicaTasks(n), newTier(n)
	disk := &disk{node: n, loop: l, id: block.DiskID{7}}
	n.space.known[disk.id] = diskSpace{disk: disk.id, size: 1000, taken: 880}
	rep := &replica{disk: disk}
	peer := &responsesOf{got: map[wire.Status]int{}}
	const writes = 2 * maxDelayedBytes / (256 * block.Size)
	l.Post(func() {
		for range writes {
			n.replicate(&requestOp{node: n, peer: peer, req: wire.Request{Kind: wire.ReqPropose}, rep: rep},
				payload.New(256*block.Size))
		}
		if disk.delayed > maxDelayedBytes {
			t.Errorf("%d bytes wait", disk.delayed)
		}
	})
	world.RunFor(maxDelay)
	if peer.got[wire.StatusBusy] != writes/2 || peer.got[wire.StatusNotReady] != writes/2 || disk.delayed != 0 {
		t.Errorf("answers %v, %d bytes still wait", peer.got, disk.delayed)
	}
}

// TestFullDiskWaitsForTheTier: data that fill a disk quickly are too young to become cold at first.
// With an object store that works, writers have to wait until then, and get no "no space".
func TestFullDiskWaitsForTheTier(t *testing.T) {
	for _, store := range []Cold{nil, struct{ Cold }{}} {
		w := loop.NewWorld(1)
		n := &Node{loop: w.NewLoop(nil)}
		n.cfg.Cold, n.cfg.Pace = store, DefaultPace
		n.tasks, n.tier, n.space = newReplicaTasks(n), newTier(n), newSpace(n)
		rep, waited := &replica{disk: &disk{id: block.DiskID{1}, loop: n.loop}}, time.Duration(0)
		for ; waited < time.Minute; waited += spaceInterval {
			n.space.reported(diskSpace{disk: rep.disk.id, size: 100, taken: 91, lasting: 91})
			if n.space.refusal(rep, keepPercent) == wire.StatusNoSpace {
				break
			}
			w.RunFor(spaceInterval)
		}
		young := DefaultPace.ColdYoungest / cold.CrowdedYoungest
		if store == nil && waited > refuseAfter || store != nil && waited < young+young/cold.AgesKept ||
			waited > 30*time.Second {
			t.Errorf("with the store %v, no space after %v", store, waited)
		}
	}
}
