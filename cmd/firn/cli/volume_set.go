package cli

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/apijson"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/settings"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

func volumeSet(r *term.Remote) *cobra.Command {
	var consent term.Consent
	var wait bool
	cmd := &cobra.Command{
		Use: "set NAME... SETTING=VALUE...", Short: "Change settings of volumes", Args: cobra.MinimumNArgs(2),
		Long: `Change settings of volumes. They take effect within seconds, even while a volume is in use.
If one of them is refused, none is changed. A NAME may be a pattern, such as 'vm-*'.

  read-only=on|off   whether writes are refused
  quota=SIZE|none    how much one copy of its data may take on the disks. At the quota,
                     new data is refused with "no space"; existing data can still be
                     read, trimmed and overwritten
  iops=NUMBER|none   most reads and writes a second; further requests wait
  bandwidth=SIZE|none
                     most bytes read and written a second. Both limits allow a
                     burst of one second's worth; 'firn top' shows who is held back
  replicas=1|3|5     copies of its data. More are filled while it is in use, along with
                     the volumes that share its groups; 'firn status' shows how far they
                     are. For fewer, it asks first, and keeps those that others need
  tier=TIME|never|default
                     move data not written for this time to the object store;
                     never: only by 'firn tier now'; default: the nodes'
                     --tier-after. TIME is such as 30min, 12h, 30d or 6mo
  snapshots=SCHEDULE|none
                     take snapshots regularly, and keep the newest of each kind:
                     hourly:24,daily:7,weekly:4,monthly:12,yearly:2, or 24h,7d,4w,12m,2y` +
			policyHelp + `
  group=NAME|none    the volumes of a group are backed up as they are at one instant`,
		Example: "  firn volume set db quota=100G\n  firn volume set vm1 iops=2000 bandwidth=100M" +
			"\n  firn volume set db backup=offsite every=1h keep=24h,7d,12m",
		RunE: func(cmd *cobra.Command, args []string) error {
			first := max(1, slices.IndexFunc(args, func(arg string) bool { return strings.Contains(arg, "=") }))
			req := &api.SetVolumeRequest{}
			policy, others, err := settings.CutPolicy(args[first:])
			if err != nil {
				return err
			}
			for _, setting := range others {
				if value, given := strings.CutPrefix(setting, "snapshots="); given {
					parsed, err := meta.ParseSchedule(term.AddToList(req.Schedule, value))
					if err != nil {
						return err
					}
					req.Schedule = parsed.String() // the spelling that every gateway takes
				} else if err := settings.Apply(req, setting); err != nil {
					return err
				} else if value, given := strings.CutPrefix(setting, "tier="); given && !r.JSON {
					if note := units.NotMonths("tier=", value); note != "" {
						fmt.Fprintln(r.Err, "firn:", note)
					}
				}
			}
			err = setVolumes(cmd.Context(), r, consent, args[:first], req, policy)
			if err != nil || !wait || consent.DryRun {
				return err
			}
			return awaitCopies(cmd.Context(), r)
		},
	}
	cmd.Flags().BoolVar(&wait, "wait", false, "show progress until all new replicas are filled")
	consent.RegisterWithDryRun(cmd)
	cmd.Flags().Lookup("dry-run").Usage = "only check the settings, and list the volumes"
	return cmd
}

// setVolumes has the settings checked for all volumes, and then changes them.
func setVolumes(ctx context.Context, r *term.Remote, consent term.Consent, names []string,
	wanted *api.SetVolumeRequest, policy *api.SetBackupPolicyRequest) error {
	all, err := matchVolumes(ctx, r, names)
	if err == nil {
		err = setPolicies(ctx, r, all, policy, true)
	}
	if err != nil {
		return err
	}
	requests, plans := map[*api.Volume]*api.SetVolumeRequest{}, map[*api.Volume]*api.VolumePlan{}
	for _, v := range all {
		requests[v] = proto.CloneOf(wanted)
		if plans[v], err = planSettings(ctx, r, v, requests[v]); err != nil {
			return err
		}
	}
	if wanted.Replicas != nil {
		err = confirmFewer(ctx, r, consent, all, plans, *wanted.Replicas)
	}
	for _, v := range all {
		if err == nil && wanted.Schedule != "" {
			err = confirmSchedule(ctx, r, consent, requests[v].Name, wanted.Schedule)
		}
	}
	if err == nil {
		err = setPolicies(ctx, r, all, policy, consent.DryRun)
	}
	if err != nil {
		return err
	}
	named := map[string]bool{}
	for _, v := range all {
		named[v.Name] = true
	}
	for _, plan := range plans { // notes are about other volumes
		if plan != nil {
			plan.CopiedAlong = slices.DeleteFunc(plan.CopiedAlong, func(name string) bool { return named[name] })
			plan.WeakerAncestors = slices.DeleteFunc(plan.WeakerAncestors,
				func(name string) bool { return named[name] })
		}
	}
	return changeEach(ctx, r, names, all, func(v *api.Volume) (*api.Volume, string, error) {
		if consent.DryRun {
			return v, "would change " + v.Name, nil
		}
		return applySettings(ctx, r, v.Name, plans[v], requests[v], policy != nil)
	})
}

