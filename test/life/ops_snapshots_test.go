//go:build e2e || system || long

package life

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
)

// snapshot picks a snapshot of a live volume. Those that the copy of etcd has, or has brought back, come first.
func (w *world) snapshot(d dice) (*volume, *snapshot) {
	delicate := func(s *snapshot) bool {
		return s.ghost || w.saved != nil && slices.ContainsFunc(w.saved.volumes, func(v *volume) bool {
			return find(v.snapshots, func(old *snapshot) bool { return old.id == s.id }) != nil
		})
	}
	if v := w.volume(d, func(v *volume) bool { return find(v.snapshots, delicate) != nil }); v != nil && !d.oneIn(3) {
		return v, pick(d, filter(v.snapshots, delicate)...)
	}
	v := w.volume(d, func(v *volume) bool { return len(v.snapshots) > 0 })
	if v == nil {
		return nil, nil
	}
	return v, pick(d, v.snapshots...)
}

func takes(v *volume, name string, expendable bool) effect {
	return func(m *model) bool {
		v := m.byID(v.id)
		if v == nil {
			return false
		}
		free := v.snapshot(name) == nil
		v.snapshots = append(v.snapshots, &snapshot{name: name, data: v.data, expendable: expendable})
		return free
	}
}

// decode reads what a command has printed with --json.
func (w *world) decode(o *outcome, into any) {
	if err := json.Unmarshal([]byte(o.Stdout), into); err != nil {
		w.fail(falseSuccess, "%v prints %q: %v", o.step, o.Stdout, err)
	}
}

func (w *world) revert(v *volume, to *snapshot) *step {
	grown := func(v *volume) int64 { return max(v.data.size(), to.data.size()) }
	locks := func(size func(*volume) int64) effect {
		return on(v, func(v *volume) {
			v.locked = true
			v.set(slices.Concat(v.data, to.data).resized(size(v)))
		})
	}
	return &step{args: []string{"volume", "revert", v.name + "@" + to.name}, subject: v, requests: 3, usesTier: true,
		sure: !v.settings.readOnly && v.settings.quota == 0 && !w.inUse(v) && !to.ghost && !to.passing() && !v.locked,
		does: []effect{on(v, func(v *volume) {
			v.locked = false
			v.set(to.data.resized(grown(v)))
		})},
		breaks: []effect{locks(grown), locks(func(v *volume) int64 { return v.data.size() })},
		check: func(o *outcome) {
			var said struct{ Kept string }
			w.decode(o, &said)
			_, name, _ := strings.Cut(said.Kept, "@")
			if o.disturbed() || v.locked {
				return
			}
			if kept := w.model.byID(v.id).snapshot(name); kept == nil || v.data.differs(kept.data[0]) != "" {
				w.fail(falseSuccess, "%s does not hold what %s held", said.Kept, v.name)
			}
		}}
}

func abandon(v *volume) *step {
	return &step{args: []string{"volume", "revert", "--abandon", v.name, "--yes"}, subject: v,
		does: []effect{on(v, func(v *volume) { v.locked = false })}}
}

