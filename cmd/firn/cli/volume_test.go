package cli

import (
	"strings"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/internal/settings"
)

// People write `firn volume set db quota 100G`, as other programs want it.
func TestSettingWithoutItsValue(t *testing.T) {
	err := settings.Apply(&api.SetVolumeRequest{}, "quota")
	if err == nil || !strings.Contains(err.Error(), "quota=VALUE") {
		t.Error(err)
	}
}

// TestShowTellsWhatAVolumeWaitsFor: `firn volume create` refers users to `firn volume show` if it
// gets no answer in time. There they must see why the volume is not ready.
func TestShowTellsWhatAVolumeWaitsFor(t *testing.T) {
	const why = "3 replicas need 3 nodes that are up, 1 are"
	var text strings.Builder
	writeVolume(&text, &api.Volume{Name: "demo", State: "creating", Waits: why})
	if !strings.Contains(text.String(), why) {
		t.Errorf("no %q in\n%s", why, text.String())
	}
}

func TestSettings(t *testing.T) {
	for _, tc := range []struct{ setting, said string }{
		{"read-only=on", "read-only=on"},
		{"read-only=off", "read-only=off"},
		{"quota=10G", "quota=10G"},
		{"quota=none", "quota=none"},
		{"tier=never", "tier=never"},
		{"tier=4w", "tier=28d"},
		{"tier=default", "tier=default"},
		{"tier=1s", ""},
		{"tier=", ""},
		{"quota=0", ""},
		{"quota=", ""},
		{"quota", ""},
		{"read-only=yes", ""},
		{"color=blue", ""},
	} {
		var req api.SetVolumeRequest
		if err := settings.Apply(&req, tc.setting); (err != nil) != (tc.said == "") {
			t.Errorf("%s: %v", tc.setting, err)
			continue
		}
		v := &api.Volume{ReadOnly: req.GetReadOnly(), QuotaBytes: req.GetQuotaBytes(),
			TierAfterSeconds: req.GetTierAfterSeconds()}
		if got := strings.Join(currentSettings(&req, v), ", "); got != tc.said {
			t.Errorf("%s: %q is said", tc.setting, got)
		}
	}
}