func awaitCopies(ctx context.Context, r *term.Remote) error {
	err := r.API().AwaitCopies(ctx, func(s *api.StatusResponse) {
		if s.Backlog == nil || len(s.Repairs) == 0 {
			r.Progress("waiting for the next copy; if this lasts, see `firn health`")
		} else {
			r.Progress(backlogLine(s.Backlog))
		}
	})
	if r.Progress(""); err == nil && !r.JSON {
		fmt.Fprintln(r.Out, "all replicas are filled")
	}
	return err
}

// planSettings names v in req, and has the settings checked. The plan is nil at an older gateway.
func planSettings(ctx context.Context, r *term.Remote, v *api.Volume,
	req *api.SetVolumeRequest) (_ *api.VolumePlan, err error) {
	if req.Name, err = r.API().Ref(ctx, v); err != nil {
		return nil, err
	}
	plan, err := call(ctx, r, "checking "+v.Name, r.API().Admin.PlanVolume, req)
	if errors.Is(err, client.ErrUnknownMethod) {
		req.Name, err = v.Name, nil // an older gateway, which takes no UUID and removes no replicas
	}
	return plan, err
}

// confirmFewer asks once before replicas go. Each plan is for its volume alone: if several volumes share groups,
// their plans keep the replicas for each other, but the last change removes them.
func confirmFewer(ctx context.Context, r *term.Remote, consent term.Consent, all []*api.Volume,
	plans map[*api.Volume]*api.VolumePlan, replicas uint32) error {
	var losing []*api.Volume
	var names []string
	for _, v := range all {
		if plan := plans[v]; plan != nil && (plan.RemovedReplicas > 0 || v.Replicas > replicas) {
			losing, names = append(losing, v), append(names, v.Name)
		}
	}
	if len(losing) == 0 || len(losing) == 1 && plans[losing[0]].RemovedReplicas == 0 {
		return nil
	}
	if len(losing) == 1 {
		return r.Confirm(ctx, consent, fewerQuestion(plans[losing[0]], replicas))
	}
	for _, v := range losing {
		plans[v].KeptFor = slices.DeleteFunc(plans[v].KeptFor,
			func(by string) bool { return slices.Contains(names, by) })
	}
	text := fmt.Sprintf("This deletes replicas of %s, down to %d.", counted(len(names), "volume"), replicas)
	if replicas == 1 {
		text += " With 1 replica, a volume is lost with any of its disks."
	}
	return r.Confirm(ctx, consent, term.Question{Items: names,
		Text: text + " Other volumes in their groups keep only the replicas that they are set to."})
}

// applySettings changes the settings, and returns the volume and a line that says what they are now.
func applySettings(ctx context.Context, r *term.Remote, name string, plan *api.VolumePlan,
	req *api.SetVolumeRequest, newPolicy bool) (v *api.Volume, said string, err error) {
	others := req.ReadOnly != nil || req.Replicas != nil || req.QuotaBytes != nil || req.TierAfterSeconds != nil ||
		req.IopsLimit != nil || req.BandwidthLimit != nil
	if others {
		v, err = call(ctx, r, "changing "+name, r.API().Admin.SetVolume, req)
		if err != nil {
			return nil, "", err
		}
	}
	now := currentSettings(req, v)
	if schedule := req.Schedule; schedule != "" { // this call takes the first snapshots, and older gateways need it
		set, err := call(ctx, r, "changing "+name, r.API().Snapshots.SetSchedule,
			&api.SetScheduleRequest{Volume: req.Name, Schedule: schedule})
		if err != nil && v.GetSchedule() == schedule {
			set, err = &api.SetScheduleResponse{Problem: err.Error()}, nil
		}
		if why := set.GetProblem(); why != "" {
			fmt.Fprintf(r.Err, "firn: warning: the schedule has taken no snapshot yet: %s\n", why)
		}
		if err == nil && !others {
			v, err = lookUp(ctx, r, req.Name)
		}
		if err != nil && others {
			return nil, "", block.Wrap(block.KindOf(err), err, "%s is set, but not the schedule",
				strings.Join(now, ", "))
		}
		if err != nil {
			return nil, "", err
		}
		now = append(now, "snapshots="+schedule)
	}
	if newPolicy {
		if v, err = lookUp(ctx, r, req.Name); err != nil {
			return nil, "", err
		}
		now = append(now, settings.Policy(v.BackupPolicy))
	}
	for _, line := range planNotes(plan, v.Name) {
		fmt.Fprintln(r.Err, "firn: "+line)
	}
	next := ""
	if req.Replicas != nil && plan.GetRemovedReplicas() == 0 && v.Replicas >= plan.GetVolume().GetReplicas() {
		next = "; `firn status` shows copies that are still being filled"
	}
	return v, v.Name + ": " + strings.Join(now, ", ") + next, nil
}