var snapshotOperations = []operation{
	{name: "snapshot create", weight: 10, theme: volumes | cold | etcd, then: "(write), volume clone, (connect)",
		plan: func(w *world, d dice) *step {
			v := w.volume(d, roomy)
			if v == nil {
				return nil
			}
			name, expendable := pick(d, "a", "b", "c", "d", "e", "f"), d.oneIn(5)
			s := &step{args: []string{"snapshot", "create", v.name + "@" + name}, subject: v,
				sure: !v.locked && v.snapshot(name) == nil, does: []effect{takes(v, name, expendable)}}
			if other := w.volume(d, roomy); other != v && d.oneIn(3) {
				s.args = append(s.args, other.name+"@"+name)
				s.does, s.sure = []effect{all(s.does[0], takes(other, name, expendable))},
					false // fails on a slow machine
			}
			if expendable {
				s.args = append(s.args, "--expendable")
			}
			return s
		}},
	{name: "snapshot rm", weight: 6, theme: volumes | etcd, plan: func(w *world, d dice) *step {
		v, one := w.snapshot(d)
		if v == nil {
			return nil
		}
		name := pick(d, one.name, one.name, one.name, "*")
		s := &step{args: []string{"snapshot", "rm", v.name + "@" + name}, subject: v,
			sure: !v.locked && !w.inUse(v) && !one.passing() && !one.ghost && name != "*" && !w.hasTargets(),
			does: []effect{all(on(v, func(v *volume) {
				v.snapshots = filter(v.snapshots, func(s *snapshot) bool { return s.name != name && name != "*" })
			}), forget)}}
		if s.cuts = d.oneIn(4); s.cuts {
			s.args = append(s.args, "--force")
		}
		return s
	}},
	{name: "snapshot rm --dry-run", weight: 1, theme: volumes, plan: func(w *world, d dice) *step {
		v, _ := w.snapshot(d)
		if v == nil {
			return nil
		}
		return &step{args: []string{"snapshot", "rm", v.name + "@*", "--dry-run"}, subject: v}
	}},
	{name: "snapshot diff", weight: 3, theme: volumes, plan: func(w *world, d dice) *step {
		v := w.volume(d, func(v *volume) bool { return len(v.snapshots) > 1 })
		if v == nil {
			return nil
		}
		i := d.IntN(len(v.snapshots) - 1)
		older, newer := v.snapshots[i], pick(d, v.snapshots[i+1:]...)
		return &step{args: []string{"snapshot", "diff", v.name + "@" + older.name, v.name + "@" + newer.name},
			subject: v, check: func(o *outcome) {
				var changes []struct {
					Offset, Length int64
					Zero           bool
				}
				w.decode(o, &changes)
				copied := older.data[0].resized(newer.data.size())
				for _, c := range changes {
					for i := c.Offset / sector; i < min((c.Offset+c.Length)/sector, int64(len(copied))); i++ {
						if copied[i] = newer.data[0][i]; c.Zero {
							copied[i] = 0
						}
					}
				}
				if how := newer.data.differs(copied); how != "" && !older.ghost && !newer.ghost {
					w.fail(falseSuccess, "a copy made from the changes %s", how)
				}
			}}
	}},
	{name: "volume clone", weight: 7, theme: volumes | cold | etcd, then: "tier now, tier recall",
		plan: func(w *world, d dice) *step {
			v, from := w.snapshot(d)
			if !w.roomForVolume() || v == nil {
				return nil
			}
			name, free := w.newName(d)
			s := &step{args: []string{"volume", "clone", v.name + "@" + from.name, name}, subject: v,
				sure: free && !from.ghost && !from.passing() && !w.isClone(v)}
			data := from.data
			if d.oneIn(4) && data.size() < 12*mib {
				s.args, data = append(s.args, "--size", "12M"), data.resized(12*mib)
			}
			s.does = []effect{adds(name, data)}
			return s
		}},
	{name: "volume clone (template)", weight: 4, theme: volumes | etcd, plan: func(w *world, d dice) *step {
		v := w.volume(d, unlocked, func(v *volume) bool { return v.settings.readOnly })
		if !w.roomForVolume() || v == nil {
			return nil
		}
		name, _ := w.newName(d)
		return &step{args: []string{"volume", "clone", v.name, name}, subject: v, does: []effect{func(m *model) bool {
			now := m.byID(v.id)
			return now != nil && adds(name, now.data)(m)
		}}}
	}},
	{name: "volume flatten", weight: 3, theme: volumes | cold, plan: func(w *world, d dice) *step {
		v := w.volume(d, w.isClone)
		if v == nil {
			return nil
		}
		warms := []effect{on(v, func(v *volume) { v.cold = false })}
		return &step{args: []string{"volume", "flatten", v.name}, subject: v, usesTier: true, does: warms,
			leaves: warms,
			check: func(o *outcome) {
				if l := w.seen.byID(v.id); l != nil && l.Parent != "" {
					w.fail(falseSuccess, "%s is still a clone of %s", l.Name, l.Parent)
				}
			}}
	}},
	{name: "volume revert", weight: 7, theme: volumes | cold | full, plan: func(w *world, d dice) *step {
		v, to := w.snapshot(d)
		if v == nil || len(v.snapshots) > maxSnapshots+1 && !v.locked {
			return nil
		}
		return w.revert(v, to)
	}},
	{name: "volume revert --abandon", weight: 5, theme: always, plan: func(w *world, d dice) *step {
		if v := w.volume(d, func(v *volume) bool { return v.locked }); v != nil {
			return abandon(v)
		}
		return nil
	}},
	{name: "snapshot ls", weight: 0.5, theme: volumes, plan: func(w *world, d dice) *step {
		return w.lists([]string{"snapshot", "ls"}, func(v *volume) (ids []string) {
			for _, s := range v.snapshots {
				if !v.trashed && !s.passing() && !s.expendable && !s.ghost {
					ids = append(ids, s.id)
				}
			}
			return ids
		})
	}},
}

// lists plans a command that must print the UUIDs that shown returns.
func (w *world) lists(args []string, shown func(*volume) []string) *step {
	return &step{args: args, sure: true, check: func(o *outcome) {
		for _, v := range w.model.volumes {
			for _, id := range shown(v) {
				if !o.paired && !strings.Contains(o.Stdout, fmt.Sprintf("%q", id)) {
					w.fail(falseSuccess, "%v lacks %s, of volume %s", o.step, id, v.name)
				}
			}
		}
	}}
}
