package sim

import (
	"slices"
	"time"

	simnet "firn.io/firn/cluster/transport/sim"
	"firn.io/firn/internal/loop"
	"firn.io/firn/tier"
)

// faults injects faults at times drawn from the seed, until heal is called.
type faults struct {
	c       *Cluster
	stopped bool
	counts  map[string]int
}

// fault is one kind of fault. The function strike injects it, or returns false if that is not possible now.
// weight is the fault's relative frequency.
type fault struct {
	name   string
	weight int
	strike func(*faults, *storage) bool
}

var kinds = []fault{
	{"crash", 4, func(_ *faults, s *storage) bool { return s.ifUp(s.crash) }},
	{"crash in a write", 4, func(f *faults, s *storage) bool {
		return s.ifUp(func() { s.crashIn = 1 + f.c.World.Rand().IntN(6) })
	}},
	{"crash in a checkpoint", 3, func(_ *faults, s *storage) bool { return s.ifUp(func() { s.crashFlush = true }) }},
	{"blackout", 3, (*faults).blackout},
	{"restart", 2, func(_ *faults, s *storage) bool { return s.ifUp(s.restart) }},
	{"isolate", 4, (*faults).isolate},
	{"one-way cut", 3, (*faults).cut},
	{"bad network", 4, (*faults).badNetwork},
	{"bad port", 2, (*faults).badPort},
	{"repeated messages", 5, (*faults).repeat},
	{"pause", 3, (*faults).pause},
	{"disk stall", 2, (*faults).stall},
	{"slow disk", 2, (*faults).slowDisk},
	{"bad reads", 3, func(f *faults, s *storage) bool {
		return s.ifUp(func() { s.badReads += 1 + f.c.World.Rand().IntN(6) })
	}},
	{"full file system", 2, (*faults).fill},
	{"disk failure", 1, (*faults).failDisk},
	{"rot", 2, func(f *faults, _ *storage) bool { return f.c.victim.ifUp(f.c.victim.rot) }},
	{"disk away", 4, (*faults).unmount},
	{"empty disk", 1, func(f *faults, _ *storage) bool { return f.c.victim.ifUp(f.c.victim.replace) }},
	{"clock", 3, (*faults).skew},
	{"gateway crash", 4, (*faults).gatewayCrash},
	{"gateway pause", 3, (*faults).gatewayPause},
	{"takeover", 4, (*faults).takeover},
	{"metadata away", 3, (*faults).metaAway},
	{"slow metadata", 3, (*faults).metaSlow},
	{"metadata away from one", 2, (*faults).metaCut},
	{"metadata restored", 1, (*faults).metaRestore},
	{"object store", 4, (*faults).bucketFails},
	{"recall", 4, (*faults).recall},
}

func (s *storage) ifUp(do func()) bool {
	if !s.running() {
		return false
	}
	do()
	return true
}

func (f *faults) begin() { f.later() }

func (f *faults) later() {
	r := f.c.World.Rand()
	pause := 80*time.Millisecond + time.Duration(r.Int64N(int64(500*time.Millisecond)))
	f.c.World.At(f.c.World.Now().Add(pause), func() {
		if !f.stopped {
			f.strike()
			f.later()
		}
	})
}

// span returns a random duration in [least, most).
func (f *faults) span(least, most time.Duration) time.Duration {
	return least + time.Duration(f.c.World.Rand().Int64N(int64(most-least)))
}

func (f *faults) after(d time.Duration, fn func()) { f.c.World.At(f.c.World.Now().Add(d), fn) }

func (f *faults) strike() {
	c, r := f.c, f.c.World.Rand()
	s := c.nodes[r.IntN(len(c.nodes))]
	total := 0
	for _, k := range kinds {
		total += k.weight
	}
	at := r.IntN(total)
	for _, k := range kinds {
		if at -= k.weight; at >= 0 {
			continue
		}
		c.logf("fault: %s, %s", k.name, nodeName(s.id))
		if k.strike(f, s) {
			f.counts[k.name]++
		}
		return
	}
}

// blackout cuts the power of all nodes.
func (f *faults) blackout(*storage) bool {
	for _, s := range f.c.nodes {
		s.ifUp(s.crash)
	}
	return true
}

func (f *faults) isolate(s *storage) bool {
	f.c.isolate(s, true)
	f.after(f.span(100*time.Millisecond, 3*time.Second), func() { f.c.isolate(s, false) })
	return true
}

// isolate disconnects a node and its coordinator from the other nodes and from all gateways. If cut is false, it
// reconnects them.
func (c *Cluster) isolate(s *storage, cut bool) {
	for _, me := range []string{nodeName(s.id), coordinatorName(s.id)} {
		for _, o := range c.names(nodeName(s.id)) {
			if cut {
				c.Net.Cut(me, o)
				c.Net.Cut(o, me)
			} else {
				c.Net.Heal(me, o)
				c.Net.Heal(o, me)
			}
		}
	}
}

