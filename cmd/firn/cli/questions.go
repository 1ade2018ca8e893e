package cli

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

// preview asks what a request would delete, if somebody will read that. The answer is nil otherwise, and also
// if the gateway runs an older build: the question then repeats the command's arguments. --dry-run fails at
// such a gateway.
func preview[Q, A any](ctx context.Context, r *console.Remote, consent console.Consent,
	method func(api.PreviewsClient, context.Context, Q, ...grpc.CallOption) (*A, error),
	request Q) (answer *A, err error) {
	if !r.Asks(consent) && !consent.DryRun {
		return nil, nil
	}
	err = r.Dial(ctx, "asking what would go", func(ctx context.Context, conn *grpc.ClientConn) (err error) {
		answer, err = method(api.NewPreviewsClient(conn), ctx, request)
		return err
	})
	if errors.Is(err, block.Unsupported) && !consent.DryRun {
		return nil, nil
	}
	return answer, err
}

// lookUp returns the volume with that name or UUID.
func lookUp(ctx context.Context, r *console.Remote, name string) (v *api.Volume, err error) {
	err = r.Call(ctx, "asking for "+name, func(ctx context.Context, rpc api.AdminClient) (err error) {
		v, err = rpc.ShowVolume(ctx, &api.ShowVolumeRequest{Name: name})
		return err
	})
	return v, err
}

// address returns the UUID of v, or its name if another volume has that UUID as its name.
func address(ctx context.Context, rpc api.AdminClient, v *api.Volume) (string, error) {
	found, err := rpc.ShowVolume(ctx, &api.ShowVolumeRequest{Name: v.Id})
	if err == nil && found.Id != v.Id {
		return v.Name, nil
	}
	return v.Id, err
}

// byID calls fn with the UUID of v, so that a rename since the lookup changes nothing (O4). Gateways of older
// builds take UUIDs only in ShowVolume. For them, fn is called again with the volume's present name.
func byID(ctx context.Context, rpc api.AdminClient, v *api.Volume, fn func(name string) error) error {
	name, err := address(ctx, rpc, v)
	if err != nil {
		return err
	}
	if err := fn(name); name != v.Id || status.Code(err) != codes.NotFound {
		return err
	}
	now, err := rpc.ShowVolume(ctx, &api.ShowVolumeRequest{Name: v.Id})
	if err != nil {
		return err
	}
	return fn(now.Name)
}

// counted returns a number with its noun, such as "3 snapshots".
func counted(n int, noun string) string { return fmt.Sprintf("%d %s", n, textfmt.Plural(n, noun)) }

// snapshotLines describes snapshots for a question.
func snapshotLines(all []*api.Snapshot) (lines []string) {
	for _, s := range all {
		line := s.Volume + "@" + s.Name
		if s.Created != 0 {
			line += ", taken " + time.Unix(s.Created, 0).Format("2006-01-02 15:04")
		}
		if s.Store != "" {
			line += ", kept for the next backup to " + s.Store
		}
		if len(s.Clones) > 0 {
			line += ", cloned as " + strings.Join(s.Clones, ", ")
		}
		lines = append(lines, line)
	}
	return lines
}

// snapshotsOf returns the snapshots of a volume that are not being removed.
func snapshotsOf(ctx context.Context, r *console.Remote, v *api.Volume) (all []*api.Snapshot, err error) {
	err = r.Dial(ctx, "listing snapshots", func(ctx context.Context, conn *grpc.ClientConn) error {
		return byID(ctx, api.NewAdminClient(conn), v, func(name string) error {
			answer, err := api.NewSnapshotsClient(conn).ListSnapshots(ctx,
				&api.ListSnapshotsRequest{Volume: name})
			all = answer.GetSnapshots()
			return err
		})
	})
	if errors.Is(err, block.Unsupported) { // that build has no snapshots
		return nil, nil
	}
	return slices.DeleteFunc(all, func(s *api.Snapshot) bool { return s.State == "removing" }), err
}

