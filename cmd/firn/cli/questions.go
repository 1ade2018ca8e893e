package cli

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/apijson"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

// preview asks what a request would delete, if somebody will read that. The answer is nil otherwise, and also
// if the gateway runs an older build: the question then repeats the command's arguments. --dry-run fails at
// such a gateway.
func preview[Q, A any](ctx context.Context, r *term.Remote, consent term.Consent, send clientMethod[Q, *A],
	request Q) (*A, error) {
	if !r.Asks(consent) && !consent.DryRun {
		return nil, nil
	}
	answer, err := call(ctx, r, "asking what would go", send, request)
	if errors.Is(err, block.Unsupported) && !consent.DryRun {
		return nil, nil
	}
	return answer, err
}

// lookUp returns the volume with that name or UUID.
func lookUp(ctx context.Context, r *term.Remote, name string) (*api.Volume, error) {
	return call(ctx, r, "asking for "+name, r.API().Admin.ShowVolume, &api.ShowVolumeRequest{Name: name})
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
func snapshotsOf(ctx context.Context, r *term.Remote, v *api.Volume) ([]*api.Snapshot, error) {
	answer, err := callByID(ctx, r, "listing snapshots", r.API().Snapshots.ListSnapshots, v,
		func(name string) *api.ListSnapshotsRequest { return &api.ListSnapshotsRequest{Volume: name} })
	if errors.Is(err, block.Unsupported) { // that build has no snapshots
		return nil, nil
	}
	return slices.DeleteFunc(answer.GetSnapshots(), func(s *api.Snapshot) bool { return s.State == "removing" }), err
}

// confirmDeletion asks before a volume is deleted with its snapshots.
func confirmDeletion(ctx context.Context, r *term.Remote, consent term.Consent, v *api.Volume) error {
	q := term.Question{Word: v.Name, Always: true,
		Text: fmt.Sprintf("This removes volume %s (%s) and all its data for good.", v.Name,
			units.FormatSize(v.SizeBytes))}
	if v.Snapshots > 0 {
		q.Text = fmt.Sprintf("This removes volume %s (%s), all its data and its snapshots for good.", v.Name,
			units.FormatSize(v.SizeBytes))
	}
	return confirmWithSnapshots(ctx, r, consent, q, v)
}

// confirmWithSnapshots asks q, and adds the snapshots of the volumes to its list.
func confirmWithSnapshots(ctx context.Context, r *term.Remote, consent term.Consent, q term.Question,
	volumes ...*api.Volume) error {
	if !r.Asks(consent) {
		return r.Confirm(ctx, consent, q)
	}
	snapshots := func() (all []*api.Snapshot, _ error) {
		for _, v := range volumes {
			some, err := snapshotsOf(ctx, r, v)
			if all = append(all, some...); err != nil {
				return nil, err
			}
		}
		return all, nil
	}
	shown, err := snapshots()
	if err != nil {
		return err
	}
	q.Items = append(q.Items, snapshotLines(shown)...)
	if err := r.Confirm(ctx, consent, q); err != nil {
		return err
	}
	now, err := snapshots()
	if err != nil {
		return err
	}
	return noneAdded(shown, now)
}

// listedItem is a volume or a snapshot that a question names.
type listedItem interface {
	GetId() string
	GetName() string
}

// noneAdded returns an error if more would go now than the question has shown.
func noneAdded[T listedItem](shown, now []T) error {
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
func confirmDiskLoss(ctx context.Context, r *term.Remote, consent term.Consent,
	req *api.RemoveDiskRequest) error {
	shown, err := preview(ctx, r, consent, r.API().Previews.RemoveDisk, req)
	if err != nil {
		return err
	}
	if shown == nil {
		return r.Confirm(ctx, consent, term.Question{
			Text: "This gives up disk " + req.Disk + ". Volumes that cannot do without it lose data for good."})
	}
	req.Disk = shown.Disk
	q := term.Question{Text: "This gives up disk " + req.Disk + " for good. No volume needs it."}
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
	now, err := preview(ctx, r, consent, r.API().Previews.RemoveDisk, req)
	if err != nil {
		return err
	}
	return errors.Join(noneAdded(shown.Lost, now.GetLost()),
		noneAdded(slices.Concat(shown.Lost, shown.AtRisk), now.GetAtRisk()))
}

// confirmCut asks before --force takes disks from the iSCSI sessions that hit selects, if there are any.
func confirmCut(ctx context.Context, r *term.Remote, consent term.Consent, text string,
	hit func(*api.ISCSISession) bool) error {
	if !r.Asks(consent) {
		return nil
	}
	all, err := call(ctx, r, "listing sessions", r.API().ISCSI.ListSessions, &api.ListSessionsRequest{})
	if err != nil {
		return err
	}
	q := term.Question{Text: text + " Data that they have not yet written are lost."}
	for _, s := range all.Sessions {
		if hit(s) {
			q.Items = append(q.Items, fmt.Sprintf("%s: %s at %s, LUNs %s", apijson.SessionID(s), s.Initiator, s.Address,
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
