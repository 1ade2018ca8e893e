package access

import (
	"sync/atomic"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

func TestPermitsLapse(t *testing.T) {
	t.Parallel()
	var seconds atomic.Int64
	events, cut := make(chan authz.Event, 100), make(chan string, 100)
	rules := authz.Rules{Mode: authz.Open, Grants: []authz.Grant{{Who: "granted", Role: authz.User, Pattern: "v"}}}
	guard := authz.NewGuard(rules, func() time.Time { return time.Unix(seconds.Load(), 0) },
		func(e authz.Event) { events <- e })
	g := New(Config{Store: catalogWith(t, meta.Admission{}), Guard: guard,
		Known: func(id block.VolumeID) (meta.VolumeMeta, bool) { return meta.VolumeMeta{ID: id, Name: "v"}, true }})
	defer g.Close()
	for _, name := range []string{"granted", "stranger"} {
		who := Caller{Principal: authz.Principal{Names: []string{name}, Expires: time.Unix(1, 0)}}
		p, err := g.Permit(t.Context(), who, authz.Read, block.Geometry{ID: volumeID})
		if err == nil {
			_, err = g.Hold(p, func() { cut <- name })
		}
		if err != nil || p.Reader {
			t.Fatal(p, err)
		}
		if e := <-events; e.Result != authz.Done || e.Volume.Name != "v" {
			t.Errorf("logged: %+v", e)
		}
	}
	rules.Mode = authz.Report
	guard.Set(rules)
	if e := <-events; e.Result != authz.WouldRefuse || e.Who.String() != "stranger" || len(cut) > 0 {
		t.Errorf("in the mode report: %+v, %d cut", e, len(cut))
	}
	rules.Mode = authz.Enforce
	guard.Set(rules)
	if who := <-cut; who != "stranger" {
		t.Errorf("the mode enforce cuts %s", who)
	}
	seconds.Add(1)
	if who := <-cut; who != "granted" {
		t.Errorf("the expiry cuts %s", who)
	}
}

func TestLaggingNameIsChecked(t *testing.T) {
	t.Parallel()
	s := subjects{store: catalogWith(t, meta.Admission{}),
		known: func(id block.VolumeID) (meta.VolumeMeta, bool) { return meta.VolumeMeta{ID: id, Name: "old"}, true }}
	v, err := s.of(t.Context(), block.Geometry{ID: volumeID, Name: "v"})
	if now := s.now(t.Context(), Permit{request: authz.Request{Volume: v}}); err != nil || v.Name != "v" || now != v {
		t.Errorf("%v, then %v: %v", v, now, err)
	}
}

func TestReaderOfReadOnlyVolume(t *testing.T) {
	t.Parallel()
	g := New(Config{Store: catalogWith(t, meta.Admission{})})
	defer g.Close()
	who := Caller{Principal: authz.Principal{Carried: authz.Reader, Strict: true}}
	volume := block.Geometry{ID: volumeID, ReadOnly: true}
	if p, err := g.Permit(t.Context(), who, authz.Read, volume); err != nil || !p.Reader {
		t.Errorf("it passes for a writer: %+v, %v", p, err)
	}
	if _, err := g.Permit(t.Context(), who, authz.Write, volume); block.KindOf(err) != block.Denied {
		t.Errorf("it may use the volume exclusively: %v", err)
	}
}

func TestRenameKeepsClientsOfRules(t *testing.T) {
	t.Parallel()
	g := New(Config{Store: catalogWith(t, meta.Admission{})})
	defer g.Close()
	who := Caller{Principal: authz.Principal{Uses: []string{"old"}, Strict: true}}
	p, err := g.Permit(t.Context(), who, authz.Write, block.Geometry{ID: volumeID, Name: "old"})
	if err != nil {
		t.Fatal(err)
	}
	g.held.cuts[&p] = func() { t.Error("the client is cut") }
	if g.review(t.Context(), false); p.request.Volume.Name != "v" {
		t.Errorf("the rename is not noticed: %+v", p.request.Volume)
	}
}