func (f *faults) cut(s *storage) bool {
	c, r := f.c, f.c.World.Rand()
	others := c.names(nodeName(s.id))
	from, to := nodeName(s.id), others[r.IntN(len(others))]
	if r.IntN(2) == 0 {
		from, to = to, from
	}
	c.Net.Cut(from, to)
	f.after(f.span(100*time.Millisecond, 2*time.Second), func() { c.Net.Heal(from, to) })
	return true
}

func (f *faults) badNetwork(*storage) bool {
	f.c.Net.SetFaults(simnet.Faults{
		MinDelay:     time.Millisecond,
		MaxDelay:     f.span(2*time.Millisecond, 60*time.Millisecond),
		LossPerMille: f.c.World.Rand().IntN(80),
	})
	f.after(f.span(100*time.Millisecond, 2*time.Second), func() { f.c.Net.SetFaults(simnet.Faults{}) })
	return true
}

func (f *faults) repeat(*storage) bool {
	f.c.Net.SetFaults(simnet.Faults{RepeatPerMille: 50 + f.c.World.Rand().IntN(300),
		RepeatDelay: f.span(500*time.Millisecond, 8*time.Second)})
	f.after(f.span(100*time.Millisecond, 2*time.Second), func() { f.c.Net.SetFaults(simnet.Faults{}) })
	return true
}

// pause stops a machine for a while. Its clock continues, or jumps ahead when the machine resumes.
func (f *faults) pause(s *storage) bool {
	return s.ifUp(func() {
		l := s.loop
		l.Pause()
		f.after(f.span(100*time.Millisecond, 4*time.Second), func() {
			l.SetClock(s.clock, f.jump())
			l.Resume()
		})
	})
}

// bootClock returns a random offset for a new process's clock. The clock either continues from the last
// process or, as after a reboot, starts at an arbitrary non-negative value. So it may appear to go
// backward. That is allowed, because instants are never compared across processes (F3).
func (c *Cluster) bootClock(l *loop.Sim) (jump time.Duration) {
	r := c.World.Rand()
	if r.IntN(2) == 0 {
		return 0
	}
	return time.Duration(r.Int64N(int64(time.Hour))) - l.Now().Sub(0)
}

// jump returns a random amount by which to set a clock ahead. It is usually zero.
func (f *faults) jump() time.Duration {
	if f.c.World.Rand().IntN(3) > 0 {
		return 0
	}
	return f.span(0, 10*time.Second)
}

// stall stops a node's disk for a while. If the node has several disks, only one stalls, possibly for
// long enough that its replicas are rebuilt on another disk.
func (f *faults) stall(s *storage) bool {
	return s.ifUp(func() {
		if n := len(s.disks); n > 1 {
			s.disks[f.c.World.Rand().IntN(n)].hangs = f.c.World.Now().Add(f.span(500*time.Millisecond, 12*time.Second))
			return
		}
		s.stalled = f.c.World.Now().Add(f.span(500*time.Millisecond, 5*time.Second))
	})
}

// fill leaves no free space in the node's file system for a while.
func (f *faults) fill(s *storage) bool {
	return s.ifUp(func() {
		sp, err := s.fs.Space(diskDir)
		if err != nil {
			return
		}
		s.fs.SetCapacity(sp.TotalBytes - sp.FreeBytes + f.c.World.Rand().Int64N(pace.SegmentBytes))
		f.after(f.span(500*time.Millisecond, 4*time.Second), func() { s.fs.SetCapacity(f.c.systemBytes()) })
	})
}

// failDisk makes a write or a sync fail. The disk is not used after that, and its operator replaces
// it.
func (f *faults) failDisk(*storage) bool {
	s := f.c.victim
	return s.ifUp(func() {
		if f.c.World.Rand().IntN(2) == 0 {
			s.failWrite = true
		} else {
			s.failSync = true
		}
		f.after(f.span(time.Second, 4*time.Second), func() {
			s.swap()
		})
	})
}

// unmount restarts a node without one of its disks, and later with it. By then, the replicas on
// that disk may have been replaced.
func (f *faults) unmount(s *storage) bool {
	if len(s.disks) == 1 || slices.ContainsFunc(s.disks, func(d *simDisk) bool { return d.away }) {
		return false
	}
	return s.ifUp(func() {
		s.disks[f.c.World.Rand().IntN(len(s.disks))].away = true
		s.crash()
		f.after(f.span(500*time.Millisecond, 8*time.Second), s.mount)
	})
}

// mount brings back the disks that are away.
func (s *storage) mount() {
	for _, d := range s.disks {
		if d.away {
			d.away = false
			s.ifUp(s.restart)
		}
	}
}

