package settings

import (
	"strconv"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
)

// ParseIOPS parses a limit of requests a second. It returns 0 for none.
func ParseIOPS(text string) (int64, error) {
	if text == "none" {
		return 0, nil
	}
	n, err := strconv.ParseInt(text, 10, 64)
	if err != nil || n == 0 {
		return 0, block.Errorf(block.Invalid, "iops %.80q: give requests a second, such as 2000, or none", text)
	}
	return n, block.Limits{IOPS: n}.Check()
}

// ParseBandwidth parses a limit of bytes a second. It returns 0 for none.
func ParseBandwidth(text string) (int64, error) {
	if text == "none" {
		return 0, nil
	}
	n, err := units.ParseSize(strings.TrimSuffix(text, "/s"))
	if err != nil || n == 0 {
		return 0, block.Errorf(block.Invalid, "bandwidth %.80q: give bytes a second, such as 100M, or none", text)
	}
	return n, block.Limits{Bandwidth: n}.Check()
}

// Limits returns the limits that a volume has, as settings.
func Limits(v *api.Volume) (out []string) {
	if v.IopsLimit > 0 {
		out = append(out, "iops="+strconv.FormatInt(v.IopsLimit, 10))
	}
	if v.BandwidthLimit > 0 {
		out = append(out, "bandwidth="+units.FormatSize(v.BandwidthLimit))
	}
	return out
}
