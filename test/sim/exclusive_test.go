//go:build e2e || system || long

package sim

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	simnet "firn.io/firn/cluster/transport/sim"
	"firn.io/firn/gateway"
	"firn.io/firn/gateway/access"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// device is one `firn attach` of a host. It keeps the volume under load wherever it gets in, and
// does not give up when it is told that it was replaced.
type device struct {
	meta.Visitor
	reign block.Epoch // Admission.Since at its first entrance
}

// rivals are devices that compete for the volume. They enter by access.Enter, as at a real gateway.
type rivals struct {
	c *Cluster
	l *load
	// newest is the device that entered last, by reign and then by the epoch of its attachment.
	newest *device
	epoch  block.Epoch

	reigns, refused, replaced int
}

// entry is one attempt of a device to enter at a gateway. It implements access.Surroundings.
type entry struct {
	c *Cluster
	*attachment
}

func (e entry) Catalog(work func(context.Context, meta.Store) error, done func(error)) {
	var err error
	e.loop.Do(loop.Meta, func() { err = work(e.c.ctx, e.meta) }, func() { done(err) })
}

func (e entry) record(done func(meta.VolumeMeta, error)) {
	var v meta.VolumeMeta
	e.Catalog(func(ctx context.Context, s meta.Store) (err error) {
		v, err = meta.GetVolume(ctx, s, e.c.volume.ID)
		return err
	}, func(err error) { done(v, err) })
}

func (e entry) Vacate(_ meta.VolumeMeta, _ gateway.Release, done func(error)) {
	here := func(gateway.ReleaseResponse, int, error) {
		e.own.Release(gateway.Release{}, func(a gateway.ReleaseResponse, _ int, err error) {
			if a == gateway.Busy {
				err = block.Errorf(block.Busy, "the volume has clients")
			}
			done(err)
		})
	}
	if other := e.Owner(); other != "" {
		e.Call(e.c.ctx, other, gateway.Release{}, here)
		return
	}
	here(gateway.NotHere, 0, nil)
}

func (e entry) EndYield() { e.own.EndYield() }

func (e entry) Attach(want gateway.Release, done func(error)) {
	e.Use = gateway.Use{Volume: e.c.volume.Name, Want: want, Lost: func(error) { e.end() },
		Ready: func(volume *gateway.Volume, err error) {
			e.volume, e.att = volume, e.process.att
			done(err)
		}}
	e.own.Enter(&e.Use)
}

func (e entry) Reread(done func(access.Attached, error)) {
	e.record(func(v meta.VolumeMeta, err error) {
		done(access.Attached{Admission: v.Admission, AttachEpoch: v.Epoch, Epoch: e.att.Owner().Epoch}, err)
	})
}

func (x *rivals) connect(d *device, at *seat) {
	g := at.process
	if g == nil {
		return
	}
	e, who := entry{x.c, &attachment{process: g}}, access.Client{Visitor: d.Visitor}
	entered := func(state access.Attached, err error) {
		var replaced *access.ReplacedError
		switch {
		case errors.As(err, &replaced):
			x.replaced++
		case errors.Is(err, access.ErrRefused):
			x.refused++
		case d.AttachEpoch != 0 && who.AttachEpoch == 0: // the device has entered meanwhile, and given up this attempt
		case err == nil && !e.over && x.seat(d, e.attachment, state):
			return
		}
		g.own.Leave(&e.Use)
	}
	g.loop.Post(func() {
		e.record(func(v meta.VolumeMeta, err error) {
			if err == nil {
				access.Enter(e, &v, who, entered)
			}
		})
	})
}

// seat starts the load of a device that was let in. The workload then fails the run if a write of an
// earlier device is acknowledged, or takes effect. It returns false if the gateway has a load already.
func (x *rivals) seat(d *device, a *attachment, v access.Attached) bool {
	c, w, epoch := x.c, x.l.w, a.att.Owner().Epoch
	c.logf("%s: host %s enters under epoch %d, since %d", a.seat.name, d.Name, epoch, v.Admission.Since)
	if d.AttachEpoch == 0 {
		d.reign = v.Admission.Since
	}
	d.AttachEpoch, a.since = v.AttachEpoch, c.World.Now()
	switch {
	case d.reign < v.Admission.Since:
		c.fail(fmt.Errorf("admission: host %s was replaced, and enters again", d.Name))
	case d.reign > x.newest.reign:
		x.reigns++
		fallthrough
	case d.reign == x.newest.reign && epoch > x.epoch:
		x.newest, x.epoch = d, epoch
		w.exported(a)
	case d.reign == x.newest.reign && epoch == x.epoch && a.process.now == nil:
		w.newest = a
	}
	if a.process.now != nil {
		return false
	}
	a.process.now = a
	x.l.fill(a)
	return true
}

// hangUp ends a connection, whatever it has in flight.
func hangUp(g *process) {
	g.loop.Post(func() {
		if a := g.now; a != nil {
			a.leaving = false // a hand-over does not wait for a client that is gone
			g.own.Leave(&a.Use)
			a.end()
		}
	})
}

