package attach

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/nbd"
	"firn.io/firn/nbd/wire"
)

// anyName serves one volume under every name but "gone".
type anyName struct{ one }

func (a anyName) Info(ctx context.Context, name string) (nbd.Info, error) {
	if name == "gone" {
		return nbd.Info{}, block.Errorf(block.NotFound, "no such volume")
	}
	return a.one.Info(ctx, name)
}

// surveyRig is a Survey of devices that do not run, so that the test gets their findings.
type surveyRig struct {
	Survey
	t      *testing.T
	volume *blocktest.Device
	addr   string
	server *nbd.Server
}

func newSurveyRig(t *testing.T, devices int) *surveyRig {
	r := &surveyRig{t: t, volume: blocktest.New(blocktest.Options{Name: "v", Bytes: 1 << 20})}
	r.addr, r.server = startServerOf(t, anyName{one{r.volume}}, nbd.Options{HandshakeTimeout: time.Hour})
	for i := range devices {
		r.add(fmt.Sprint("v", i), "")
	}
	return r
}

func (r *surveyRig) add(name, credentials string) *Device {
	d, err := newDevice(Config{Export: name, Gateways: []string{r.addr}, Kernel: &driver{}, Credentials: credentials,
		slack: time.Minute})
	if err != nil {
		r.t.Fatal(err)
	}
	d.status.Gateway, d.status.Backend, d.status.Live = r.addr, r.volume.Geometry().ID.String(), 1
	r.join(d)
	return d
}

func (r *surveyRig) round() map[*Device]finding {
	var tasks sync.WaitGroup
	r.startRound(r.t.Context(), &tasks)
	tasks.Wait()
	all := map[*Device]finding{}
	for d, m := range r.members {
		all[d] = <-m.findings
	}
	return all
}

func TestSurveyAsksForAllInTurn(t *testing.T) {
	const devices = 500
	r := newSurveyRig(t, devices)
	sized := map[*Device]bool{}
	for range devices / roundQueries {
		for d, f := range r.round() {
			if f.unknown || f.err != nil {
				t.Fatalf("%+v", f)
			}
			if f.export != nil && f.export.Bytes == 1<<20 {
				sized[d] = true
			}
		}
	}
	if n := r.server.Stats().Accepted; len(sized) != devices || n != devices/batchQueries {
		t.Errorf("%d devices have learned their size over %d connections", len(sized), n)
	}
}

func TestSurveyTellsAllOfTheServersEnd(t *testing.T) {
	r := newSurveyRig(t, 2*roundQueries)
	other, _ := serve(t, r.volume)
	if err := r.server.Retire(t.Context()); err != nil {
		t.Fatal(err)
	}
	for d, f := range r.round() {
		if d.check(t.Context(), f); !refusedAs(f.err, wire.RepErrShutdown) || len(d.stopping) != 1 {
			t.Fatalf("a server that stops: %+v", f)
		}
	}
	r.server.Close()
	for d, f := range r.round() {
		d.cfg.Gateways, d.answered = []string{r.addr, other}, d.answered.Add(-2*stuckTime)
		if d.check(t.Context(), f); f.unknown || d.next != other {
			t.Fatalf("a server that is gone: %+v, next is %q", f, d.next)
		}
	}
}

func TestSurveyKeepsDevicesApart(t *testing.T) {
	r := newSurveyRig(t, 3)
	gone, replaced := r.add("gone", ""), r.add("replaced", "other")
	gone.status.Backend, replaced.status.Backend = "another", "another"
	first := r.round()
	if n := r.server.Stats().Accepted; n != 2 || !first[gone].unknown || !first[replaced].unknown {
		t.Fatalf("%d connections for two credentials; %+v, %+v", n, first[gone], first[replaced])
	}
	gone.check(t.Context(), first[gone])
	for d, f := range r.round() {
		if f.unknown != (d == gone || d == replaced) || d != gone && f.export == nil {
			t.Errorf("%s: %+v", d.cfg.Export, f)
		}
	}
}
