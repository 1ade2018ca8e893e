package ask

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/cluster/clusterpb"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
)

func volumeSet(r *console.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "set NAME SETTING=VALUE...", Short: "Change settings of a volume", Args: cobra.MinimumNArgs(2),
		Long: `Change settings of a volume. They take effect within seconds, even while it is in use.

  read-only=on|off   whether writes are refused
  quota=SIZE|none    how much one copy of its data may take on the disks. At the quota,
                     new data is refused with "no space"; existing data can still be
                     read, trimmed and overwritten
  replicas=3|5       more copies of its data. They are filled while it is in use;
                     'firn status' shows how far they are
  tier=TIME|never|default
                     move data not written for this time to the object store;
                     never: only by 'firn tier now'; default: the nodes'
                     --tier-after
  snapshots=SCHEDULE|none
                     take snapshots regularly, and keep the newest of each kind:
                     hourly:24,daily:7,weekly:4,monthly:12`,
		Example: "  firn volume set db quota=100G",
		RunE: func(cmd *cobra.Command, args []string) error {
			req := &clusterpb.SetVolumeRequest{Name: args[0]}
			schedule := ""
			for _, setting := range args[1:] {
				if value, given := strings.CutPrefix(setting, "snapshots="); given {
					if _, err := meta.ParseSchedule(value); err != nil {
						return err
					}
					schedule = value
				} else if err := TakeSetting(req, setting); err != nil {
					return err
				}
			}
			if schedule != "" {
				err := callSnapshots(cmd.Context(), r, "changing "+args[0],
					func(ctx context.Context, api clusterpb.SnapshotsClient) error {
						_, err := api.SetSchedule(ctx,
							&clusterpb.SetScheduleRequest{Volume: args[0], Schedule: schedule})
						return err
					})
				if err != nil {
					return err
				}
			}
			var v *clusterpb.Volume
			err := r.Call(cmd.Context(), "changing "+args[0],
				func(ctx context.Context, api clusterpb.AdminClient) (err error) {
					if schedule != "" && len(args) == 2 {
						v, err = api.ShowVolume(ctx, &clusterpb.ShowVolumeRequest{Name: args[0]})
					} else {
						v, err = api.SetVolume(ctx, req)
					}
					return err
				})
			if err != nil {
				return err
			}
			now := settings(req, v)
			if schedule != "" {
				now = append(now, "snapshots="+schedule)
			}
			next := ""
			if req.Replicas != nil {
				next = "; `firn status` shows copies that are still being filled"
			}
			return done(r, v, "%s: %s%s", v.Name, strings.Join(now, ", "), next)
		},
	}
}

// TakeSetting adds a setting, such as read-only=on, to the request.
func TakeSetting(req *clusterpb.SetVolumeRequest, setting string) error {
	key, value, given := strings.Cut(setting, "=")
	if !given && slices.Contains([]string{"read-only", "replicas", "quota", "tier"}, key) {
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
			return block.Errorf(block.Invalid, "%q: use replicas=3 or replicas=5", setting)
		}
		replicas := uint32(n)
		req.Replicas = &replicas
	case "quota":
		bytes, err := parseQuota(value)
		if err != nil {
			return err
		}
		req.QuotaBytes = &bytes
	case "tier":
		seconds, err := parseTier(value)
		if err != nil {
			return err
		}
		req.TierAfterSeconds = &seconds
	default:
		return block.Errorf(block.Invalid,
			"no setting %q; there are read-only=on|off, replicas=3|5, quota=SIZE|none, tier=TIME|never|default and snapshots=SCHEDULE|none",
			setting)
	}
	return nil
}

// parseQuota parses a quota. It returns 0 for none.
func parseQuota(text string) (bytes int64, err error) {
	if text == "none" {
		return 0, nil
	}
	if bytes, err = console.ParseSize(text); err == nil && bytes == 0 {
		err = block.Errorf(block.Invalid, "a quota of 0 is not possible; write none for no quota")
	}
	return bytes, err
}

// parseTier parses a duration, and returns it as for clusterpb.Volume.TierAfterSeconds: in seconds, with 0
// for "default" and -1 for "never".
func parseTier(text string) (int64, error) {
	if text == "default" {
		return 0, nil
	}
	var a console.Age
	if err := a.Set(text); err != nil {
		return 0, block.Errorf(block.Invalid, "%v; or write default", err)
	}
	if a == console.Never {
		return -1, nil
	}
	return int64(time.Duration(a) / time.Second), nil
}

func formatTier(seconds int64) string {
	a := console.Age(time.Duration(seconds) * time.Second)
	switch {
	case seconds == 0:
		return "default"
	case seconds < 0:
		a = console.Never
	}
	return a.String()
}

// settings returns the requested settings with their current values.
func settings(req *clusterpb.SetVolumeRequest, v *clusterpb.Volume) (out []string) {
	if req.ReadOnly != nil {
		out = append(out, "read-only="+console.OnOff(v.ReadOnly))
	}
	if req.Replicas != nil {
		out = append(out, fmt.Sprintf("replicas=%d", v.Replicas))
	}
	if req.QuotaBytes != nil {
		out = append(out, "quota="+formatQuota(v.QuotaBytes))
	}
	if req.TierAfterSeconds != nil {
		out = append(out, "tier="+formatTier(v.TierAfterSeconds))
	}
	return out
}

func formatQuota(bytes int64) string {
	if bytes == 0 {
		return "none"
	}
	return console.FormatSize(bytes)
}
