package gateway

import (
	"context"
	"fmt"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// region is a few gateways that want the same volume. The seed determines every step.
type region struct {
	*loop.World
	t         *testing.T
	rivals    []*rival
	owner     *rival // as the metadata store says
	requested int    // releases that were asked for, and those that were answered
	settled   int
	free      int
}

// rival is one gateway. It is the Surroundings of its Ownership.
type rival struct {
	r       *region
	name    string
	loop    *loop.Sim
	own     *Ownership
	backend *fragile
	guests  []*guest
	seen    *rival // the owner, as last reported here
	cut     bool   // nobody reaches it
}

// fragile is a Backend whose operations fail after its Close.
type fragile struct {
	*memory
	owner *rival
}

func (f *fragile) Write(ctx context.Context, c block.Chunk, at block.Index, p *payload.Buf, crcs []uint32,
	done func(error)) {
	f.memory.Write(ctx, c, at, p, crcs, func(err error) {
		f.owner.soon(func() {
			if f.closed {
				err = block.Errorf(block.Canceled, "the volume was detached")
			}
			done(err)
		})
	})
}

func (f *fragile) Close(done func(error)) {
	f.memory.Close(func(err error) {
		if r := f.owner.r; r.owner == f.owner {
			r.setOwner(nil)
		}
		done(err)
	})
}

// guest is a client that writes without a pause.
type guest struct {
	Use
	at        *rival
	session   Session
	volume    *Volume
	flight    int
	stopped   bool
	cutOff    bool // it may see errors: somebody took the volume by force
	gone      bool
	left      []func()
	responses int
}

func newRegion(t *testing.T, seed uint64, gateways int) *region {
	r := &region{World: loop.NewWorld(seed), t: t}
	for i := range gateways {
		v := &rival{r: r, name: fmt.Sprintf("gw%d", i+1), loop: r.NewLoop(nil)}
		v.own = NewOwnership(OwnershipOptions{Loop: v.loop, Around: v, DetachAfter: time.Second})
		r.rivals = append(r.rivals, v)
	}
	return r
}

// soon calls fn on the rival's loop after a while.
func (v *rival) soon(fn func()) {
	v.loop.After(time.Duration(v.r.Rand().Int64N(int64(20*time.Millisecond))), fn)
}

// setOwner changes the owner. The gateways see that a little later.
func (r *region) setOwner(to *rival) {
	r.owner = to
	for _, v := range r.rivals {
		v.loop.After(time.Duration(r.Rand().Int64N(int64(300*time.Millisecond))), func() {
			v.seen = r.owner
			v.own.OwnerChanged()
		})
	}
}

func (v *rival) Owner() string {
	if v.seen == nil || v.seen == v {
		return ""
	}
	return v.seen.name
}

func (v *rival) Call(_ context.Context, gateway string, q Release, done func(ReleaseResponse, int, error)) {
	for _, other := range v.r.rivals {
		if other.name != gateway {
			continue
		}
		if other.cut {
			v.loop.After(2*time.Second, func() { done(NotHere, 0, block.Errorf(block.Unavailable, "no answer")) })
			return
		}
		other.soon(func() {
			other.release(q, func(a ReleaseResponse, n int, err error) { v.soon(func() { done(a, n, err) }) })
		})
	}
}

// release checks what an answer promises.
func (v *rival) release(q Release, done func(ReleaseResponse, int, error)) {
	v.r.requested++
	was := v.own.volume
	v.own.Release(q, func(a ReleaseResponse, n int, err error) {
		v.r.settled++
		if a == Free {
			v.r.free++
		}
		if a == Free && was != nil && (was.refusal(0, 0, false) == nil || !was.backend.(*fragile).closed) {
			v.r.t.Errorf("%s: the volume is said to be free, and is still used here", v.name)
		}
		done(a, n, err)
	})
}

func (v *rival) Attach(done func(Backend, Cache, error)) {
	began := v.loop.Now()
	var try func()
	try = func() {
		switch r := v.r; {
		case r.Rand().IntN(20) == 0:
			done(nil, nil, block.Errorf(block.Unavailable, "no majority"))
		case r.owner == nil:
			r.setOwner(v)
			v.backend = &fragile{newMemory(r.t, v.loop, 1<<20), v}
			v.backend.rand = r.Rand()
			done(v.backend, nil, nil)
		case v.loop.Now().Sub(began) > 4*time.Second:
			done(nil, nil, block.Errorf(block.Busy, "gateway %s has it", r.owner.name))
		default:
			v.loop.After(300*time.Millisecond, try)
		}
	}
	v.soon(try)
}

func (v *rival) End(q Release, done func(error)) {
	left := 1
	part := func() {
		if left--; left == 0 {
			done(nil)
		}
	}
	for _, g := range v.guests {
		if g.volume == nil || g.volume != v.own.volume || g.gone ||
			q.Cause == Moved && (g.Patient || g.session != q.Session) {
			continue
		}
		left++
		g.left = append(g.left, part)
		g.stop()
	}
	v.loop.Post(part)
}

// stay lets a client in that comes back whenever it has lost the volume.
func (v *rival) stay() {
	v.admit(&guest{Use: Use{Movable: true, Patient: true, Lost: func(error) {
		if !v.own.closed {
			v.loop.Post(v.stay)
		}
	}}})
}

func (v *rival) enter(want Cause, session Session) {
	v.admit(&guest{session: session, Use: Use{Want: Release{Cause: want, Session: session},
		Movable: v.r.Rand().IntN(2) == 0}})
}

func (v *rival) admit(g *guest) {
	g.at, g.Volume = v, "test"
	g.Ready = func(volume *Volume, err error) {
		if g.responses++; g.responses > 1 || (volume == nil) == (err == nil) || g.Patient && err != nil &&
			!v.own.closed {
			v.r.t.Errorf("answer %d to a client: %v, %v", g.responses, volume, err)
		}
		if g.volume = volume; err == nil {
			v.loop.Post(g.write)
		}
	}
	v.guests = append(v.guests, g)
	v.own.Enter(&g.Use)
}

func (g *guest) write() {
	if g.stopped {
		return
	}
	g.flight++
	off := g.at.r.Rand().Int64N(200) * block.Size
	g.volume.WriteAsync(context.Background(), make([]byte, block.Size), off, func(err error) {
		if err != nil && !g.cutOff {
			g.at.r.t.Errorf("%s: a write failed although nobody used force: %v", g.at.name, err)
		}
		g.at.soon(func() {
			if g.flight--; err != nil || g.stopped {
				g.stop()
			} else {
				g.write()
			}
		})
	})
}

// stop makes the client leave once its operations in flight have ended.
func (g *guest) stop() {
	g.stopped = true
	if g.flight > 0 {
		return
	}
	g.gone = true
	if !g.Patient || len(g.left) == 0 { // otherwise it stays until the volume is lost
		g.at.own.Leave(&g.Use)
	}
	for _, f := range g.left {
		f()
	}
	g.left = nil
}

// step does something at a random gateway.
func (r *region) step() {
	v := r.rivals[r.Rand().IntN(len(r.rivals))]
	v.loop.Post(func() {
		session := Session{ID: [16]byte{byte(1 + r.Rand().IntN(2))}}
		switch r.Rand().IntN(11) {
		case 0, 1, 2:
			v.enter(Cause(r.Rand().IntN(3)), session)
		case 3, 4:
			if n := len(v.guests); n > 0 {
				v.guests[r.Rand().IntN(n)].stop()
			}
		case 5:
			v.release(Release{Cause: Cause(r.Rand().IntN(4)), Session: session}, func(ReleaseResponse, int, error) {})
		case 6: // another gateway takes the volume by force
			if v.own.State() == Here && r.owner == v {
				for _, g := range v.guests {
					g.cutOff = true
				}
				r.setOwner(nil)
				v.backend.ended(block.Errorf(block.Fenced, "taken"))
			}
		case 7:
			v.cut = !v.cut
		case 8:
			v.stay()
		}
	})
}

// TestGatewayThatDoesNotAnswer checks that a client that has moved is soon refused if the gateway
// that has the volume is alive, but cannot be reached. The client has other gateways to try.
func TestGatewayThatDoesNotAnswer(t *testing.T) {
	r := newRegion(t, 1, 2)
	first, second := r.rivals[0], r.rivals[1]
	first.loop.Post(func() { first.enter(Idle, Session{}) })
	if !r.RunUntil(time.Minute, func() bool { return first.own.State() == Here }) {
		t.Fatal("the volume is not attached")
	}
	first.cut, second.seen = true, first
	second.loop.Post(func() { second.enter(Moved, Session{ID: [16]byte{1}}) })
	begin := r.Now()
	if !r.RunUntil(time.Minute, func() bool { return len(second.guests) == 1 && second.guests[0].responses == 1 }) ||
		second.guests[0].volume != nil {
		t.Fatal("the client is not refused")
	}
	if took := r.Now().Sub(begin); took > 5*time.Second {
		t.Errorf("the client is refused after %v", took)
	}
}

// TestBackBeforeClientsHaveLeft checks a volume that is taken from a gateway while its clients leave,
// and attached there again by order of a host before they have left. The host must get it.
func TestBackBeforeClientsHaveLeft(t *testing.T) {
	for seed := range uint64(20) {
		r := newRegion(t, seed, 1)
		v := r.rivals[0]
		v.loop.Post(func() { v.enter(Idle, Session{}) })
		r.RunFor(time.Second)
		if v.own.State() != Here {
			continue // this attach has failed
		}
		leaving := v.guests[0]
		leaving.cutOff = true
		leaving.flight++ // an operation that hangs
		v.loop.Post(func() {
			v.release(Release{Cause: Forced}, func(ReleaseResponse, int, error) {})
			r.setOwner(nil)
			v.backend.ended(block.Errorf(block.Fenced, "taken"))
			v.enter(Ordered, Session{})
		})
		r.RunFor(time.Second)
		v.loop.Post(func() { leaving.flight--; leaving.stop() })
		if !r.RunUntil(time.Minute, func() bool { return v.guests[1].responses == 1 }) {
			t.Fatalf("seed %d: the host waits, and the volume is %v", seed, v.own.State())
		}
	}
}

// TestOwnership lets several gateways hand a volume to each other while clients write, come and go.
// No write may fail unless force was used, every question must be answered, and nobody may wait for
// ever.
func TestOwnership(t *testing.T) {
	free := 0 // answers to releases
	for seed := range uint64(80) {
		r := newRegion(t, seed, 2+int(seed%2))
		for range 60 {
			r.step()
			r.RunFor(time.Duration(r.Rand().Int64N(int64(400 * time.Millisecond))))
		}
		for _, v := range r.rivals {
			v.cut = false
		}
		r.RunFor(15 * time.Second)
		for _, v := range r.rivals {
			if s := v.own.State(); s != Here && s != Away {
				t.Errorf("%s is %v at the end", v.name, s)
			}
			for _, g := range v.guests {
				if g.responses == 0 && !g.stopped && (!g.Patient || r.owner == nil || r.owner == v) {
					t.Errorf("%s: a client has no answer", v.name)
				}
				g.cutOff = true
			}
			v.loop.Post(func() { v.own.Close(func() {}) })
		}
		r.RunFor(15 * time.Second)
		free += r.free
		if r.requested != r.settled || r.owner != nil {
			t.Errorf("%d of %d releases were answered, and %v has the volume", r.settled, r.requested, r.owner)
		}
		if t.Failed() {
			t.Fatalf("seed %d", seed)
		}
	}
	if free < 100 {
		t.Errorf("the gateways released a volume only %d times", free)
	}
}
