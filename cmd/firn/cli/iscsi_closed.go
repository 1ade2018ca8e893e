package cli

import (
	"context"
	"fmt"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
)

// SayClosed tells the user that a new copy of a volume has no automatic target, if the copy is closed and
// the cluster uses iSCSI.
func SayClosed(ctx context.Context, r *term.Remote, v *api.Volume) {
	if !v.Closed {
		return
	}
	if all, err := allTargets(ctx, r); err == nil && !all.Serving && len(all.Targets) == 0 {
		return
	}
	fmt.Fprintf(r.Err,
		"firn: %[1]s is closed, like its source or by --nbd-allow, and has no automatic iSCSI target: add it to a target with `firn iscsi lun add TARGET %[1]s`, or open it to everybody with `firn iscsi target create %[2]s --any && firn iscsi lun add %[2]s %[1]s`\n",
		v.Name, strings.ToLower(v.Name))
}