// confirmDeletion asks before a volume is deleted with its snapshots.
func confirmDeletion(ctx context.Context, r *console.Remote, consent console.Consent, v *api.Volume) error {
	q := console.Question{Word: v.Name, Always: true,
		Text: fmt.Sprintf("This removes volume %s (%s) and all its data for good.", v.Name,
			units.FormatSize(v.SizeBytes))}
	if v.Snapshots > 0 {
		q.Text = fmt.Sprintf("This removes volume %s (%s), all its data and its snapshots for good.", v.Name,
			units.FormatSize(v.SizeBytes))
	}
	if !r.Asks(consent) {
		return r.Confirm(ctx, consent, q)
	}
	shown, err := snapshotsOf(ctx, r, v)
	if err != nil {
		return err
	}
	q.Items = snapshotLines(shown)
	if err := r.Confirm(ctx, consent, q); err != nil {
		return err
	}
	now, err := snapshotsOf(ctx, r, v)
	if err != nil {
		return err
	}
	return noneAdded(shown, now)
}

// listed is a volume or a snapshot that a question names.
type listed interface {
	GetId() string
	GetName() string
}

// noneAdded returns an error if more would go now than the question has shown.
func noneAdded[T listed](shown, now []T) error {
	for _, one := range now {
		if !slices.ContainsFunc(shown, func(s T) bool { return s.GetId() == one.GetId() }) {
			return block.Errorf(block.Busy,
				"nothing was changed: %s would be lost too, and was not listed; repeat the command to see the new list",
				one.GetName())
		}
	}
	return nil
}

// confirmDiskLoss asks before `firn disk rm --force`, and completes the disk's UUID in req.
func confirmDiskLoss(ctx context.Context, r *console.Remote, consent console.Consent,
	req *api.RemoveDiskRequest) error {
	shown, err := preview(ctx, r, consent, api.PreviewsClient.RemoveDisk, req)
	if err != nil {
		return err
	}
	if shown == nil {
		return r.Confirm(ctx, consent, console.Question{
			Text: "This gives up disk " + req.Disk + ". Volumes that cannot do without it lose data for good."})
	}
	req.Disk = shown.Disk
	q := console.Question{Text: "This gives up disk " + req.Disk + " for good. No volume needs it."}
	for _, v := range shown.Lost {
		q.Items = append(q.Items, fmt.Sprintf("%s (%s) loses data for good", v.Name, units.FormatSize(v.SizeBytes)))
	}
	for _, v := range shown.AtRisk {
		q.Items = append(q.Items, fmt.Sprintf("%s (%s) loses data unless the nodes that are down return", v.Name,
			units.FormatSize(v.SizeBytes)))
	}
	if len(q.Items) > 0 {
		q.Text = "This gives up disk " + req.Disk + ", even if it returns later:"
	}
	if err := r.Confirm(ctx, consent, q); err != nil {
		return err
	}
	now, err := preview(ctx, r, consent, api.PreviewsClient.RemoveDisk, req)
	if err != nil {
		return err
	}
	return errors.Join(noneAdded(shown.Lost, now.GetLost()),
		noneAdded(slices.Concat(shown.Lost, shown.AtRisk), now.GetAtRisk()))
}

// confirmCut asks before --force takes disks from the iSCSI sessions that hit selects, if there are any.
func confirmCut(ctx context.Context, r *console.Remote, consent console.Consent, text string,
	hit func(*api.ISCSISession) bool) error {
	if !r.Asks(consent) {
		return nil
	}
	all, err := fetch(ctx, r, "listing sessions",
		func(ctx context.Context, rpc api.ISCSIAdminClient) (*api.ListSessionsResponse, error) {
			return rpc.ListSessions(ctx, &api.ListSessionsRequest{})
		})
	if err != nil {
		return err
	}
	q := console.Question{Text: text + " Data that they have not yet written are lost."}
	for _, s := range all.Sessions {
		if hit(s) {
			q.Items = append(q.Items, fmt.Sprintf("%s: %s at %s, LUNs %s", sessionID(s), s.Initiator, s.Address,
				textfmt.OrDash(formatLUNs(s.Luns))))
		}
	}
	for _, gateway := range all.Silent {
		q.Items = append(q.Items, "any at gateway "+gateway+", which does not answer")
	}
	if len(q.Items) == 0 {
		return nil
	}
	return r.Confirm(ctx, consent, q)
}
