package sim

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"firn.io/firn/cache"
	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/vfs"
)

// seat is the machine of a gateway.
type seat struct {
	c     *Cluster
	name  string
	clock float64  // rate of the machine's clock
	disk  *vfs.Sim // the disk of the gateway's cache
	// wanted means that this gateway should have the volume. The other gateway may still believe
	// that it has the volume.
	wanted bool
	// patient means that this gateway has an idle client which, like an iSCSI session, takes the volume
	// whenever no gateway has it.
	patient bool
	process *process              // nil while it is down
	up      func(*attachment)     // called with each attachment
	died    func(*process)        // called with each process that crashed
	busy    func(*attachment) int // returns how many operations of the load are in flight
}

// process is one run of a gateway process. It holds the cluster clients and the Ownership of the volume
// under load, for which it implements gateway.Surroundings.
type process struct {
	seat   *seat
	loop   *loop.Sim   // the loop on which process.client runs
	loops  []*loop.Sim // all loops: the one above, plus a second if Options.TwoLoops is set
	meta   *meta.MemClient
	client *cluster.Client // the client that serves the volume under load
	beside *cluster.Client // the client of the last loop; it reads snapshots
	cache  cache.Cache
	own    *gateway.Ownership
	att    *cluster.Attachment // the latest attachment
	now    *attachment         // nil while not attached
}

// attachment is one attachment of the volume under load, as the load uses it.
type attachment struct {
	*process
	gateway.Use
	att    *cluster.Attachment
	volume *gateway.Volume
	since  clock.Instant // when the volume became ready for the load
	over   bool
	// leaving means that the volume is being handed over, so the load starts no new operations. Operations in
	// flight must still succeed, unless the field forced is true, which it is if the hand-over was forced or
	// took too long.
	leaving, forced bool
	at              int64 // the sector after the end of the last sequential read
}

func (c *Cluster) addSeat(name string, up func(*attachment), died func(*process), busy func(*attachment) int) *seat {
	s := &seat{c: c, name: name, clock: 1, disk: vfs.NewSim(0), up: up, died: died, busy: busy}
	c.seats = append(c.seats, s)
	return s
}

// start starts the process. The process attaches the volume whenever seat.wanted is true.
func (s *seat) start() {
	c := s.c
	g := &process{seat: s, meta: c.Meta.Client()}
	latency := func(class loop.Class, r *rand.Rand) time.Duration {
		if class == loop.Meta && c.slowMeta {
			return time.Duration(r.Int64N(int64(slowMeta)))
		}
		return loop.DefaultLatency(class, r)
	}
	g.loop = c.World.NewLoop(latency)
	if g.loops = []*loop.Sim{g.loop}; c.opt.TwoLoops {
		g.loops = append(g.loops, c.World.NewLoop(latency))
	}
	if c.opt.Seed%4 > 1 || c.opt.TwoLoops {
		g.cache.Shared = &loop.Shared{}
	}
	g.cache.Memory = s.newCache(g.cache.Loop(g.loop), g.loop)
	g.setClock(c.bootClock(g.loop))
	g.cache.Ahead = cache.NewAhead(aheadBytes)
	c.aheads = append(c.aheads, g.cache.Ahead)
	s.process = g
	session := c.World.Rand().Uint64()
	log := c.log().With("gateway", s.name)
	g.own = gateway.NewOwnership(gateway.OwnershipOptions{Loop: g.loop, Around: g, Log: log})
	config := cluster.Config{
		Spread: &cluster.Spread{}, Store: g.meta, Cluster: c.id, Log: log,
		Gateway: meta.GatewayMeta{ID: s.name, Incarnation: session, Addr: s.name, Boot: "boot " + s.name,
			Dir: "folder"},
	}
	client := func(l *loop.Sim) *cluster.Client {
		config.Loop, config.Network = l, c.Net.Network(s.name, l,
			transport.Identity{Hello: transport.Hello{Cluster: c.id, Session: session}})
		made := cluster.New(config)
		if l != g.loop {
			g.beside = made
		}
		return made
	}
	var clients []*cluster.Client // the first one holds the lease
	if second := g.loops[len(g.loops)-1]; c.opt.Seed%3 == 0 {
		clients = []*cluster.Client{client(second), client(g.loop)}
		clients[0].For(block.VolumeID{}) // so that the next volume goes to the second client
	} else {
		clients = []*cluster.Client{client(g.loop), client(second)}
	}
	clients[0].FollowOwners(func(id block.VolumeID) {
		if id == c.volume.ID {
			g.own.OwnerChanged()
		}
	})
	g.client = clients[0].For(c.volume.ID)
	if g.beside = cmp.Or(g.beside, g.client); g.beside != g.client {
		g.beside.Loop().Post(func() { g.beside.Start(c.ctx) })
	}
	g.loop.Post(func() {
		for _, one := range clients {
			if one.Loop() == g.loop {
				one.Start(c.ctx)
			}
		}
		g.enter()
		if s.patient {
			g.stay()
		}
	})
}