// confirmSchedule asks before a volume gets a schedule that keeps fewer snapshots than it has.
func confirmSchedule(ctx context.Context, r *term.Remote, consent term.Consent, volume, schedule string) error {
	doomed, err := preview(ctx, r, consent, r.API().Previews.SetSchedule,
		&api.SetScheduleRequest{Volume: volume, Schedule: schedule})
	if err != nil || len(doomed.GetSnapshots()) == 0 {
		return err
	}
	return r.Confirm(ctx, consent, term.Question{Items: snapshotLines(doomed.Snapshots),
		Text: fmt.Sprintf("This schedule removes %s for good:", counted(len(doomed.Snapshots), "snapshot"))})
}

// fewerQuestion describes the removal of replicas.
func fewerQuestion(plan *api.VolumePlan, replicas uint32) term.Question {
	q := term.Question{Items: plan.ThinnedAlong, Text: fmt.Sprintf("This deletes %s of the groups of %s.",
		counted(int(plan.RemovedReplicas), "replica"), plan.Volume.Name)}
	if replicas == 1 {
		q.Text += " With 1 replica, the volume is lost with any of its disks."
	}
	if len(q.Items) > 0 {
		q.Text += " These volumes share the groups, and keep only the replicas that they are set to:"
	}
	return q
}

// planNotes tells what a change of replicas has meant for other volumes.
func planNotes(plan *api.VolumePlan, name string) (lines []string) {
	add := func(names []string, format string, args ...any) {
		if len(names) > 0 {
			lines = append(lines, fmt.Sprintf(format, args...)+": "+strings.Join(names, ", "))
		}
	}
	add(plan.GetCopiedAlong(), "the new copies take %s in all, and include volumes that share groups with %s",
		units.FormatSize(plan.GetCopyBytes()), name)
	add(plan.GetThinnedAlong(), "volumes that share groups with %s keep only the replicas that they are set to", name)
	add(plan.GetKeptFor(), "some groups of %s keep more replicas for other volumes", name)
	add(plan.GetWeakerAncestors(), "until %s is flattened, it depends on volumes with fewer replicas", name)
	return lines
}

// spellTier is apijson.Tier for people, who might read 6m as months.
func spellTier(seconds int64) string {
	text := apijson.Tier(seconds)
	if minutes := units.Minutes(text); minutes != "" {
		text += " (" + minutes + ")"
	}
	return text
}

// currentSettings returns the requested settings with their current values.
func currentSettings(req *api.SetVolumeRequest, v *api.Volume) (out []string) {
	if req.ReadOnly != nil {
		out = append(out, "read-only="+textfmt.OnOff(v.ReadOnly))
	}
	if req.Replicas != nil {
		out = append(out, fmt.Sprintf("replicas=%d", v.Replicas))
	}
	if req.QuotaBytes != nil {
		out = append(out, "quota="+formatQuota(v.QuotaBytes))
	}
	if req.IopsLimit != nil && v.IopsLimit == 0 {
		out = append(out, "iops=none")
	} else if req.IopsLimit != nil {
		out = append(out, fmt.Sprint("iops=", v.IopsLimit))
	}
	if req.BandwidthLimit != nil {
		out = append(out, "bandwidth="+formatQuota(v.BandwidthLimit))
	}
	if req.TierAfterSeconds != nil {
		out = append(out, "tier="+spellTier(v.TierAfterSeconds))
	}
	return out
}

func formatQuota(bytes int64) string {
	if bytes == 0 {
		return "none"
	}
	return units.FormatSize(bytes)
}

// replicaNote tells how many replicas a volume has, if that is not the number that it is set to.
func replicaNote(v *api.Volume) string {
	count := fmt.Sprintf("%d %s", v.MostReplicas, textfmt.Plural(int(v.MostReplicas), "replica"))
	if v.LeastReplicas != v.MostReplicas {
		count = fmt.Sprintf("%d to %s", v.LeastReplicas, count)
	}
	switch {
	case v.MostReplicas == 0:
		return ""
	case v.LeastReplicas < v.Replicas:
		return count + " so far"
	}
	return count + " in shared groups"
}
