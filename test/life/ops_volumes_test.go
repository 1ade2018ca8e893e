//go:build e2e || system || long

package life

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
)

// Few names and few volumes, so that they meet.
const maxVolumes, maxSnapshots = 5, 4

var volumeNames = []string{"web", "mail", "logs", "home", "base", "test", "db.part"}

// volume picks a live volume that is no standby, and fits all conditions. That of the last step is likeliest, then
// older ones.
func (w *world) volume(d dice, conditions ...func(*volume) bool) *volume {
	some := filter(w.model.live(), isPrimary)
	for _, ok := range conditions {
		some = filter(some, ok)
	}
	if len(some) == 0 {
		return nil
	}
	if v := find(some, func(v *volume) bool { return v.id == w.focus }); v != nil && !d.oneIn(3) {
		return v
	}
	return some[min(d.IntN(len(some)), d.IntN(len(some)))]
}

// preferred is like volume, but mostly picks one for which the operation is delicate, if there is one.
func (w *world) preferred(d dice, delicate func(*volume) bool, conditions ...func(*volume) bool) *volume {
	if v := w.volume(d, append(conditions, delicate)...); v != nil && !d.oneIn(4) {
		return v
	}
	return w.volume(d, conditions...)
}

func (w *world) isClone(v *volume) bool { return w.seen.byID(v.id).Parent != "" }

func isPrimary(v *volume) bool { return !v.standby }
func unlocked(v *volume) bool  { return !v.locked }
func writable(v *volume) bool  { return !v.locked && !v.settings.readOnly }

// newName picks a name for a volume. Now and then it is taken.
func (w *world) newName(d dice) (name string, free bool) {
	names := volumeNames
	if !d.oneIn(8) {
		names = filter(names, func(name string) bool { return w.model.byName(name) == nil })
	}
	if name = pick(d, names...); name == "" {
		name = volumeNames[0]
	}
	return name, w.model.byName(name) == nil
}

func (w *world) roomForVolume() bool {
	return len(w.model.live()) < maxVolumes && len(w.model.volumes) < maxVolumes+2
}

// size is that of one to three chunks, and at times not a whole number of them.
func (d dice) size() int64 {
	return pick[int64](d, 4*mib, 8*mib, 8*mib, 12*mib, 5*mib+4096)
}

// extent picks whole blocks of a disk: a few, many, or all.
func (d dice) extent(size, block int64) (off, n int64) {
	n = min(size, pick(d, block, 16*block, mib, mib+3*block, 4*mib, size))
	off = d.Int64N((size-n)/block+1) * block
	if d.oneIn(3) {
		off -= off % (4 * mib)
	}
	return off, n
}

func (w *world) stamp() uint32 {
	w.stamps++
	return w.stamps
}

func (w *world) hasClones(v *volume) bool {
	return slices.ContainsFunc(w.seen.volumes,
		func(l *listedVolume) bool { return strings.HasPrefix(l.Parent, v.name+"@") })
}

// change plans a write over NBD.
func change(command wire.Command) func(w *world, d dice) *step {
	return func(w *world, d dice) *step {
		v := w.volume(d, writable)
		if v == nil {
			return nil
		}
		block, stamp := int64(w.seen.byID(v.id).BlockSize), uint32(0)
		if command == wire.CmdTrim {
			block = 4096
		} else if command == wire.CmdWrite {
			stamp = w.stamp()
		}
		off, n := d.extent(v.data.size(), block)
		return w.write(v, command, off, n, stamp)
	}
}

func (w *world) write(v *volume, command wire.Command, off, n int64, stamp uint32) *step {
	after := func(im image) image { return im.written(off, n, stamp) }
	return &step{subject: v, isWrite: true, sure: v.settings.quota == 0,
		text: fmt.Sprintf("(nbd) %v %s: %d bytes at %d, %s", command, v.name, n, off, describe(stamp)),
		do: func() error {
			c, err := w.dial(v.name)
			if err != nil {
				return err
			}
			defer c.Close()
			call := &client.Call{Command: command, Off: uint64(off), Bytes: uint64(n)}
			if command == wire.CmdWrite {
				call.Data = after(v.data[0]).bytes(off, n)
			}
			return w.do(c, call)
		},
		does: []effect{all(on(v, func(v *volume) { v.set(v.data.each(after)) }),
			func(m *model) bool { return m.byID(v.id) == nil || isPrimary(m.byID(v.id)) })},
		leaves: []effect{on(v, func(v *volume) { v.set(append(v.data.each(after), v.data...)) })}}
}