func (g *process) each(fn func(*loop.Sim)) {
	for _, l := range g.loops {
		fn(l)
	}
}

func (g *process) pause()  { g.each((*loop.Sim).Pause) }
func (g *process) resume() { g.each((*loop.Sim).Resume) }

// setClock sets the process's clock to its machine's rate, and advances it by jump.
func (g *process) setClock(jump time.Duration) {
	g.each(func(l *loop.Sim) { l.SetClock(g.seat.clock, jump) })
}

func (g *process) stay() {
	c := g.seat.c
	g.own.Enter(&gateway.Use{Volume: c.volume.Name, Movable: true, Patient: true,
		Ready: func(*gateway.Volume, error) { c.logf("%s: the patient client has the volume", g.seat.name) },
		Lost:  func(error) { g.loop.Post(g.stay) }})
}

// enter acquires the volume as soon as seat.wanted is true, and again whenever the volume is lost.
func (g *process) enter() {
	c := g.seat.c
	if !g.seat.wanted {
		g.loop.After(attachPause, g.enter)
		return
	}
	now := &attachment{process: g}
	cause := gateway.Ordered
	if c.World.Rand().IntN(2) == 0 && !slices.ContainsFunc(c.seats, func(s *seat) bool { return s.patient }) {
		cause = gateway.Moved // a patient client would not give up the volume for this cause
	}
	now.Use = gateway.Use{Volume: c.volume.Name, Want: gateway.Release{Cause: cause}, Movable: true,
		Ready: func(v *gateway.Volume, err error) {
			if err != nil {
				g.loop.After(attachPause, g.enter)
				return
			}
			now.volume, now.att, now.since = v, g.att, c.World.Now()
			g.now = now
			c.logf("%s: attached under epoch %d", g.seat.name, g.att.Owner().Epoch)
			g.seat.up(now)
		},
		Lost: func(err error) {
			c.logf("%s: the attachment ended: %v", g.seat.name, err)
			now.end()
		}}
	g.own.Enter(&now.Use)
}

// end ends the load's use of an attachment.
func (a *attachment) end() {
	a.over = true
	if a.process.now == a {
		a.process.now = nil
		a.process.enter()
	}
}

// detach gives the volume back in an orderly way.
func (g *process) detach() {
	g.own.Release(gateway.Release{Cause: gateway.Ordered}, func(gateway.ReleaseResponse, int, error) {})
}

// Owner implements gateway.Surroundings.
func (g *process) Owner() string { return g.client.OtherOwner(g.seat.c.volume.ID) }

// Attach implements gateway.Surroundings.
func (g *process) Attach(done func(gateway.Backend, gateway.Cache, error)) {
	c := g.seat.c
	g.client.StartAttach(c.ctx, c.volume.ID, func(a *cluster.Attachment, err error) {
		if err != nil {
			c.logf("%s: attach: %v", g.seat.name, err)
			if c.restored && g.seat.wanted && errors.Is(err, block.Busy) && c.elsewhere(g.seat) {
				// The restored backup still names the old owner. An operator would see which
				// gateway really serves the volume.
				c.force(c.volume.ID)
			}
			done(nil, nil, err)
			return
		}
		g.att = a
		done(a, g.cacheOf(a), nil)
	})
}

// elsewhere reports whether a gateway other than s has the volume, or believes that it has.
func (c *Cluster) elsewhere(s *seat) bool {
	return slices.ContainsFunc(c.seats,
		func(o *seat) bool { return o != s && o.process != nil && o.process.own.State() == gateway.Here })
}

const (
	// callTimeout is how long a gateway waits for the owner to hand over the volume. drainTime is how long
	// the owner waits for operations in flight.
	callTimeout = 5 * time.Second
	drainTime   = 4 * time.Second
	// slowMeta is the longest time that the metadata store takes while it is slow.
	slowMeta = 1500 * time.Millisecond
)

