package doctor

import (
	"context"
	"slices"

	"firn.io/firn/internal/vfs"
)

// checkIO says how a node would read and write the disks. Every way is safe, so it never warns.
func checkIO(_ context.Context, p *checkSubject) []Finding {
	disks := slices.Concat(p.dirs, p.devices)
	out := []Finding{{State: OK, What: "reads use io_uring"}}
	if err := p.IO.CheckRing(); err != nil {
		out[0].What = "reads use workers, which takes more processor time: " + err.Error()
	}
	if len(disks) == 0 {
		out[0].What = "for a node on this machine, " + out[0].What
	}
	for _, dir := range disks {
		how := "a write and a sync"
		if !p.IO.NoFUA && vfs.UsesFUA(existing(dir)) {
			how = "one write with FUA"
		}
		out = append(out, Finding{State: OK, What: dir + ": a batch takes " + how})
	}
	return out
}
