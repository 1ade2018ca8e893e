package client

import (
	"context"
	"math"

	"firn.io/firn/nbd/wire"
)

// statusBytes is how many bytes of the export the first block status request covers. With extended headers, each
// further request within a hole covers statusGrowth times as much.
const (
	statusBytes  = 1 << 30
	statusGrowth = 16
)

// NextData returns the first range between off and size that may hold something other than zeros. If
// there is none, the range is empty and begins at size.
func (c *Conn) NextData(ctx context.Context, off, size int64) (from, to int64, err error) {
	for window := int64(statusBytes); off < size; {
		call := Call{Command: wire.CmdBlockStatus, Off: uint64(off), Bytes: uint64(min(window, size-off))}
		if c.headers == wire.ExtendedHeaders && window < math.MaxInt64/statusGrowth {
			window *= statusGrowth
		}
		if err := c.Do(ctx, &call); err != nil {
			return 0, 0, err
		}
		from = off
		for _, state := range call.States {
			end := off + int64(min(state.Length, uint64(size-off)))
			if state.Flags&wire.StateZero == 0 {
				return off, end, nil
			}
			off = end
		}
		if off == from {
			return off, size, nil // qemu-nbd does not report holes
		}
	}
	return size, size, nil
}