// strike makes one thing go wrong at a gateway, or takes the volume from its hosts. Nothing waits for
// the ten seconds: safety must not depend on them.
func (x *rivals) strike(s *seat) error {
	c, g, r := x.c, s.process, x.c.World.Rand()
	if g == nil {
		return nil
	}
	later := func(fn func()) { c.World.At(c.World.Now().Add(time.Duration(r.Int64N(int64(6*time.Second)))), fn) }
	switch r.IntN(10) {
	case 0:
		g.pause()
		later(g.resume)
	case 1:
		g.meta.SetCut(true)
		later(func() { g.meta.SetCut(false) })
	case 2:
		g.meta.SetDeaf(true)
		later(func() { g.meta.SetDeaf(false) })
		fallthrough
	case 3: // `firn volume release`, which cannot reach the gateway
		_, err := meta.ReleaseHosts(c.ctx, c.Meta.Client(), c.volume.ID, "")
		return err
	case 4:
		s.crash(time.Second)
	default:
		hangUp(g)
		return meta.LapseHosts(c.ctx, c.Meta.Client(), c.volume.ID, x.epoch)
	}
	return nil
}

// Hosts take the volume from each other while they and their gateways are paused, cut off or killed,
// and while the network delivers their requests late. Once a host has entered, nothing that those
// before it have sent takes effect, and none of them enters again (F9).
func TestReplacedHostNeverWrites(t *testing.T) {
	for n := range uint64(2 + seeds(t)/25) {
		t.Run(fmt.Sprint(n), func(t *testing.T) {
			o := small(130 + n)
			o.Writers, o.Pause, o.TwoLoops = 2, 40*time.Millisecond, n%2 == 0
			script(t, o, func(c *Cluster, l *load) error { return compete(t, c, l) })
		})
	}
}

func compete(t *testing.T, c *Cluster, l *load) error {
	x, r := &rivals{c: c, l: l, newest: &device{}}, c.World.Rand()
	x.epoch = c.attached().att.Owner().Epoch
	c.want(nil)
	hangUp(c.seats[0].process)
	c.Net.SetFaults(simnet.Faults{MinDelay: time.Millisecond, MaxDelay: 30 * time.Millisecond, RepeatPerMille: 100,
		RepeatDelay: 8 * time.Second})
	anywhere := func() *seat { return c.seats[r.IntN(len(c.seats))] }
	fresh := func(exclusive bool) *device {
		name := fmt.Sprint("host", r.IntN(3))
		return &device{Visitor: meta.Visitor{Host: meta.Host{ID: name, Name: name}, Exclusive: exclusive}}
	}
	var devices []*device
	for i := 0; i < 200 && cmp.Or(c.failure, l.w.fault) == nil; i++ {
		if i%4 == 1 {
			if err := x.strike(anywhere()); err != nil {
				return err
			}
		}
		if i%3 == 0 {
			devices = append(devices, fresh(r.IntN(3) > 0))
		}
		x.connect(devices[len(devices)-1-r.IntN(min(len(devices), 4))], anywhere())
		if x.newest.AttachEpoch != 0 && r.IntN(3) == 0 {
			x.connect(x.newest, anywhere())
		}
		c.runFor(time.Duration(r.Int64N(int64(800 * time.Millisecond))))
	}
	c.Net.SetFaults(simnet.Faults{})
	c.runFor(9 * time.Second)
	if err := c.quiesce(l); err != nil {
		return err
	}

	// A last host reads everything.
	if _, err := meta.ReleaseHosts(c.ctx, c.Meta.Client(), c.volume.ID, ""); err != nil {
		return err
	}
	last := fresh(true)
	for try := 0; last.AttachEpoch == 0; try++ {
		if try == 5 {
			return errors.New("progress: a new host does not get in after a release")
		}
		c.runFor(time.Second)
		x.connect(last, c.seats[0])
		c.runUntil(10*time.Second, func() bool { return last.AttachEpoch != 0 })
	}

	a, read := c.seats[0].process.now, false
	a.loop.Post(func() { l.w.verify(a, func() { read = !a.over }) })

	acked, _, _ := l.w.history.Counts()
	t.Logf("%d hosts had their turn, %d were refused, %d told that they were replaced; %d writes", x.reigns, x.refused,
		x.replaced, acked)
	if !c.runUntil(recoveryLimit, func() bool { return read }) || x.reigns < 2 || x.replaced == 0 {
		return errors.New("too little happened")
	}
	return nil
}

// A volume is released while its gateway hears nothing from etcd, and goes on serving the old host.
// A new host at that gateway must not join it under the same epoch.
func TestReleaseThatTheGatewayMisses(t *testing.T) {
	script(t, small(129), func(c *Cluster, l *load) error {
		x, s := &rivals{c: c, l: l, newest: &device{}}, c.seats[0]
		c.want(nil)
		s.process.meta.SetDeaf(true)
		if _, err := meta.ReleaseHosts(c.ctx, c.Meta.Client(), c.volume.ID, ""); err != nil {
			return err
		}
		next := &device{Visitor: meta.Visitor{Host: meta.Host{ID: "next", Name: "next"}}}
		x.connect(next, s)
		c.runFor(time.Second)
		s.process.meta.SetDeaf(false)
		for range 10 {
			x.connect(next, s)
			if c.runFor(time.Second); next.AttachEpoch != 0 {
				return c.quiesce(l)
			}
		}
		return errors.New("progress: the new host does not get in")
	})
}
