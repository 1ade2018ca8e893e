package index

import (
	"math/bits"

	"firn.io/firn/internal/block"
)

// maxRegionPages bounds the work of AddRegions. Of a volume with more pages, it takes a sample.
const maxRegionPages = 256

// AddRegions spreads a volume's Usage over hot and its ColdUsage over cold, which have an element for each width
// chunks. It is an estimate: memory knows which chunks have data on the disk, but not how much.
func (r *Replica) AddRegions(id block.VolumeID, width uint32, hot, cold []int64) {
	v := r.volumes[id]
	if v == nil || v.record.Tombstone || width == 0 {
		return
	}
	onDisk, inStore := make([]int64, len(hot)), make([]int64, len(hot))
	t := &v.chunks
	for at := 0; at < len(t.sorted); at += 1 + len(t.sorted)/maxRegionPages {
		n := t.sorted[at]
		p, rank := t.pages[n], 0
		for word, w := range p.present {
			for ; w != 0; w, rank = w&(w-1), rank+1 {
				i := uint32(word*64 + bits.TrailingZeros64(w))
				region := min(int((n*pageChunks+i)/width), len(hot)-1) // snapshots may be longer than the volume
				var away int64
				if p.cold != nil {
					away = int64(p.cold[i])
				}
				inStore[region] += away
				switch {
				case p.bare[word]&w&-w != 0:
					onDisk[region]++ // snapshots may still have blocks here
				case p.recalled != nil && p.recalled[rank] != 0:
					onDisk[region] += block.BlocksPerChunk * block.Size
				default:
					onDisk[region] += max(1, block.BlocksPerChunk-away) * block.Size
				}
			}
		}
	}
	apportion(hot, r.Usage(id)/block.Size, onDisk)
	apportion(cold, r.ColdUsage(id)/block.Size, inStore)
}

// apportion adds the bytes of some blocks to the regions, in proportion to their weights.
func apportion(regions []int64, blocks int64, weights []int64) {
	var left int64
	for _, w := range weights {
		left += w
	}
	for i, w := range weights {
		if w > 0 {
			share := int64(float64(blocks)*(float64(w)/float64(left)) + 0.5)
			regions[i] += share * block.Size
			blocks, left = blocks-share, left-w
		}
	}
}
