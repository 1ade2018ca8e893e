package maintenance

import (
	"testing"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
)

// TestWhichReadsWantGathering reads two units, in requests of some blocks each.
func TestWhichReadsWantGathering(t *testing.T) {
	for _, c := range []struct {
		name                string
		blocks, stride, gap int // stride is between requests, and gap between places on the disk
		view                block.Generation
		want                int
	}{
		{"whole units", 256, 1, 2, block.GenerationLatest, 2},
		{"block by block", 1, 1, 2, block.GenerationLatest, 2},
		{"long reads that overtake each other", 32, 3, 2, block.GenerationLatest, 2},
		{"short reads out of order", 1, 37, 2, block.GenerationLatest, 0},
		{"data in one place", 1, 1, 1, block.GenerationLatest, 0},
		{"a snapshot", 256, 1, 2, 3, 0},
	} {
		g := &Defragmenter{cfg: &Config{DefragPieces: 16}}
		for i := range 2 * defragBlocks / c.blocks {
			first := i * c.stride * c.blocks % (2 * defragBlocks)
			var runs []index.Run
			for b := first; b < first+c.blocks; b++ {
				runs = append(runs, index.Run{Block: block.Index(b), Count: 1, State: block.Data,
					Location: index.Location{Kind: index.KindLocal,
						At: seglog.Location{Segment: 1, Block: uint16(b * c.gap)}}})
			}
			g.NoteRead(1, index.Query{Generation: c.view, Block: block.Index(first), Count: uint16(c.blocks)}, runs)
		}
		if len(g.wanted.queue) != c.want {
			t.Errorf("%s: %v, want %d units", c.name, g.wanted.queue, c.want)
		}
	}
}
