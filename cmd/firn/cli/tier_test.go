package cli

import (
	"strings"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
)

func left(n uint64, problems ...string) *api.TierResponse {
	a := &api.TierResponse{LeftChunks: &n}
	for _, p := range problems {
		a.Problems = append(a.Problems, &api.Problem{What: p})
	}
	return a
}

// TestOrder checks that an order continues as long as chunks move or there is no problem. It must
// end when nothing is left, or with the problem that stops it.
func TestOrder(t *testing.T) {
	clock := time.Unix(0, 0)
	for _, c := range []struct {
		name    string
		answers []*api.TierResponse // ten seconds apart; nil means none
		done    bool
		err     string
		shown   string
	}{
		{"done", []*api.TierResponse{left(8), left(2), left(0), left(0)}, true, "", "about 3s"},
		{"there was more", []*api.TierResponse{left(0), left(3), left(0)}, false, "", ""},
		{"slow", []*api.TierResponse{left(8), left(8), left(8), left(8), left(8), left(8)}, false, "",
			"8 of 8 chunks left"},
		{"half of it", []*api.TierResponse{left(8), left(4)}, false, "", "4 of 8 chunks left, about 10s"},
		{"a store that comes back", []*api.TierResponse{left(8), left(8, "no bucket"), left(8, "no bucket"),
			left(7), left(7, "no bucket"), left(7, "no bucket")}, false, "", "7 of 8 chunks left, about 5m50s"},
		{"a store that does not", []*api.TierResponse{left(8, "no bucket"), left(8, "no bucket"),
			left(8, "no bucket"), left(8, "no bucket")}, false, "v does not become cold: no bucket", ""},
		{"no leader", []*api.TierResponse{left(8), {}, {}, {}}, false, "has no leader", ""},
		{"no gateway", []*api.TierResponse{left(8), nil, nil, nil}, false, "nobody answers", ""},
	} {
		o := order{name: "v", now: func() time.Time { return clock }, moved: clock}
		var done bool
		var err error
		shown := ""
		for i, a := range c.answers {
			if done || err != nil {
				t.Errorf("%s: it ends with answer %d: %v", c.name, i, err)
			}
			var failed error
			if a == nil {
				failed = block.Errorf(block.Unavailable, "nobody answers")
			}
			done, err = o.take(a, failed)
			if !o.none {
				shown = o.String()
			}
			clock = clock.Add(10 * time.Second)
		}
		if done != c.done || (err != nil) != (c.err != "") ||
			err != nil && (!strings.Contains(err.Error(), c.err) || block.KindOf(err) != block.Unavailable) ||
			!strings.Contains(shown, c.shown) {
			t.Errorf("%s: done %v, %v, %q", c.name, done, err, shown)
		}
	}
}

// The sums include the trash and deleted volumes, and are not shown while a group is silent (O3).
func TestTierSums(t *testing.T) {
	some := int64(1 << 20)
	a := &api.TierResponse{Trash: []*api.Volume{{Name: "old", ColdBytes: &some}}, UnlistedColdBytes: some}
	for silent, want := range []string{"all of them\t0\t2M\n", "all of them\t-\t-\n"} {
		a.SilentGroups = uint32(silent)
		var text strings.Builder
		writeTier(&text, a)
		if !strings.Contains(text.String(), want) || (objectOf(a).index("cold_bytes") < 0) != (silent > 0) {
			t.Errorf("with %d silent groups:\n%s", silent, &text)
		}
	}
}

// An order stays with the volume that the name meant at first.
func TestOrderKeepsItsVolume(t *testing.T) {
	o, a := order{name: "v", now: time.Now}, left(1)
	a.Volumes = []*api.Volume{{Id: "first"}}
	if _, err := o.take(a, nil); err != nil || o.volume != "first" {
		t.Fatalf("%q, %v", o.volume, err)
	}
	a.Volumes[0].Id = "second"
	if _, err := o.take(a, nil); err == nil {
		t.Error("the order goes on with another volume")
	}
}
