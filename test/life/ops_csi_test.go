//go:build e2e || system || long

package life

import (
	"fmt"
	"slices"
	"strings"

	"github.com/container-storage-interface/spec/lib/go/csi"
)

// csiCall returns the entry of a call to the controller.
func csiCall(name string, weight float64, plan func(w *world, d dice) *step) operation {
	// Whatever it is asked, a controller may begin to flatten clones.
	warms := func(m *model) bool {
		for _, v := range m.volumes {
			v.cold = false
		}
		return true
	}
	return operation{name: "csi (" + name + ")", weight: weight, theme: claims, costly: true,
		plan: func(w *world, d dice) *step {
			s := plan(w, d)
			if s != nil {
				s.requests, s.does = 6, []effect{all(append(s.does, warms)...)}
			}
			return s
		}}
}

// provisions plans a new claim. Kubernetes never uses a name twice, and repeats a call until it succeeds.
func (w *world) provisions(size int64, from *csi.VolumeContentSource, data func(*model) content) *step {
	name := fmt.Sprint("pvc-", w.stamp())
	size = (size + mib - 1) / mib * mib
	return &step{args: w.csiLine(&csi.CreateVolumeRequest{Name: name, VolumeContentSource: from,
		CapacityRange: &csi.CapacityRange{RequiredBytes: size},
		VolumeCapabilities: []*csi.VolumeCapability{{
			AccessType: &csi.VolumeCapability_Block{Block: &csi.VolumeCapability_BlockVolume{}},
			AccessMode: &csi.VolumeCapability_AccessMode{Mode: csi.VolumeCapability_AccessMode_SINGLE_NODE_WRITER}}}}),
		does: []effect{func(m *model) bool {
			if v := m.byName(name); v != nil {
				v.settings = nil
				return true
			}
			c := data(m)
			return c != nil && adds(name, c.resized(size))(m)
		}}}
}

// ensures is like takes, for a call that also succeeds if it is repeated.
func ensures(v *volume, name string) effect {
	return func(m *model) bool {
		return m.byID(v.id) != nil && m.byID(v.id).snapshot(name) != nil || takes(v, name, false)(m)
	}
}

func drops(v *volume, gone *snapshot) effect {
	return on(v, func(v *volume) {
		v.snapshots = filter(v.snapshots, func(s *snapshot) bool { return s.id != gone.id || v.trashed })
	})
}

func roomy(v *volume) bool { return len(v.snapshots) < maxSnapshots }

func groupMember(v *volume) *snapshot {
	return find(v.snapshots, func(s *snapshot) bool { return strings.HasPrefix(s.name, "groupsnapshot-") })
}

var csiOperations = []operation{
	csiCall("create", 4, func(w *world, d dice) *step {
		if !w.roomForVolume() {
			return nil
		}
		s := w.provisions(d.size(), nil, func(*model) content { return content{{}} })
		s.sure = true
		return s
	}),
	csiCall("restore", 10, func(w *world, d dice) *step {
		v, from := w.snapshot(d)
		if !w.roomForVolume() || v == nil {
			return nil
		}
		s := w.provisions(max(d.size(), from.data.size()),
			&csi.VolumeContentSource{Type: &csi.VolumeContentSource_Snapshot{
				Snapshot: &csi.VolumeContentSource_SnapshotSource{SnapshotId: v.id + "@" + from.id}}},
			func(*model) content { return from.data })
		s.subject, s.sure = v, !from.ghost && !from.passing() && !w.isClone(v)
		return s
	}),
	csiCall("clone", 10, func(w *world, d dice) *step {
		v := w.volume(d)
		if !w.roomForVolume() || v == nil {
			return nil
		}
		s := w.provisions(v.data.size(), &csi.VolumeContentSource{Type: &csi.VolumeContentSource_Volume{
			Volume: &csi.VolumeContentSource_VolumeSource{VolumeId: v.id}}},
			func(m *model) content { return heldBy([]*model{m}, v.id) })
		s.subject, s.sure = v, !v.locked && !w.isClone(v)
		return s
	}),
	csiCall("expand", 5, func(w *world, d dice) *step {
		const size = 12 * mib
		v := w.volume(d, func(v *volume) bool { return v.data.size() < size })
		if v == nil {
			return nil
		}
		return &step{subject: v, sure: writable(v),
			args: w.csiLine(&csi.ControllerExpandVolumeRequest{VolumeId: v.id,
				CapacityRange: &csi.CapacityRange{RequiredBytes: size}}),
			does: []effect{on(v, func(v *volume) { v.set(v.data.resized(size)) })}}
	}),
	csiCall("delete", 12, func(w *world, d dice) *step {
		v := w.preferred(d, w.hasClones)
		if v == nil || len(w.model.live()) == 1 {
			return nil
		}
		return &step{args: w.csiLine(&csi.DeleteVolumeRequest{VolumeId: v.id}), subject: v,
			sure: !v.locked && !w.inUse(v) && !w.hasTargets() && len(v.snapshots) == 0,
			does: []effect{on(v, func(v *volume) { v.trashed = true }), forget},
			check: func(o *outcome) {
				ofKubernetes := func(s *snapshot) bool { return strings.Contains(s.name, "snapshot-") && !s.ghost }
				if !o.paired && slices.ContainsFunc(v.snapshots, ofKubernetes) {
					w.fail(falseSuccess, "%s has gone to the trash with a snapshot of Kubernetes", v.name)
				}
			}}
	}),
	csiCall("snapshot", 8, func(w *world, d dice) *step {
		v := w.volume(d, roomy)
		if v == nil {
			return nil
		}
		name := fmt.Sprint("snapshot-", w.stamp())
		return &step{args: w.csiLine(&csi.CreateSnapshotRequest{Name: name, SourceVolumeId: v.id}), subject: v,
			sure: !v.locked, does: []effect{ensures(v, name)}}
	}),
	csiCall("delete snapshot", 10, func(w *world, d dice) *step {
		v, s := w.snapshot(d)
		if v == nil {
			return nil
		}
		return &step{args: w.csiLine(&csi.DeleteSnapshotRequest{SnapshotId: v.id + "@" + s.id}), subject: v,
			sure: !v.locked && !w.inUse(v) && !s.passing() && !s.ghost && !w.hasTargets(),
			does: []effect{drops(v, s), forget}}
	}),
	csiCall("group snapshot", 8, func(w *world, d dice) *step {
		a := w.volume(d, roomy)
		b := w.volume(d, roomy, func(v *volume) bool { return v != a })
		if b == nil {
			return nil
		}
		name := fmt.Sprint("groupsnapshot-", w.stamp())
		return &step{subject: a, does: []effect{ensures(a, name), ensures(b, name)},
			args: w.csiLine(&csi.CreateVolumeGroupSnapshotRequest{Name: name, SourceVolumeIds: []string{a.id, b.id}})}
	}),
	csiCall("delete group snapshot", 10, func(w *world, d dice) *step {
		first := w.volume(d, func(v *volume) bool { return groupMember(v) != nil })
		if first == nil {
			return nil
		}
		r := &csi.DeleteVolumeGroupSnapshotRequest{GroupSnapshotId: groupMember(first).name}
		s := &step{subject: first, does: []effect{forget}}
		for _, v := range w.model.volumes {
			if member := v.snapshot(r.GroupSnapshotId); member != nil {
				r.SnapshotIds = append(r.SnapshotIds, v.id+"@"+member.id)
				s.does, s.breaks = append(s.does, drops(v, member)), append(s.breaks, drops(v, member))
			}
		}
		s.args = w.csiLine(r)
		return s
	}),
}
