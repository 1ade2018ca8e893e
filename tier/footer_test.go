package tier

import (
	"encoding/binary"
	"slices"
	"testing"

	"firn.io/firn/internal/block"
)

// FuzzFooter: the runs of any footer are refused, or lie within a chunk.
func FuzzFooter(f *testing.F) {
	c := block.ColdChunk{Runs: []block.ColdRun{{Block: 3, Count: 2}, {Block: 1023, Count: 1}},
		Data: make([]byte, 3*block.Size)}
	c.CRCs = block.AppendCRCs(nil, c.Data)
	p, _, err := Encode(&c)
	if err != nil {
		f.Fatal(err)
	}
	footer, err := footerOf(p, len(p))
	if err != nil {
		f.Fatal(err)
	}
	if runs, err := DecodeRuns(footer, len(p)); err != nil || !slices.Equal(runs, c.Runs) {
		f.Fatalf("the runs are %v, %v", runs, err)
	}
	f.Add(footer, len(p))
	f.Add(footer[1:], len(p))
	f.Add(footer, -1)
	f.Fuzz(func(t *testing.T, end []byte, size int) {
		if n := len(end) - 4; n >= 0 { // gets the fuzzer behind the checksum
			end = binary.LittleEndian.AppendUint32(slices.Clone(end[:n]), block.CRC(end[:n]))
		}
		runs, _ := DecodeRuns(end, size)
		for _, r := range runs {
			if r.Count == 0 || int(r.Block)+int(r.Count) > block.BlocksPerChunk {
				t.Errorf("a run of %d blocks at %d", r.Count, r.Block)
			}
		}
	})
}
