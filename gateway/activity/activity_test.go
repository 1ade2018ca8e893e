package activity

import (
	"fmt"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/proto"

	"firn.io/firn/api"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
)

// bench is a Recorder of volumes that exist only as counters.
type bench struct {
	*Recorder
	at   time.Time
	open []gateway.OpenVolume
}

func newBench() *bench {
	b := &bench{at: time.Unix(1e9, 0)}
	b.Recorder = New(func() []gateway.OpenVolume { return b.open }, "nbd")
	b.start(b.at)
	return b
}

func geometry(n int) block.Geometry {
	return block.Geometry{ID: block.VolumeID{byte(n >> 8), byte(n)}, Name: fmt.Sprintf("v%d", n)}
}

func (b *bench) attach(n int) *gateway.Stats {
	b.open = append(b.open, gateway.OpenVolume{Geometry: geometry(n), Clients: 1})
	return &b.open[len(b.open)-1].Stats
}

// pass lets a whole number of beats pass.
func (b *bench) pass(d time.Duration) {
	for ; d > 0; d -= beat {
		b.at = b.at.Add(beat)
		b.beat(b.at)
	}
}

func TestRates(t *testing.T) {
	b := newBench()
	times, done := b.Times(geometry(1), "nbd")
	defer done()
	s := b.attach(1)
	*s = gateway.Stats{Reads: 100, ReadBytes: 100 << 12, Writes: 10, WrittenBytes: 10 << 12, Lent: 50, Copied: 10,
		SSD: 60}
	for i := range 100 {
		times.Read.observe(time.Duration(i+1) * time.Millisecond)
	}
	b.pass(beat)
	all, volumes := b.Now()
	want := &api.Activity{EndMilliseconds: b.at.UnixMilli(), LengthMilliseconds: beat.Milliseconds(),
		Reads: 100, ReadBytes: 100 << 12, Writes: 10, WrittenBytes: 10 << 12, MemoryReads: 60, SsdReads: 40}
	if len(volumes) != 1 || volumes[0].Name != "v1" || volumes[0].Clients != 1 ||
		!proto.Equal(volumes[0].Activity, all) || all.PerSecond(all.Reads) != 50 {
		t.Fatalf("%+v, %+v", all, volumes)
	}
	for _, c := range []struct {
		got, want int64
	}{{all.ReadP50Nanoseconds, 50e6}, {all.ReadP99Nanoseconds, 99e6}, {all.WriteP50Nanoseconds, 0}} {
		if diff := math.Abs(float64(c.got - c.want)); diff > float64(c.want)/20 {
			t.Errorf("latency %v, want about %v", c.got, c.want)
		}
	}
	want.ReadP50Nanoseconds, want.ReadP99Nanoseconds = all.ReadP50Nanoseconds, all.ReadP99Nanoseconds
	if !proto.Equal(all, want) {
		t.Errorf("%+v, want %+v", all, want)
	}
	b.pass(beat)
	want = &api.Activity{EndMilliseconds: b.at.UnixMilli(), LengthMilliseconds: beat.Milliseconds()}
	if all, _ := b.Now(); !proto.Equal(all, want) {
		t.Errorf("%+v after idling", all)
	}
	*s = gateway.Stats{Reads: 7} // detached and attached again
	b.pass(beat)
	if all, _ := b.Now(); all.Reads != 7 {
		t.Errorf("%d reads after a new attachment, want 7", all.Reads)
	}
}

// TestHistory checks that a history covers an hour, even if the volume was detached in that time. A
// volume that nobody has used for longer must be forgotten.
func TestHistory(t *testing.T) {
	b := newBench()
	b.pass(Interval)
	_, done := b.Times(geometry(1), "nbd")
	b.attach(1).Writes = 5
	b.pass(Interval)
	done()
	b.open = nil
	check := func(name string, samples, at int) {
		t.Helper()
		got := b.History(name)
		if len(got) != samples {
			t.Fatalf("%d samples of %q, want %d", len(got), name, samples)
		}
		for i, s := range got {
			if (s.Writes == 5) != (i == at) || s.LengthMilliseconds != Interval.Milliseconds() ||
				!s.End().Equal(b.at.Add(-time.Duration(samples-1-i)*Interval)) {
				t.Errorf("%q: sample %d of %d: %+v", name, i, samples, s)
			}
		}
	}
	for _, name := range []string{"", "V1", geometry(1).ID.String()} {
		check(name, 2, 1)
	}
	b.pass((Samples - 1) * Interval)
	check("v1", Samples, 0)
	b.pass(2 * Interval)
	check("", Samples, -1)
	if h := b.History("v1"); h != nil {
		t.Errorf("%d samples of a volume that is gone", len(h))
	}
}

