package wire

import (
	"bytes"
	"slices"
	"testing"

	"firn.io/firn/internal/block"
)

func FuzzDecodeScrubs(f *testing.F) {
	want := []DiskScrub{{Disk: block.DiskID{1}, LeftBytes: 8, LeftSeconds: 9, Lost: 10, Unsaved: true, Problem: "full",
		ScrubState: ScrubState{true, 1, true, ScrubPass{2, 3}, 4, ScrubPass{5, 6}, 7}}, {}}
	data := AppendScrubs(nil, want)
	if got, err := DecodeScrubs(data); err != nil || !slices.Equal(got, want) {
		f.Fatalf("%+v, %v", got, err)
	}
	for n := range data {
		f.Add(data[:n+1])
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		if got, err := DecodeScrubs(data); err == nil && !bytes.Equal(AppendScrubs(nil, got), data) {
			t.Fatalf("%x is not what %+v encodes to", data, got)
		}
	})
}
