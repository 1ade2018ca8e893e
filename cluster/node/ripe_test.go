package node_test

import (
	"context"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/transport/inproc"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// grow makes the existing data older.
func (l *lab) grow(d time.Duration) {
	l.t.Helper()
	for _, d := range []time.Duration{2 * time.Second, d} { // the first step leads to a sample of the existing data
		l.ahead.Add(int64(d))
		since := l.dates.Load()
		l.eventually("upkeep goes on", func() bool { return l.dates.Load() > since+5 })
	}
}

func (l *lab) setTier(name string, after time.Duration) {
	l.t.Helper()
	seconds := int64(after / time.Second)
	if after < 0 {
		seconds = meta.TierNever
	}
	l.setPolicy(name, meta.Policy{TierAfter: &seconds})
}

// coldOf returns how many bytes of each volume are in the object store, as reported by the only
// node.
func (c *client) coldOf() map[block.VolumeID]int64 {
	c.l.t.Helper()
	r := c.tierReport(1, wire.Request{Kind: wire.ReqTier})
	cold := map[block.VolumeID]int64{}
	for _, v := range r.Volumes {
		cold[v.Volume] = v.Cold
	}
	return cold
}

// TestTierOfAVolume: a volume can have its own time after which its data become cold, or be set to
// never become cold.
func TestTierOfAVolume(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newColdLab(t, 1, func(int) *shelf { return s })
	soon, late, never, usual := l.volume("soon", 32<<20), l.volume("late", 32<<20), l.volume("never", 32<<20),
		l.volume("usual", 32<<20)
	l.setTier("soon", time.Hour)
	l.setTier("late", 100*coldLabAfter)
	l.setTier("never", -1)
	c := newClient(l)
	var all []*attached
	for _, v := range []meta.VolumeMeta{soon, late, never, usual} {
		all = append(all, c.attach(v, 1))
	}
	for _, a := range all {
		a.write(0, 0, pattern(1, 16))
	}
	becomes := func(what string, hot ...meta.VolumeMeta) {
		t.Helper()
		l.eventually(what, func() bool {
			l.ahead.Add(int64(10 * time.Second)) // there are pauses between the passes through all data
			return len(c.coldOf()) >= 4-len(hot) && s.count() == 4-len(hot)
		})
		for cold, i := c.coldOf(), 0; i < len(hot); i++ {
			if cold[hot[i].ID] > 0 {
				t.Errorf("%s, and volume %s is cold", what, hot[i].Name)
			}
		}
	}
	l.grow(2 * time.Hour)
	becomes("one is cold after its hour", late, never, usual)
	l.grow(2 * coldLabAfter)
	becomes("one is cold after the usual time", late, never)
	l.grow(200 * coldLabAfter)
	becomes("one is cold after its long time", never)
	l.setTier("never", 0)
	becomes("all are cold with the usual time")
}

// TestFullDisksTierTheOldest: when a disk fills up, data become cold early, the oldest first. Data
// of a volume that never becomes cold stay.
func TestFullDisksTierTheOldest(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := &lab{t: t, ctx: context.Background(), cluster: block.NewUUID(), meta: meta.NewMem(clock.System{}),
		fabric: inproc.NewFabric(nil), capacity: 96 << 20, age: 300 * time.Millisecond}
	l.add(1, func(m *stateMachine) { m.cold = s })
	stays, v := l.volume("stays", 64<<20), l.volume("demo", 64<<20)
	l.setTier("stays", -1)
	c := newClient(l)
	a, b := c.attach(stays, 1), c.attach(v, 1)
	write := func(a *attached, ch block.Chunk) {
		for at := 0; at < block.BlocksPerChunk; at += 256 {
			a.write(ch, block.Index(at), pattern(int(ch)+at, 256))
		}
		l.grow(3 * time.Minute)
	}
	for ch := range block.Chunk(3) {
		write(a, ch)
	}
	written := block.Chunk(0)
	for ; s.count() == 0 && written < 16; written++ {
		write(b, written)
	}
	l.eventually("the disk has room", func() bool { return l.live() < 52<<20 && c.coldOf()[v.ID] > 0 })
	cold := c.coldOf()
	if cold[stays.ID] != 0 || cold[v.ID] == 0 {
		t.Errorf("of %d chunks, %d bytes are cold, and %d of the volume that stays", written, cold[v.ID],
			cold[stays.ID])
	}
	if *s.first >= (written+1)/2 { // several chunks become cold at once
		t.Errorf("of %d chunks, %d was the first to become cold", written, *s.first)
	}
}