// TestManyVolumes checks that volumes beyond the limit count in the total, and that an unused
// volume makes room. Totals must never shrink: Prometheus would take that for a restart.
func TestManyVolumes(t *testing.T) {
	b := newBench()
	var last func()
	for n := range MaxVolumes + 1 {
		times, done := b.Times(geometry(n), "nbd")
		times.Write.observe(time.Millisecond)
		b.attach(n).Writes = 1
		if n < MaxVolumes {
			last = done
		}
	}
	b.pass(Interval)
	if _, volumes := b.Now(); len(volumes) != MaxVolumes || b.History("")[0].Writes != MaxVolumes+1 {
		t.Errorf("%d writes in all, and %d volumes", b.History("")[0].Writes, len(volumes))
	}
	if h := b.History(geometry(MaxVolumes).Name); h != nil {
		t.Errorf("there is a history of volume %d", MaxVolumes)
	}
	last()
	b.open = append(b.open[:MaxVolumes-1], b.open[MaxVolumes:]...)
	b.pass(beat)
	b.Times(geometry(MaxVolumes), "nbd")
	b.pass(beat)
	if b.History(geometry(MaxVolumes).Name) == nil || b.History(geometry(MaxVolumes-1).Name) != nil {
		t.Error("the unused volume did not make room")
	}
	if got := metrics(t, b.Recorder)["firn_request_seconds nbd write"]; got != MaxVolumes+1 {
		t.Errorf("%d writes in the metrics", got)
	}
}

// metrics returns, for each series, how many requests took at most a millisecond.
func metrics(t *testing.T, r *Recorder) map[string]uint64 {
	t.Helper()
	registry := prometheus.NewPedanticRegistry()
	registry.MustRegister(r)
	families, err := registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	out := map[string]uint64{}
	for _, f := range families {
		for _, m := range f.Metric {
			labels := map[string]string{}
			for _, l := range m.Label {
				labels[l.GetName()] = l.GetValue()
			}
			for _, bucket := range m.Histogram.Bucket {
				if bucket.GetUpperBound() == .001 {
					name := strings.Join([]string{f.GetName(), labels["volume"], labels["protocol"],
						labels["operation"]}, " ")
					out[strings.Join(strings.Fields(name), " ")] = bucket.GetCumulativeCount()
				}
			}
			if len(m.Histogram.Bucket) != len(exported) {
				t.Errorf("%s has %d buckets, want %d", f.GetName(), len(m.Histogram.Bucket), len(exported))
			}
		}
	}
	return out
}

// TestMetrics checks the series of the metrics. Two volumes may seem to have the same name: the
// first was renamed, and the Recorder does not know that yet.
func TestMetrics(t *testing.T) {
	b := newBench()
	for _, id := range []byte{1, 2} {
		times, done := b.Times(block.Geometry{ID: block.VolumeID{id}, Name: "v"}, "iscsi")
		defer done()
		times.Read.observe(time.Millisecond)
		times.Read.observe(time.Millisecond + 1)
		times.Trim.observe(time.Microsecond)
	}
	got := metrics(t, b.Recorder)
	for name, want := range map[string]uint64{
		"firn_request_seconds iscsi read": 2, "firn_request_seconds iscsi trim": 2,
		"firn_request_seconds iscsi write_zeroes": 0, "firn_request_seconds nbd write": 0,
		"firn_volume_request_seconds v iscsi read": 2, "firn_volume_request_seconds v iscsi trim": 2,
	} {
		if n, ok := got[name]; !ok || n != want {
			t.Errorf("%s is %d, want %d", name, n, want)
		}
	}
	if len(got) != 5+5+2 {
		t.Errorf("%d series: %v", len(got), got)
	}
}
