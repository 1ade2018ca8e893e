package apijson

import (
	"fmt"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/units"
)

// Values that are computed from a message. Tables show them as JSON does.

// Reads returns the number of reads, from all levels of the cache.
func Reads(c *api.CacheStats) uint64 {
	return c.MemoryReads + c.SsdReads + c.ReadaheadReads + c.ClusterReads
}

// Percent returns part as a percentage of all, or 0 if all is 0.
func Percent(part, all uint64) float64 {
	if all == 0 {
		return 0
	}
	return 100 * float64(part) / float64(all)
}

// shownLUNs returns the LUNs that a rule makes visible to initiators, or nil if all LUNs are visible.
func shownLUNs(r *api.ISCSIRule) []uint32 {
	if r.Mask == nil {
		return nil
	}
	return append([]uint32{}, r.Mask.Numbers...)
}

// SessionID returns the name of a session, which `session close` expects.
func SessionID(s *api.ISCSISession) string { return fmt.Sprintf("%s/%d", s.Gateway, s.Tsih) }

// Tier formats the age at which the data of a volume moves to the object store.
func Tier(seconds int64) string {
	a := units.Age(time.Duration(seconds) * time.Second)
	switch {
	case seconds == 0:
		return "default"
	case seconds < 0:
		a = units.Never
	}
	return a.String()
}

// Time formats seconds since 1970. The result is empty for 0.
func Time(seconds int64) string {
	if seconds == 0 {
		return ""
	}
	return time.Unix(seconds, 0).UTC().Format(time.RFC3339)
}