// fills completes a step that makes a volume by way of NAME.part, with one of the images.
func (w *world) fills(s *step, name string, images ...image) *step {
	part := name + ".part"
	foreign := w.model.byName(part) != nil
	ours := func(m *model) *volume {
		if foreign {
			return nil
		}
		return m.byName(part)
	}
	for _, im := range images {
		half := content{im, make(image, len(im))}
		s.does = append(s.does, func(m *model) bool {
			v := ours(m)
			if v == nil {
				return adds(name, content{im})(m)
			}
			free := m.byName(name) == nil
			v.name, v.settings = name, nil
			v.set(content{im})
			return free
		})
		s.leaves = append(s.leaves, func(m *model) bool {
			v := ours(m)
			if v == nil {
				return adds(part, half)(m)
			}
			v.settings = nil
			v.set(half)
			return true
		})
	}
	s.breaks = s.does // its settings come last
	s.sure = s.sure && !foreign && w.model.byName(name) == nil
	s.again = func() []string {
		if ours(w.model) != nil {
			return append(slices.Clone(s.args), "--resume")
		}
		return s.args
	}
	return s
}

// setting plans `volume set`. choose returns the argument, and its effect on the settings.
func setting(choose func(d dice, v *volume) (string, func(*settings))) func(w *world, d dice) *step {
	return func(w *world, d dice) *step {
		v := w.volume(d)
		if v == nil {
			return nil
		}
		arg, set := choose(d, v)
		return &step{args: []string{"volume", "set", v.name, arg}, subject: v,
			sure: !v.locked && !(v.restoring && arg == "read-only=on"),
			does: []effect{on(v, func(v *volume) {
				v.settings = new(*v.settings)
				set(v.settings)
			})}}
	}
}

// about plans a command that names a volume, and changes none of its data.
func about(words string, flags ...string) func(w *world, d dice) *step {
	return func(w *world, d dice) *step {
		v := w.volume(d)
		if v == nil {
			return nil
		}
		return &step{args: slices.Concat(strings.Fields(words), []string{v.name}, flags), subject: v,
			cuts: slices.Contains(flags, "--force") || words == "volume release"}
	}
}