// Call implements gateway.Surroundings.
func (g *process) Call(_ context.Context, name string, r gateway.Release,
	done func(gateway.ReleaseResponse, int, error)) {
	c := g.seat.c
	answered := false
	answer := func(a gateway.ReleaseResponse, clients int, err error) {
		if !answered {
			answered = true
			done(a, clients, err)
		}
	}
	g.loop.After(callTimeout, func() {
		answer(gateway.NotHere, 0, block.Errorf(block.Unavailable, "%s does not answer", name))
	})
	on := func(l *loop.Sim, fn func()) {
		c.World.At(c.World.Now().Add(time.Duration(c.World.Rand().Int64N(int64(20*time.Millisecond)))),
			func() { l.Post(fn) })
	}
	at := slices.IndexFunc(c.seats, func(s *seat) bool { return s.name == name })
	if other := c.seats[at].process; other != nil {
		on(other.loop, func() {
			c.logf("%s asks %s for the volume, which is %v there", g.seat.name, name, other.own.State())
			other.own.Release(r, func(a gateway.ReleaseResponse, n int, err error) {
				if a == gateway.Free && other.client.Epoch(c.volume.ID) != 0 {
					c.fail(fmt.Errorf("hand-over: %s says that the volume is free, and still serves it", name))
				}
				on(g.loop, func() { answer(a, n, err) })
			})
		})
	}
}

// End implements gateway.Surroundings: the load starts no new operations, and releases the volume once
// none is in flight.
func (g *process) End(r gateway.Release, done func(error)) {
	now, began := g.now, g.loop.Now()
	if now == nil {
		g.loop.Post(func() { done(nil) })
		return
	}
	now.leaving = true
	var check func()
	check = func() {
		now.forced = r.Cause == gateway.Forced || g.loop.Now().Sub(began) > drainTime
		if now.forced || g.seat.busy(now) == 0 {
			g.own.Leave(&now.Use)
			now.end()
			done(nil)
			return
		}
		g.loop.After(time.Millisecond, check)
	}
	g.loop.Post(check)
}

// crash ends the process without a detach, and starts it again after a while.
func (s *seat) crash(back time.Duration) {
	c := s.c
	c.logf("%s crashes", s.name)
	g := s.process
	g.each((*loop.Sim).Kill)
	if g.now != nil {
		g.now.over = true
	}
	c.Net.Crash(s.name)
	s.disk = s.disk.Crash(c.World.Rand())
	s.process = nil
	s.died(g)
	c.World.At(c.World.Now().Add(back), func() {
		if s.process == nil {
			s.start()
		}
	})
}

// restart stops the process in an orderly way and starts the next one. The process must have the
// volume.
func (s *seat) restart() {
	g := s.process
	g.now.over = true
	g.loop.Post(func() {
		g.own.Close(func() {
			g.closeCache(func(err error) {
				if err != nil {
					s.c.fail(err)
				}
				g.each((*loop.Sim).Kill)
				s.c.Net.Crash(s.name)
				s.c.World.At(s.c.World.Now(), s.start)
			})
		})
	})
	s.process = nil
}

// attached returns the attachment of the gateway that should have the volume, or nil if that
// gateway does not have it yet.
func (c *Cluster) attached() *attachment {
	for _, s := range c.seats {
		if s.wanted && s.process != nil && s.process.now != nil {
			return s.process.now
		}
	}
	return nil
}

// want chooses the gateway that should have the volume.
func (c *Cluster) want(to *seat) {
	for _, s := range c.seats {
		s.wanted = s == to
	}
}

// owner returns the gateway that should have the volume, and the next one.
func (c *Cluster) owner() (owner, next *seat) {
	at := slices.IndexFunc(c.seats, func(s *seat) bool { return s.wanted })
	return c.seats[at], c.seats[(at+1)%len(c.seats)]
}

// force removes the volume's owner from the catalog. It retries while the metadata store is unavailable.
func (c *Cluster) force(id block.VolumeID) {
	if _, err := meta.ForceOwner(c.ctx, c.Meta.Client(), id, 0); errors.Is(err, block.Unavailable) {
		c.World.At(c.World.Now().Add(attachPause), func() { c.force(id) })
	}
}
