package csi

import (
	"testing"

	"firn.io/firn/internal/block"
)

func FuzzParsePolicy(f *testing.F) {
	f.Add("backup=far every=1h keep=24h,7d")
	f.Add("none keep=")
	f.Fuzz(func(t *testing.T, text string) {
		r, err := parsePolicy(text)
		if err != nil {
			wantKind(t, err, block.Invalid, policyKey)
		} else if r.StoreName == nil || *r.StoreName != "" && (r.Keep == nil || r.EverySeconds == nil) {
			t.Errorf("%q leaves something to the default: %v", text, r)
		}
	})
}
