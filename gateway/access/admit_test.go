package access

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

var volumeID = block.VolumeID{1}

// catalogWith returns a catalog with one volume, which is at epoch 5 and has no owner.
func catalogWith(t *testing.T, a meta.Admission) meta.Store {
	t.Helper()
	store := meta.NewMem(clock.System{}).Client()
	v := meta.VolumeMeta{V: meta.Format, ID: volumeID, Name: "v", SizeBytes: block.Size, BlockSize: 512, Replicas: 1,
		State: meta.Ready, Spans: [][]block.GroupID{{1}}, Epoch: 5, Admission: a}
	if _, err := store.Txn(t.Context(),
		meta.Txn{Then: []meta.Op{meta.Put(meta.VolumeKey(v.ID), meta.EncodeVolume(v), 0)}}); err != nil {
		t.Fatal(err)
	}
	return store
}

// script is Surroundings that notes the steps.
type script struct {
	t        *testing.T
	store    meta.Store
	steps    []string
	occupied error  // what Vacate returns
	between  func() // runs after the attach
	epoch    block.Epoch
}

func (s *script) record() meta.VolumeMeta {
	v, err := meta.GetVolume(s.t.Context(), s.store, volumeID)
	if err != nil {
		s.t.Fatal(err)
	}
	return v
}

func (s *script) Catalog(work func(context.Context, meta.Store) error, done func(error)) {
	done(work(s.t.Context(), s.store))
}

func (s *script) Vacate(_ meta.VolumeMeta, _ gateway.Release, done func(error)) {
	s.steps = append(s.steps, "vacate")
	done(s.occupied)
}

func (s *script) EndYield() { s.steps = append(s.steps, "end yield") }

func (s *script) Attach(want gateway.Release, done func(error)) {
	s.steps, s.epoch = append(s.steps, "attach "+want.Cause.String()), s.record().Epoch
	if s.between != nil {
		s.between()
	}
	done(nil)
}

func (s *script) Reread(done func(Attached, error)) {
	v := s.record()
	done(Attached{v.Admission, v.Epoch, s.epoch}, nil)
}

func host(name string) meta.Host { return meta.Host{ID: name, Name: name} }

func TestEnter(t *testing.T) {
	t.Parallel()
	device := func(name string, tenure block.Epoch) Client {
		return Client{Visitor: meta.Visitor{Host: host(name), AttachEpoch: tenure}}
	}
	held := meta.Admission{Hosts: []meta.Host{host("a")}, Since: 3}
	lapsed, invited := held, held
	lapsed.Lapsed, invited.Invited = true, "b"
	busy := block.Errorf(block.Busy, "clients")
	for _, c := range []struct {
		name               string
		was                meta.Admission
		who                Client
		occupied           error
		released           bool // between the attach and the second check
		steps, hosts, says string
	}{
		{name: "a stock client", steps: "attach idle"},
		{name: "a device", who: device("a", 0), steps: "attach moved"},
		{name: "after a release", was: meta.Admission{Since: 5}, steps: "end yield, attach idle"},
		{name: "after a release and an attach", was: meta.Admission{Since: 4}, steps: "attach idle"},
		{name: "a released device", was: meta.Admission{Since: 5}, who: device("a", 4), says: "was released"},
		{name: "a rival", was: held, who: device("b", 0), hosts: "a", says: ErrRefused.Error()},
		{name: "an invited host", was: invited, who: device("b", 0), steps: "attach moved", hosts: "a and b"},
		{name: "a host that is back", was: lapsed, who: device("a", 5), steps: "attach moved", hosts: "a"},
		{name: "a successor", was: lapsed, who: device("b", 0), steps: "vacate, end yield, attach ordered"},
		{name: "a reader", was: lapsed, who: Client{Reader: true}, hosts: "a", says: ErrRefused.Error()},
		{name: "a successor too early", was: lapsed, who: device("b", 0), occupied: busy, steps: "vacate", hosts: "a",
			says: "clients"},
		{name: "a release meanwhile", who: device("a", 0), released: true, steps: "attach moved",
			says: ErrHostsChanged.Error()},
		{name: "exclusive without a session", who: Client{Visitor: meta.Visitor{Exclusive: true}}, says: "session"},
	} {
		s := &script{t: t, store: catalogWith(t, c.was), occupied: c.occupied}
		if c.released {
			s.between = func() {
				if _, err := meta.ReleaseHosts(t.Context(), s.store, volumeID, ""); err != nil {
					t.Fatal(err)
				}
			}
		}
		v, got := s.record(), errors.New("no answer")
		Enter(s, &v, c.who, func(_ Attached, err error) { got = err })
		if (got == nil) != (c.says == "") || !strings.Contains(fmt.Sprint(got), c.says) {
			t.Errorf("%s: got %v, want %q", c.name, got, c.says)
		}
		now := s.record().Admission
		steps := strings.Join(s.steps, ", ")
		if steps != c.steps || now.Names() != c.hosts || got == nil && now.Lapsed {
			t.Errorf("%s: steps %q and %+v, want %q and hosts %q", c.name, steps, now, c.steps, c.hosts)
		}
	}
}

