package doctor

import (
	"fmt"

	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
	"firn.io/firn/server"
	"firn.io/firn/server/device"
)

// checkDevice only reads, so it cannot measure a sync.
func checkDevice(name, notes string) Finding {
	const another = "name another device: `lsblk -f` lists them"
	r, err := device.Inspect(name, notes, server.UpNotes(server.DefaultUp().Data))
	if err != nil {
		return Finding{State: Fail, What: err.Error(), Remedy: another}
	}
	what := fmt.Sprintf("%s (raw device of %s) holds %s", name, units.FormatSize(r.SizeBytes), r.Holds)
	switch {
	case r.State != device.Firn && r.InUse != "":
		return Finding{State: Fail, What: what + ", and is " + r.InUse, Remedy: another}
	case r.SizeBytes < device.MinBytes:
		return Finding{State: Fail, What: what + "; it needs at least " + units.FormatSize(device.MinBytes),
			Remedy: another}
	case r.State == device.Foreign:
		return Finding{State: Fail, What: what,
			Remedy: "name another device, or destroy all that it holds: sudo firn disk wipe " + textfmt.Quote(name)}
	case r.Failed:
		return Finding{State: Fail, What: what,
			Remedy: "replace it. If it is sound, and its data is safe elsewhere, stop its node and run: sudo firn disk wipe " +
				textfmt.Quote(name)}
	case r.Damaged > 0:
		return Finding{State: Warn, What: what + "; one copy of its metadata is damaged",
			Remedy: "its node mends that; look at the device with `sudo smartctl -a " + textfmt.Quote(name) + "`"}
	case r.Disk != "" && !r.Noted:
		return Finding{State: Warn, What: what + "; its node's notes were not read, and may say that it has failed",
			Remedy: "name them with --notes: that of `firn node`, or the folder devices in --data of `firn up`"}
	}
	return Finding{State: OK, What: what}
}
