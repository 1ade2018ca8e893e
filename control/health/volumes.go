package health

import (
	"fmt"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

// fitProblem warns of volumes that are larger than all disks together. Volumes take space only as they are
// written, so everything works until the disks are full. There is no warning if cold data are tiered, or
// while a node or a disk is down, because the repair will add room.
func fitProblem(volumes []*api.Volume, nodes []*api.Node) []*api.Problem {
	if api.Tiered(nodes) || slices.ContainsFunc(nodes, lacksSpace) {
		return nil
	}
	var what string
	more := 0
	for _, v := range volumes {
		switch room, known := api.RoomForData(nodes, int(v.Replicas)); {
		case !known || v.SizeBytes <= room || int(v.Replicas) > len(nodes):
		case what == "":
			what = fmt.Sprintf("volume %s cannot fit: it has %s, and all disks have room for %s with %d %s", v.Name,
				units.FormatSize(v.SizeBytes), units.FormatSize(room), v.Replicas,
				textfmt.Plural(int(v.Replicas), "replica"))
		default:
			more++
		}
	}
	if what == "" {
		return nil
	}
	if more > 0 {
		what += fmt.Sprintf("; nor can %d more", more)
	}
	return []*api.Problem{{Code: api.ProblemVolumeTooLarge, Severity: api.SeverityWarning, What: what,
		Remedy: "writes are refused once the disks are full: add disks or nodes before that, or a --tier for cold data"}}
}

// lacksSpace reports whether a node offers less room than it will after a repair.
func lacksSpace(n *api.Node) bool {
	return !n.Alive || n.MissingReplicas > 0 ||
		slices.ContainsFunc(n.Disks, func(d *api.Disk) bool { return d.Failed || Suspended(d) })
}

// ReplicateAll is the command that gives all volumes three replicas.
const ReplicateAll = "`firn volume set '*' replicas=3`"

// singleCopies reports volumes with a single replica, if there are enough nodes for three.
func singleCopies(volumes []*api.Volume, nodes []*api.Node) []*api.Problem {
	up := 0
	for _, n := range nodes {
		if n.Alive && !n.Draining {
			up++
		}
	}
	single := slices.DeleteFunc(slices.Clone(volumes),
		func(v *api.Volume) bool { return max(v.Replicas, v.LeastReplicas) > 1 })
	if up < 3 || len(single) == 0 {
		return nil
	}
	what := fmt.Sprintf("volume %s has 1 replica and is lost with its disk", single[0].Name)
	if more := len(single) - 1; more > 0 {
		what += fmt.Sprintf("; so %s %d more", map[bool]string{true: "is", false: "are"}[more == 1], more)
	}
	return []*api.Problem{{Code: api.ProblemVolumeSingleReplica, Severity: api.SeverityWarning, What: what,
		Remedy: fmt.Sprintf("`firn volume set %s replicas=3` adds two while it is in use; %s does so for all",
			single[0].Name, ReplicateAll)}}
}

// lostVolumes reports the volumes with a group whose replicas are all lost, and returns the other volumes.
func lostVolumes(volumes []*api.Volume, groups []meta.GroupMeta) (out []*api.Problem, others []*api.Volume) {
	gone := map[uint64]bool{}
	for _, g := range groups {
		gone[uint64(g.ID)] = len(g.Replicas) > 0 &&
			!slices.ContainsFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return !r.Lost })
	}
	for _, v := range volumes {
		if !slices.ContainsFunc(v.Groups, func(g uint64) bool { return gone[g] }) {
			others = append(others, v)
			continue
		}
		out = append(out, &api.Problem{Code: api.ProblemVolumeLost, Severity: api.SeverityError,
			What:   fmt.Sprintf("volume %s is lost: some of its groups have no replica left", v.Name),
			Remedy: fmt.Sprintf("restore it from a backup, and remove what is left with `firn volume rm %s`", v.Name)})
	}
	return out, others
}

