package cli

import (
	"encoding/json"
	"strings"
	"testing"

	"firn.io/firn/api"
)

// The sums include the trash and deleted volumes, and are not shown while a group is silent (O3).
func TestTierSums(t *testing.T) {
	some := int64(1 << 20)
	a := &api.TierResponse{Trash: []*api.Volume{{Name: "old", ColdBytes: &some}}, UnlistedColdBytes: some}
	for silent, want := range []string{"all of them\t0\t2M\n", "all of them\t-\t-\n"} {
		a.SilentGroups = uint32(silent)
		var text strings.Builder
		writeTier(&text, a)
		var fields map[string]any
		if data, err := JSON(a).MarshalJSON(); err != nil || json.Unmarshal(data, &fields) != nil {
			t.Fatalf("%s: %v", data, err)
		}
		if !strings.Contains(text.String(), want) || (fields["cold_bytes"] == nil) != (silent > 0) {
			t.Errorf("with %d silent groups:\n%s", silent, &text)
		}
	}
}
