//go:build e2e || system || long

package life

import (
	"maps"
	"slices"
	"strings"
)

// model is what the cluster should hold: its volumes, those in the trash included, oldest first.
type model struct {
	volumes []*volume
	rules   map[rule]bool
	quotas  map[string]int64 // by pattern
}

func newModel() *model { return &model{rules: map[rule]bool{}, quotas: map[string]int64{}} }

// volume is a volume or a clone. A clone is simply a copy: if Firn loses its parent, reading it shows that.
type volume struct {
	id        string // "" until the volume has been listed
	name      string
	follows   string // the volume at the other site, if this one was made as its standby
	data      content
	left      content   // what it held when it last became a standby
	settings  *settings // nil: whatever is listed next
	snapshots []*snapshot
	trashed   bool
	locked    bool // by an unfinished revert
	standby   bool // data is what was read last; judgeStandbys compares it
	restoring bool // it still reads from a backup
	cold      bool // all of it has moved to the tier, and nothing was written since
	optional  bool // the step may have deleted it
	checked   bool // data has been compared since it last changed
}

type settings struct {
	readOnly        bool
	quota           int64
	tier            int64 // seconds, or -1 for never
	iops, bandwidth int64
}

type snapshot struct {
	id         string // "" until the snapshot has been listed
	name       string
	data       content
	expendable bool
	ghost      bool // removed, but listed again by a restored etcd: reading it may fail
	checked    bool
}

// effect changes a model as a command does. It returns false if the command must be refused in that state.
type effect func(*model) bool

func nothing(*model) bool { return true }

// on returns the effect of a change to v. A volume is known by its UUID, whatever it is called by then (O4).
func on(v *volume, change func(*volume)) effect {
	return func(m *model) bool {
		if now := m.byID(v.id); now != nil {
			change(now)
		}
		return true
	}
}

// adds returns the effect of making a volume.
func adds(name string, data content) effect {
	return func(m *model) bool {
		free := m.byName(name) == nil
		m.volumes = append(m.volumes, &volume{name: name, data: data})
		return free
	}
}

// all joins effects.
func all(effects ...effect) effect {
	return func(m *model) bool {
		return !slices.ContainsFunc(effects, func(e effect) bool { return !e(m) })
	}
}

func (m *model) clone() *model {
	out := &model{rules: maps.Clone(m.rules), quotas: maps.Clone(m.quotas)}
	for _, v := range m.volumes {
		c := *v
		c.snapshots = nil
		for _, s := range v.snapshots {
			c.snapshots = append(c.snapshots, new(*s))
		}
		out.volumes = append(out.volumes, &c)
	}
	return out
}

func (m *model) byID(id string) *volume {
	return find(m.volumes, func(v *volume) bool { return v.id == id })
}

func (m *model) byName(name string) *volume {
	return find(m.volumes, func(v *volume) bool { return !v.trashed && v.name == name })
}

func (m *model) live() []*volume {
	return filter(m.volumes, func(v *volume) bool { return !v.trashed })
}

func (m *model) trash() []*volume {
	return filter(m.volumes, func(v *volume) bool { return v.trashed })
}

func (m *model) remove(id string) {
	m.volumes = filter(m.volumes, func(v *volume) bool { return v.id != id })
}

func (v *volume) set(data content) { v.data, v.checked, v.cold = data, false, false }

func (v *volume) snapshot(name string) *snapshot {
	return find(v.snapshots, func(s *snapshot) bool { return s.name == name })
}

// passing reports whether Firn takes and removes such a snapshot by itself.
func (s *snapshot) passing() bool {
	return slices.ContainsFunc([]string{"backup-", "hourly-", "template-", "recovered-", "for-pvc-"},
		func(prefix string) bool { return strings.HasPrefix(s.name, prefix) })
}

func find[T any](list []*T, ok func(*T) bool) *T {
	if i := slices.IndexFunc(list, ok); i >= 0 {
		return list[i]
	}
	return nil
}

func filter[T any](list []T, ok func(T) bool) []T {
	return slices.DeleteFunc(slices.Clone(list), func(x T) bool { return !ok(x) })
}
