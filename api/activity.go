package api

import "time"

// End returns the end of the period.
func (a *Activity) End() time.Time { return time.UnixMilli(a.GetEndMilliseconds()) }

// PerSecond returns the rate of n, which is one of the period's counts.
func (a *Activity) PerSecond(n uint64) float64 {
	if a.GetLengthMilliseconds() <= 0 {
		return 0
	}
	return float64(n) / (float64(a.LengthMilliseconds) / 1000)
}

// HeldBy returns what has held a volume's requests back for a tenth of the period or more: "limit", "disks" or "".
func (a *Activity) HeldBy() string {
	limit, disks := a.GetHeldByLimitNanoseconds(), a.GetHeldByDisksNanoseconds()
	switch {
	case a.PerSecond(max(limit, disks)) < float64(time.Second/10):
		return ""
	case limit >= disks:
		return "limit"
	}
	return "disks"
}
