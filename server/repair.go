package server

import (
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
)

// minRepairRate is the lowest rate at which the requests of a copy are answered in time.
const minRepairRate = 1 << 20

// RepairConfig steers the copies that repair, move or add replicas.
type RepairConfig struct {
	// Rate limits the bytes per second that a node sends. 0 means no limit.
	Rate units.Size
	// Share is the percentage of the time that copies take even on a busy disk. 0 means the default.
	Share int
}

func (c RepairConfig) check() error {
	if c.Rate != 0 && c.Rate < minRepairRate {
		return block.Errorf(block.Invalid, "--repair-rate is %d bytes a second: give at least 1M, or 0 for no limit",
			int64(c.Rate))
	}
	if c.Share < 0 || c.Share > 100 {
		return block.Errorf(block.Invalid, "--repair-share %d: give a percentage from 1 to 100", c.Share)
	}
	return nil
}