// silentStore is an etcd that does not answer.
type silentStore struct{ meta.Store }

func (silentStore) Get(context.Context, string) (meta.KV, error) {
	return meta.KV{}, block.Errorf(block.Unavailable, "no etcd")
}

func TestAdmitInitiator(t *testing.T) {
	t.Parallel()
	held := meta.Admission{Hosts: []meta.Host{host("a")}, Since: 3}
	lapsed, invited := held, held
	lapsed.Lapsed, invited.Invited = true, "iqn.b"
	for _, c := range []struct {
		name     string
		store    meta.Store
		last     meta.Admission
		admitted bool
		hosts    string
	}{
		{"open", catalogWith(t, meta.Admission{}), held, true, ""},
		{"held", catalogWith(t, held), meta.Admission{}, false, "a"},
		{"invited", catalogWith(t, invited), held, true, "a"},
		{"lapsed", catalogWith(t, lapsed), held, true, ""},
		{"open without etcd", silentStore{}, meta.Admission{}, true, ""},
		{"lapsed without etcd", silentStore{}, lapsed, false, ""},
	} {
		g := New(Config{ID: "gw", Store: c.store, Gateway: gateway.New(gateway.Options{})})
		who := Client{Visitor: meta.Visitor{Host: host("iqn.b")}, Initiator: true}
		err := g.Admit(t.Context(), volumeID, who, c.last)
		if c.admitted && err != nil || !c.admitted && !errors.Is(err, block.Denied) {
			t.Errorf("%s: %v", c.name, err)
		}
		if v, _ := meta.GetVolume(t.Context(), c.store, volumeID); v.Admission.Names() != c.hosts {
			t.Errorf("%s: the hosts are %q, want %q", c.name, v.Admission.Names(), c.hosts)
		}
		g.Close()
	}
}

// frontend is a Frontend with some users, which fails to disconnect them if err is set.
type frontend struct {
	users []meta.Host
	err   error
}

func (f *frontend) Users(block.VolumeID) []meta.Host { return f.users }
func (f *frontend) Review(context.Context) error     { return nil }

func (f *frontend) Disconnect(context.Context, block.VolumeID, gateway.Release) (n int, err error) {
	if f.err == nil {
		n, f.users = len(f.users), nil
	}
	return n, f.err
}

// A frontend that fails does not keep the clients of the others connected.
func TestFrontends(t *testing.T) {
	t.Parallel()
	g := New(Config{})
	defer g.Close()
	g.Register(&frontend{users: []meta.Host{host("c")}, err: block.Errorf(block.Denied, "newer")})
	g.Register(&frontend{users: []meta.Host{host("b"), host("a"), host("b")}})
	if got := fmt.Sprint(g.Users(volumeID), g.usersExcept(volumeID, host("b"))); got != "[a b c] [a c]" {
		t.Errorf("the users are %s", got)
	}
	err := g.End(t.Context(), volumeID, gateway.Release{Cause: gateway.Forced})
	if left := fmt.Sprint(g.Users(volumeID)); !errors.Is(err, block.Denied) || left != "[c]" {
		t.Errorf("%s are left: %v", left, err)
	}
}

func (f *frontend) AwaitBacklog(context.Context, block.VolumeID, Step) error { return nil }
