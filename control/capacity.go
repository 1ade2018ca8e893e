package control

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/health"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
)

// writePercent is how far a revert or a flatten may plan to fill a disk: a little less than where new data is
// refused, since the log needs room too.
const writePercent = api.KeepPercent - 1

// capacityView is what the catalog and the nodes say about the disks at one moment. Commands consult it
// before they begin to write or copy (O5). It reserves nothing: clients may take the room meanwhile.
type capacityView struct {
	nodes  []*api.Node
	groups []meta.GroupMeta
	nodeReports
}

func (s *Server) capacity(ctx context.Context) (r capacityView, err error) {
	if r.groups, err = meta.ListGroups(ctx, s.store); err != nil {
		return r, err
	}
	// A node that is merely slow would otherwise count as having room.
	silent := func(n *api.Node) bool { return r.served.Reachable[block.NodeID(n.Id)] && !n.Answered }
	for try := 1; ; try++ {
		r.nodes, r.nodeReports, _, err = s.wellness(ctx, r.groups)
		if err != nil || try == settleTries || !slices.ContainsFunc(r.nodes, silent) {
			return r, err
		}
		select {
		case <-time.After(settlePause):
		case <-ctx.Done():
			return r, nil
		}
	}
}

// disk returns what a node reports about a disk, or nil if it has not.
func (r *capacityView) disk(node block.NodeID, id block.DiskID) *api.Disk {
	for _, n := range r.nodes {
		for _, d := range n.Disks {
			if n.Id == uint32(node) && n.Answered && d.Id == id.String() && !d.Failed {
				return d
			}
		}
	}
	return nil
}

// freeUpTo returns how much more data fits on a disk below a watermark. What the log holds counts as free, since
// the next checkpoints release it.
func freeUpTo(d *api.Disk, percent int64) int64 {
	return max(0, d.RoomBytes/100*percent-d.LiveBytes)
}

// advice lists the ways to get room on the disks.
const advice = "remove snapshots or volumes that are not needed, empty the trash, or add room (" + health.MoreSpace + ")"

// admits returns an error of kind NoSpace if the volume's quota or a disk lacks the room for cost. what names the
// work, such as "the revert".
func (r *capacityView) admits(v meta.VolumeMeta, what string, cost cluster.Cost) error {
	// Overwrites are taken even beyond the quota. Cold data does not count.
	hot := cost.Untouched
	if shown := r.usage(v); shown.UsedBytes != nil {
		hot = min(hot, shown.OwnBytes())
	}
	if after := hot + cost.Written; v.QuotaBytes > 0 && cost.Fresh > 0 && after > v.QuotaBytes {
		return block.Errorf(block.NoSpace,
			"after %s, volume %q would hold %s, and its quota is %s: raise that with `firn volume set %s quota=%dM`",
			what, v.Name, units.FormatSize(after), units.FormatSize(v.QuotaBytes), v.Name, (after+1<<20-1)>>20)
	}
	if r.tierWorks() && v.TierAfter != meta.TierNever {
		return nil // a disk that fills up moves its oldest data to the object store
	}
	need := map[meta.ReplicaLocation]int64{}
	for _, g := range r.groups {
		for _, m := range g.Replicas {
			if !m.Dead() && (g.Members() == 1 || !health.Suspended(r.disk(m.Node, m.Disk))) {
				need[meta.ReplicaLocation{Node: m.Node, Disk: m.Disk}] += cost.Added[g.ID]
			}
		}
	}
	if lack := r.lacks(need, writePercent); lack != "" {
		return block.Errorf(block.NoSpace, "%s of volume %q needs %s: %s", what, v.Name, lack, advice)
	}
	return nil
}

// lacks describes the disk that is furthest from having the room that is needed on it, or returns "". It skips disks
// without a report, as leaders do (S7).
func (r *capacityView) lacks(need map[meta.ReplicaLocation]int64, percent int64) (text string) {
	worst := int64(0)
	byDisk := func(a, b meta.ReplicaLocation) int { return slices.Compare(a.Disk[:], b.Disk[:]) }
	for _, at := range slices.SortedFunc(maps.Keys(need), byDisk) {
		if d := r.disk(at.Node, at.Disk); d != nil && need[at]-freeUpTo(d, percent) > worst {
			worst = need[at] - freeUpTo(d, percent)
			text = fmt.Sprintf("%s on disk %s of node %d, which has room for %s until it is %d %% full",
				units.FormatSize(need[at]), d.Id, at.Node, units.FormatSize(freeUpTo(d, percent)), percent)
		}
	}
	return text
}

// usage returns a volume with nothing but the space that it uses.
func (r *capacityView) usage(v meta.VolumeMeta) *api.Volume {
	shown := &api.Volume{Id: v.ID.String()}
	for _, g := range v.Groups() {
		shown.Groups = append(shown.Groups, uint64(g))
	}
	r.addUsage(shown)
	return shown
}

// tierWorks reports whether the nodes have an object store, and no trouble with it.
func (r *capacityView) tierWorks() bool {
	return api.Tiered(r.nodes) && !slices.ContainsFunc(r.nodes,
		func(n *api.Node) bool { return n.Tier != nil && (n.Tier.Url == "" || n.Tier.Problem != "") })
}

// lostOf returns the ranges of these volumes and their snapshots that the object store is known to have lost.
func (w *nodeReports) lostOf(volumes []meta.VolumeMeta) (out []cluster.Range) {
	for _, l := range w.cold.lost {
		if slices.ContainsFunc(volumes, func(v meta.VolumeMeta) bool { return v.ID == l.Volume }) {
			out = append(out, cluster.Range{Offset: l.Offset, Bytes: l.Bytes})
		}
	}
	return out
}

// doubts returns the ranges of these volumes that may be unreadable: the lost ones, or everything if they have cold
// data and the object store has trouble.
func (r *capacityView) doubts(volumes []meta.VolumeMeta) []cluster.Range {
	out := r.lostOf(volumes)
	cold := func(v meta.VolumeMeta) bool { return r.cold.bytes[v.ID] > 0 }
	if !r.tierWorks() && slices.ContainsFunc(volumes, cold) {
		out = append(out, cluster.Range{Bytes: meta.MaxVolumeBytes})
	}
	return out
}