// lackingReplicas reports volumes that have fewer replicas than they ask for, after a change of that number or a
// rescue.
func lackingReplicas(volumes []*api.Volume, nodes []*api.Node) (out []*api.Problem) {
	for _, enoughNodes := range []bool{false, true} {
		short := slices.DeleteFunc(slices.Clone(volumes), func(v *api.Volume) bool {
			return v.LeastReplicas == 0 || v.LeastReplicas >= v.Replicas ||
				enoughNodes != (int(v.Replicas) <= len(nodes))
		})
		if len(short) == 0 {
			continue
		}
		v := short[0]
		p := &api.Problem{Code: api.ProblemVolumeLacksNodes, Severity: api.SeverityError,
			What:   fmt.Sprintf("volume %s has only %d of its %d replicas", v.Name, v.LeastReplicas, v.Replicas),
			Remedy: fmt.Sprintf("add machines: the others are made once there are %d nodes", v.Replicas)}
		if len(short) > 1 {
			p.What += fmt.Sprintf("; %d volumes lack some", len(short))
		}
		if enoughNodes {
			p.Code = api.ProblemVolumeLacksReplicas
			p.Remedy = "stop no machine until the others are made; `firn status` shows how far that is. Each needs a node that is up, has room and is not being drained"
		}
		out = append(out, p)
	}
	return out
}

func quotaProblems(volumes []*api.Volume) (out []*api.Problem) {
	for _, v := range volumes {
		if !v.NearQuota() {
			continue
		}
		out = append(out, &api.Problem{Code: api.ProblemVolumeNearQuota, Severity: api.SeverityWarning,
			What: fmt.Sprintf("volume %s uses %s of its quota of %s; at that, it takes no new data", v.Name,
				units.FormatSize(v.OwnBytes()), units.FormatSize(v.QuotaBytes)),
			Remedy: fmt.Sprintf("trim or delete data in it, or raise the quota: `firn volume set %s quota=SIZE`",
				v.Name)})
	}
	return out
}

// Revert is a volume that a revert has locked. Volume.Revert is not nil.
type Revert struct {
	Volume meta.VolumeMeta
	// To is the name of the snapshot, and Remedy lists the commands that unlock the volume.
	To, Remedy string
}

// revertProblems reports the volumes that a revert has locked (O3).
func revertProblems(reverts []Revert) (out []*api.Problem) {
	for _, r := range reverts {
		v := r.Volume
		out = append(out, &api.Problem{Code: api.ProblemRevertUnfinished, Severity: api.SeverityError,
			What: fmt.Sprintf("volume %s is locked: its revert to %s is unfinished, at %s of %s", v.Name,
				r.To, units.FormatSize(v.Revert.DoneBytes), units.FormatSize(v.SizeBytes)),
			Remedy: r.Remedy})
	}
	return out
}

// Schedule is a volume that has a schedule of snapshots.
type Schedule struct {
	Volume    meta.VolumeMeta
	Snapshots meta.SnapshotsMeta
	// Owned says that a gateway has the volume.
	Owned bool
}

// scheduleProblems reports volumes whose scheduled snapshots are overdue.
func scheduleProblems(schedules []Schedule, now time.Time) (out []*api.Problem) {
	for _, s := range schedules {
		v := s.Volume
		plan, late := s.Snapshots.Overdue(v, s.Owned, now)
		if plan == "" {
			continue
		}
		p := &api.Problem{Code: api.ProblemSnapshotOverdue, Severity: api.SeverityWarning,
			What:   fmt.Sprintf("the %s snapshot of volume %s is overdue", plan, v.Name),
			Remedy: fmt.Sprintf("take one with `firn snapshot create %s@now`, which says what is in the way", v.Name)}
		if late > 0 {
			p.What += fmt.Sprintf(" by %v", late.Round(time.Minute))
		}
		if failure := s.Snapshots.Tended.Failure; failure != "" {
			p.What += ": " + failure
			p.Remedy = "the schedule goes on by itself once that is out of the way"
		}
		out = append(out, p)
	}
	return out
}

// expendProblem warns that snapshots are being removed to make room, unless next is empty.
func expendProblem(next string) []*api.Problem {
	if next == "" {
		return nil
	}
	return []*api.Problem{{Code: api.ProblemSnapshotsExpended, Severity: api.SeverityWarning,
		What: fmt.Sprintf("a disk is nearly full, so expendable snapshots are removed, oldest first: %s is next",
			next),
		Remedy: "to keep them, give Firn more room, or remove what is not needed"}}
}
