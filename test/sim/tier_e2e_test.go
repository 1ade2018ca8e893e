//go:build e2e || system || long

package sim

import (
	"strconv"
	"testing"
)

// A volume accepts more data than the disks can hold, without refusing a write: as the disks fill
// up, the oldest data moves to the object store.
func TestTierTakesWhatDisksDoNotHold(t *testing.T) {
	for _, seed := range []uint64{97, 98} {
		t.Run(strconv.FormatUint(seed, 10), func(t *testing.T) { takeWhatDisksDoNotHold(t, seed) })
	}
}
