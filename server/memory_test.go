package server

import (
	"math"
	"testing"

	"firn.io/firn/cache"
)

// TestCacheBelowTheMemoryLimit checks which limits leave room for the rest of the process.
func TestCacheBelowTheMemoryLimit(t *testing.T) {
	m, err := cache.NewMemory(64 << 20)
	if err != nil {
		t.Fatal(err)
	}
	for limit, want := range map[int64]bool{60 << 20: true, 140 << 20: true, 145 << 20: false, math.MaxInt64: false} {
		if got := crowds(m, limit); got != want {
			t.Errorf("a cache of 64 MiB crowds a process with a limit of %d MiB: %v", limit>>20, got)
		}
	}
}
