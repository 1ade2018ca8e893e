package cli

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"firn.io/firn/api"
)

// busyCluster has a gateway with three volumes, one without any, and one that does not answer.
func busyCluster() *api.ActivityResponse {
	long := strings.Repeat("v", 63)
	did := func(reads, writes uint64, wait time.Duration) *api.Activity {
		a := &api.Activity{LengthMilliseconds: 2000, Reads: reads, ReadBytes: reads << 20, Writes: writes,
			WrittenBytes: writes << 12, MemoryReads: reads / 2, SsdReads: reads / 4}
		if reads > 0 {
			a.ReadP50Nanoseconds, a.ReadP99Nanoseconds = int64(wait/2), int64(wait)
		}
		if writes > 0 {
			a.WriteP50Nanoseconds, a.WriteP99Nanoseconds = int64(wait/2), int64(wait)
		}
		return a
	}
	return &api.ActivityResponse{Gateways: []*api.GatewayActivity{
		{Gateway: strings.Repeat("g", 63), All: did(400, 1e6+8, time.Second), Volumes: []*api.VolumeActivity{
			{Name: "reader", Activity: did(400, 0, 999400*time.Nanosecond)},
			{Name: "a\x1b[2Jb", Activity: did(0, 8, time.Minute)},
			{Name: long, Clients: 1, Activity: did(0, 1e6, 9949*time.Microsecond)}}},
		{Gateway: "new", All: &api.Activity{}},
		{Gateway: "dead", Problem: "no answer"},
	}}
}

func TestTopTable(t *testing.T) {
	var b strings.Builder
	v := rankedRates(busyCluster(), topOrders["iops"])
	writeTop(&b, v, 80)
	lines := strings.Split(b.String(), "\n")
	for _, l := range lines {
		if n := utf8.RuneCountInString(l); n > 80 || strings.ContainsRune(l, '\x1b') {
			t.Errorf("%d columns: %q", n, l)
		}
	}
	for _, want := range []string{
		"3 attached volumes at 3 gateways: 500k IOPS, 200M/s read, 1.9G/s written",
		"gateway dead: no answer",
		"… 500k 0 1.9G - - 5.0ms 9.9ms - - ggg",
		"reader 200 200M 0 500µs 999µs - - 75% - ggg",
		"a\ufffd[2Jb 4.0 0 16K - - 30.0s 60.0s - - ggg",
	} {
		if !strings.Contains(strings.Join(strings.Fields(b.String()), " "), want) {
			t.Errorf("%q is not in\n%s", want, b.String())
		}
	}
	b.Reset()
	if writeTop(&b, v, 0); !strings.Contains(b.String(), strings.Repeat("v", 63)+" ") {
		t.Errorf("a name was cut without need:\n%s", b.String())
	}
}

func TestTopOrders(t *testing.T) {
	for by, want := range map[string]string{"iops": "v r a", "read": "r a v", "write": "v a r", "latency": "a v r",
		"name": "a r v"} {
		var got []string
		for _, vol := range rankedRates(busyCluster(), topOrders[by]).Volumes {
			got = append(got, vol.Name[:1])
		}
		if strings.Join(got, " ") != want {
			t.Errorf("by %s: %v, want %s", by, got, want)
		}
	}
}

// TestTopJSON checks that rates are numbers, and that a latency without requests is null, not 0.
func TestTopJSON(t *testing.T) {
	text, err := json.Marshal(rankedRates(busyCluster(), topOrders["name"]))
	if err != nil {
		t.Fatal(err)
	}
	var v struct {
		Gateways []map[string]any
		Volumes  []map[string]any
	}
	if err := json.Unmarshal(text, &v); err != nil {
		t.Fatal(err)
	}
	i := slices.IndexFunc(v.Volumes, func(v map[string]any) bool { return v["name"] == "reader" })
	for field, want := range map[string]any{"reads_per_second": 200., "read_bytes_per_second": 200. * (1 << 20),
		"write_p99_seconds": nil, "hit_percent": 75., "clients": 0.} {
		if got, ok := v.Volumes[i][field]; !ok || got != want {
			t.Errorf("%s is %v, want %v", field, got, want)
		}
	}
	if len(v.Gateways) != 3 || v.Gateways[2]["problem"] != "no answer" {
		t.Errorf("%v", v.Gateways)
	}
}
