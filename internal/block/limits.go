package block

import (
	"context"
	"time"
)

// Limits bound what the clients of a volume do in a second, reads and writes together. 0 means no limit.
type Limits struct {
	IOPS      int64 `json:"iops,omitempty"`
	Bandwidth int64 `json:"bandwidth,omitempty"` // in bytes
}

// The range of each limit.
const (
	MinIOPS      = 10
	MaxIOPS      = 100_000_000
	MinBandwidth = 1 << 20
	MaxBandwidth = 1 << 40
)

// Check returns an error of kind Invalid if a limit is out of its range.
func (l Limits) Check() error {
	switch {
	case l.IOPS != 0 && (l.IOPS < MinIOPS || l.IOPS > MaxIOPS):
		return Errorf(Invalid, "a limit of %d IOPS: give %d to %d, or none", l.IOPS, MinIOPS, MaxIOPS)
	case l.Bandwidth != 0 && (l.Bandwidth < MinBandwidth || l.Bandwidth > MaxBandwidth):
		return Errorf(Invalid, "a bandwidth of %d bytes a second: give 1M to 1T, or none", l.Bandwidth)
	}
	return nil
}

type holdKey struct{}

// WithHold returns a context for a command that makes several calls to a Device, one after another. The Device adds
// to held how long each call has waited for the Limits, and bounds that sum, so that the command does not time out.
func WithHold(ctx context.Context, held *time.Duration) context.Context {
	return context.WithValue(ctx, holdKey{}, held)
}

// HoldOf returns the sum that was given to WithHold, or else a new one.
func HoldOf(ctx context.Context) *time.Duration {
	if held, ok := ctx.Value(holdKey{}).(*time.Duration); ok {
		return held
	}
	return new(time.Duration)
}
