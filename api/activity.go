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
