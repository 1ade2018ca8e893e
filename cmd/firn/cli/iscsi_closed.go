package cli

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
)

// SayClosed tells the user that a new copy of a volume has no automatic target, if the copy is closed and
// the cluster uses iSCSI.
func SayClosed(ctx context.Context, r *console.Remote, v *api.Volume) {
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

// InheritAccess makes sure that v, which is about to be filled from origin, is closed if the origin is. origin
// may be nil.
func InheritAccess(ctx context.Context, r *console.Remote, v *api.Volume, origin *api.Origin) error {
	if origin == nil || v.Closed {
		return nil
	}
	err := callISCSI(ctx, r, "closing "+v.Name, func(ctx context.Context, rpc api.ISCSIAdminClient) error {
		_, err := rpc.InheritAccess(ctx, &api.InheritAccessRequest{VolumeId: v.Id, Origin: origin})
		return err
	})
	if !errors.Is(err, block.Unsupported) {
		return err
	}
	if origin.Closed { // getting the data back matters more than waiting for an upgrade
		fmt.Fprintf(r.Err,
			"firn: the source is closed, but this gateway is too old to close the copy: with automatic iSCSI targets, everybody can read it until `firn iscsi lun add TARGET %s`\n",
			v.Name)
	}
	return nil
}
