package server

import (
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
)

const (
	// indexCachePart: by default, the indexes' caches get 1/indexCachePart of the memory. They are on Go's heap,
	// so as much garbage again may pile up.
	indexCachePart = 16
	// minIndexCache is the smallest cache of one disk's index.
	minIndexCache = 4 << 20
)

// indexCacheBytes returns the size of the index's cache for each of the disks of this process. all is the value of
// --index-cache, and other is the memory that a gateway's cache takes in this process.
func indexCacheBytes(all, other units.Size, disks int) (int64, error) {
	memory, err := usableMemory()
	if err != nil {
		return 0, err
	}
	return shareIndexCache(int64(all), memory-int64(other), disks)
}

// checkIndexCache refuses a size that does not fit, before anything is created.
func checkIndexCache(all, other units.Size) error {
	_, err := indexCacheBytes(all, other, 1)
	return err
}

func shareIndexCache(all, memory int64, disks int) (int64, error) {
	if all == 0 {
		all = memory / indexCachePart
	} else if all > memory {
		return 0, block.Errorf(block.Invalid,
			"--index-cache %s is more than the %s that this machine or container has for it",
			units.FormatSize(all), units.FormatSize(max(0, memory)))
	}
	return max(minIndexCache, all/int64(max(1, disks))), nil
}
