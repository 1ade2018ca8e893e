package server

import (
	"errors"
	"testing"

	"firn.io/firn/internal/block"
)

func TestDisksShareTheIndexCache(t *testing.T) {
	for _, c := range []struct {
		flag, memory int64
		disks        int
		want         int64 // 0: refused
	}{
		{0, 64 << 30, 1, 4 << 30},
		{0, 64 << 30, 8, 512 << 20},
		{0, 256 << 20, 8, minIndexCache},
		{16 << 30, 64 << 30, 8, 2 << 30},
		{1, 64 << 30, 8, minIndexCache},
		{65 << 30, 64 << 30, 8, 0},
	} {
		got, err := shareIndexCache(c.flag, c.memory, c.disks)
		if got != c.want || errors.Is(err, block.Invalid) != (c.want == 0) {
			t.Errorf("%+v: %d, %v", c, got, err)
		}
	}
}
