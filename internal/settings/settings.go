// Package settings parses the settings of a volume, as commands and the classes of Kubernetes spell them.
package settings

import (
	"slices"
	"strconv"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
)

// Apply adds a setting, such as read-only=on, to the request.
func Apply(req *api.SetVolumeRequest, setting string) error {
	key, value, given := strings.Cut(setting, "=")
	if !given && slices.Contains([]string{"read-only", "replicas", "quota", "tier", "iops", "bandwidth"}, key) {
		return block.Errorf(block.Invalid, "%q has no value: write it as %s=VALUE, without blanks", key, key)
	}
	switch key {
	case "read-only":
		on := value == "on"
		if !on && value != "off" {
			return block.Errorf(block.Invalid, "%q: use read-only=on or read-only=off", setting)
		}
		req.ReadOnly = &on
	case "replicas":
		n, err := strconv.ParseUint(value, 10, 32)
		if err != nil {
			return block.Errorf(block.Invalid, "%q: use replicas=1, 3 or 5", setting)
		}
		replicas := uint32(n)
		req.Replicas = &replicas
	case "quota":
		bytes, err := ParseQuota(value)
		if err != nil {
			return err
		}
		req.QuotaBytes = &bytes
	case "iops":
		n, err := ParseIOPS(value)
		if err != nil {
			return err
		}
		req.IopsLimit = &n
	case "bandwidth":
		bytes, err := ParseBandwidth(value)
		if err != nil {
			return err
		}
		req.BandwidthLimit = &bytes
	case "tier":
		seconds, err := ParseTier(value)
		if err != nil {
			return err
		}
		req.TierAfterSeconds = &seconds
	case "size":
		return block.Errorf(block.Invalid, "no setting %q; `firn volume resize NAME SIZE` may be meant", setting)
	case "name":
		return block.Errorf(block.Invalid, "no setting %q; `firn volume rename NAME NEW-NAME` may be meant", setting)
	default:
		return block.Errorf(block.Invalid,
			"no setting %q; there are read-only=on|off, replicas=1|3|5, quota=SIZE|none, iops=NUMBER|none, bandwidth=SIZE|none, tier=TIME|never|default, backup=STORE|none, every=TIME, keep=RULES|all, group=NAME|none and snapshots=SCHEDULE|none",
			setting)
	}
	return nil
}

// ParseQuota parses a quota. It returns 0 for none.
func ParseQuota(text string) (bytes int64, err error) {
	if text == "none" {
		return 0, nil
	}
	if bytes, err = units.ParseSize(text); err == nil && bytes == 0 {
		err = block.Errorf(block.Invalid, "a quota of 0 is not possible; write none for no quota")
	}
	return bytes, err
}

// ParseTier parses a duration, and returns it as for api.Volume.TierAfterSeconds: in seconds, with 0
// for "default" and -1 for "never".
func ParseTier(text string) (int64, error) {
	if text == "default" {
		return 0, nil
	}
	var a units.Age
	if err := a.Set(text); err != nil {
		return 0, block.Errorf(block.Invalid, "%v; or write default", err)
	}
	if a == units.Never {
		return -1, nil
	}
	return int64(time.Duration(a) / time.Second), nil
}