var volumeOperations = []operation{
	{name: "(write)", weight: 16, theme: always, plan: change(wire.CmdWrite)},
	{name: "(trim)", weight: 3, theme: always, plan: change(wire.CmdTrim)},
	{name: "(write zeroes)", weight: 2, theme: always, plan: change(wire.CmdWriteZeroes)},
	{name: "(read everything)", weight: 2, theme: always, plan: func(*world, dice) *step {
		return &step{text: "(nbd) read everything", do: func() error { return nil }, does: []effect{forget}}
	}},
	{name: "(connect)", weight: 6, theme: volumes, then: "volume rm --now, volume rm, snapshot rm",
		plan: func(w *world, d dice) *step {
			v := w.preferred(d, func(v *volume) bool { return len(v.snapshots) > 0 }, unlocked)
			if v == nil || len(w.clients) == 2 {
				return nil
			}
			c, export := &nbdClient{volume: v.id}, v.name
			s := pick(d, filter(v.snapshots, func(s *snapshot) bool { return !s.passing() && !s.ghost })...)
			if s != nil && !d.oneIn(4) {
				c.snapshot, export = s.id, v.name+"@"+s.name
			}
			return &step{text: "(nbd) a client connects to " + export + ", and stays", do: func() (err error) {
				if c.Conn, err = w.dial(export); err == nil {
					w.clients = append(w.clients, c)
				}
				return err
			}}
		}},
	{name: "(disconnect)", weight: 3, theme: always, plan: func(w *world, d dice) *step {
		c := pick(d, w.clients...)
		if c == nil {
			return nil
		}
		return &step{text: "(nbd) the client of " + c.Export().Name + " leaves", do: func() error {
			w.disconnect(func(other *nbdClient) bool { return other == c })
			return nil
		}}
	}},

	{name: "volume create", weight: 4, theme: always, plan: func(w *world, d dice) *step {
		if !w.roomForVolume() {
			return nil
		}
		name, free := w.newName(d)
		size := d.size()
		flags := pick(d, "", "", "--replicas 1", "--block-size 4096", "--tier never", "--quota 6M")
		return &step{args: append([]string{"volume", "create", name, fmt.Sprint(size)}, strings.Fields(flags)...),
			sure: free, does: []effect{adds(name, content{make(image, size/sector)})}}
	}},
	{name: "volume import", weight: 3, theme: volumes, plan: func(w *world, d dice) *step {
		if !w.roomForVolume() {
			return nil
		}
		name, _ := w.newName(d)
		im := make(image, d.size()/sector)
		off, n := d.extent(im.size(), sector)
		im = im.written(off, n, w.stamp())
		file := filepath.Join(w.dir, fmt.Sprintf("image-%d.raw", w.stamps))
		w.must(os.WriteFile(file, im.bytes(0, im.size()), 0o600))
		args := append([]string{"volume", "import", file, name}, strings.Fields(pick(d, "", "--template"))...)
		return w.fills(&step{args: args, requests: 6, sure: true}, name, im)
	}},
	{name: "volume rename", weight: 4, theme: volumes, plan: func(w *world, d dice) *step {
		v := w.volume(d)
		if v == nil {
			return nil
		}
		name, free := w.newName(d)
		return &step{args: []string{"volume", "rename", v.name, name}, subject: v,
			sure: free && !v.locked && !w.inUse(v),
			does: []effect{func(m *model) bool {
				other := m.byName(name)
				return on(v, func(v *volume) { v.name = name })(m) && (other == nil || other.id == v.id)
			}}}
	}},
	{name: "volume resize", weight: 5, theme: volumes, plan: func(w *world, d dice) *step {
		v := w.volume(d)
		if v == nil {
			return nil
		}
		size, shrink := d.size(), !d.oneIn(3)
		s := &step{args: []string{"volume", "resize", v.name, fmt.Sprint(size)}, subject: v,
			sure: writable(v) && size > v.data.size(),
			does: []effect{func(m *model) bool {
				now := m.byID(v.id)
				return (now == nil || shrink || size >= now.data.size()) &&
					on(v, func(v *volume) { v.set(v.data.resized(size)) })(m)
			}}}
		if shrink {
			s.args = append(s.args, "--shrink")
		}
		return s
	}},
	{name: "volume set", weight: 10, theme: volumes, plan: setting(func(d dice, v *volume) (string, func(*settings)) {
		switch n := d.IntN(8); {
		case v.settings.readOnly && n < 5:
			return "read-only=off", func(s *settings) { s.readOnly = false }
		case v.settings.quota > 0 && n < 5:
			return "quota=none", func(s *settings) { s.quota = 0 }
		case n < 2:
			return "read-only=on", func(s *settings) { s.readOnly = true }
		case n < 5:
			quota := pick[int64](d, 4*mib, 6*mib, 9*mib)
			return fmt.Sprint("quota=", quota), func(s *settings) { s.quota = quota }
		case n > 5 && v.settings.iops > 0 && v.settings.bandwidth > 0:
			return "iops=none", func(s *settings) { s.iops = 0 }
		case n == 6 && v.settings.tier == 0:
			return "iops=500", func(s *settings) { s.iops = 500 }
		case n == 7 && v.settings.tier == 0:
			return "bandwidth=16M", func(s *settings) { s.bandwidth = 16 * mib }
		case n == 5:
			return "tier=never", func(s *settings) { s.tier = -1 }
		}
		return "tier=default", func(s *settings) { s.tier = 0 }
	})},
	{name: "volume set (schedule)", weight: 2, theme: volumes, plan: func(w *world, d dice) *step {
		if !w.climate.races { // a schedule acts when it pleases
			return nil
		}
		return about("volume set", pick(d, "snapshots=hourly:2", "snapshots=none"))(w, d)
	}},
	{name: "volume set (replicas)", weight: 4, theme: volumes, plan: func(w *world, d dice) *step {
		v := w.volume(d)
		if v == nil || w.climate.nodes < 3 {
			return nil
		}
		n := 4 - w.seen.byID(v.id).Replicas // 1 or 3
		return &step{args: []string{"volume", "set", v.name, fmt.Sprint("replicas=", n)}, subject: v,
			does: []effect{forget}}
	}},
	{name: "volume rm", weight: 5, theme: volumes | full, then: "trash restore, trash empty",
		plan: func(w *world, d dice) *step {
			v := w.preferred(d, func(v *volume) bool { return v.cold })
			if v == nil || len(w.model.live()) == 1 {
				return nil
			}
			return &step{args: []string{"volume", "rm", v.name, "--yes"}, subject: v,
				sure: !v.locked && !w.inUse(v) && !w.hasClones(v) && !w.hasTargets(),
				does: []effect{on(v, func(v *volume) { v.trashed = true })}}
		}},
	{name: "volume rm --now", weight: 5, theme: volumes, plan: func(w *world, d dice) *step {
		v := w.preferred(d, w.inUse)
		if v == nil || len(w.model.live()) == 1 {
			return nil
		}
		return removeNow(v)
	}},
	{name: "trash restore", weight: 4, theme: volumes, plan: func(w *world, d dice) *step {
		v := pick(d, w.model.trash()...)
		if v == nil {
			return nil
		}
		name, _ := w.newName(d)
		return w.untrash(v, name)
	}},
	{name: "trash empty", weight: 3, theme: volumes, plan: func(w *world, d dice) *step {
		one := pick(d, w.model.trash()...)
		if one == nil {
			return nil
		}
		s, whole := &step{args: []string{"trash", "empty", "--yes"}}, d.oneIn(2)
		if !whole {
			s.args, s.subject = append(s.args, w.seen.byID(one.id).Name), one
		}
		each := func(do func(*model, *volume)) []effect {
			return []effect{func(m *model) bool {
				for _, v := range m.trash() {
					if whole || v.id == one.id {
						do(m, v)
					}
				}
				return forget(m)
			}}
		}
		s.does = each(func(m *model, v *volume) { m.remove(v.id) })
		s.leaves = each(func(_ *model, v *volume) { v.optional = whole }) // it deletes those that no clone needs
		return s
	}},
	{name: "detach", weight: 2, theme: volumes, plan: about("detach")},
	{name: "detach --force", weight: 0.5, theme: volumes, plan: about("detach", "--force")},
	{name: "volume release", weight: 1, theme: volumes, plan: about("volume release", "--yes")},
	{name: "volume admit", weight: 0.5, theme: volumes, plan: about("volume admit", "host-b")},
	{name: "volume show", weight: 0.5, theme: volumes, plan: about("volume show")},
	{name: "cache warm", weight: 1, theme: volumes, plan: about("cache warm")},
	{name: "cache drop", weight: 1, theme: volumes, plan: about("cache drop")},
}

func (w *world) untrash(v *volume, name string) *step {
	return &step{args: []string{"trash", "restore", w.seen.byID(v.id).Name, name}, subject: v,
		does: []effect{func(m *model) bool {
			return m.byName(name) == nil && on(v, func(v *volume) { v.trashed, v.name = false, name })(m) && forget(m)
		}}}
}

func removeNow(v *volume) *step {
	return &step{args: []string{"volume", "rm", v.name, "--now", "--yes"}, subject: v,
		does: []effect{func(m *model) bool { m.remove(v.id); return forget(m) }}}
}