// skew changes the rate of a machine's clock, within the drift that rule F3 allows.
func (f *faults) skew(s *storage) bool {
	r := f.c.World.Rand()
	rate := 0.975 + 0.05*r.Float64()
	if i := r.IntN(len(f.c.seats) + 1); i < len(f.c.seats) {
		g := f.c.seats[i]
		g.clock = rate
		if g.process != nil {
			g.process.setClock(f.jump())
		}
		return true
	}
	s.clock = rate
	return s.ifUp(func() { s.loop.SetClock(rate, f.jump()) })
}

func (f *faults) gatewayCrash(*storage) bool {
	g := f.c.seats[f.c.World.Rand().IntN(len(f.c.seats))]
	if g.process == nil {
		return false
	}
	g.crash(f.span(10*time.Millisecond, time.Second))
	return true
}

func (f *faults) gatewayPause(*storage) bool {
	g := f.c.seats[f.c.World.Rand().IntN(len(f.c.seats))]
	if g.process == nil {
		return false
	}
	p := g.process
	if r := f.c.World.Rand(); len(p.loops) > 1 && r.IntN(2) == 0 {
		p.loops[r.IntN(len(p.loops))].Pause() // as if this loop were busy or starved of CPU
	} else {
		p.pause()
	}
	f.after(f.span(100*time.Millisecond, 7*time.Second), func() {
		p.setClock(f.jump())
		p.resume()
	})
	return true
}

// takeover gives the volume to another gateway: in an orderly way, after a crash, or by force
// while the old owner may still be running, paused or cut off.
func (f *faults) takeover(*storage) bool {
	c, r := f.c, f.c.World.Rand()
	old, next := c.owner()
	c.want(next)
	p := old.process
	switch r.IntN(6) {
	case 0, 5: // orderly hand-over: next asks the old owner
	case 1:
		if p != nil {
			old.crash(f.span(10*time.Millisecond, 6*time.Second))
		}
	case 2:
		if p != nil {
			p.pause()
			f.after(f.span(time.Second, 9*time.Second), p.resume)
		}
		c.force(c.volume.ID)
	case 3:
		if p != nil {
			p.meta.SetCut(true)
			f.after(f.span(time.Second, 9*time.Second), func() { p.meta.SetCut(false) })
		}
		c.force(c.volume.ID)
	default:
		c.force(c.volume.ID)
	}
	return true
}

func (f *faults) metaAway(*storage) bool {
	f.c.Meta.SetDown(true)
	f.after(f.span(100*time.Millisecond, 4*time.Second), func() { f.c.Meta.SetDown(false) })
	return true
}

func (f *faults) metaSlow(*storage) bool {
	f.c.slowMeta = true
	f.after(f.span(time.Second, 5*time.Second), func() { f.c.slowMeta = false })
	return true
}

func (f *faults) metaCut(*storage) bool {
	g := f.c.seats[f.c.World.Rand().IntN(len(f.c.seats))]
	if g.process == nil {
		return false
	}
	m := g.process.meta
	m.SetCut(true)
	f.after(f.span(time.Second, 6*time.Second), func() { m.SetCut(false) })
	return true
}

// metaRestore resets the metadata store to an earlier state.
func (f *faults) metaRestore(*storage) bool {
	backup := f.c.Meta.Backup()
	f.after(f.span(500*time.Millisecond, 5*time.Second), func() {
		f.c.logf("the metadata are restored from a backup")
		f.c.restored = true
		f.c.Meta.Restore(backup)
	})
	return true
}

// heal ends all faults. Processes that are down restart at the time that was already scheduled.
func (f *faults) heal() {
	c := f.c
	f.stopped = true
	c.Net.HealAll()
	c.Net.SetPorts()
	c.Net.SetFaults(simnet.Faults{})
	c.Meta.SetDown(false)
	c.slowMeta = false
	c.bucket.memory.SetFaults(tier.Faults{})
	c.bucket.full = true
	for _, s := range c.nodes {
		for _, d := range s.disks {
			d.hangs, d.slow = 0, slowness{}
		}
		s.fs.SetCapacity(c.systemBytes())
		s.badReads, s.crashIn, s.crashFlush, s.failWrite, s.failSync = 0, 0, false, false, false
		s.swap()
		if s.running() {
			s.loop.Resume()
		}
		s.mount()
	}
	for _, g := range c.seats {
		if p := g.process; p != nil {
			p.meta.SetCut(false)
			p.resume()
		}
	}
	c.logf("all faults end")
}

// names returns the network names of all gateways and nodes, except for the node named by the argument. It does
// not include coordinators.
func (c *Cluster) names(but string) []string {
	var out []string
	for _, s := range c.nodes {
		if n := nodeName(s.id); n != but {
			out = append(out, n)
		}
	}
	for _, g := range c.seats {
		out = append(out, g.name)
	}
	return out
}
