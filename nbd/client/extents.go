package client

import (
	"context"

	"firn.io/firn/nbd/wire"
)

// statusBytes is how many bytes of the export one block status request covers.
const statusBytes = 1 << 30

// NextData returns the first range between off and size that may hold something other than zeros. If
// there is none, the range is empty and begins at size.
func (c *Conn) NextData(ctx context.Context, off, size int64) (from, to int64, err error) {
	for off < size {
		call := Call{Command: wire.CmdBlockStatus, Off: uint64(off), Bytes: uint64(min(statusBytes, size-off))}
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
