//go:build e2e || system || long

package life

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"firn.io/firn/test/process"
)

func (w *world) listedBackups() []*backup {
	return filter(w.backups, func(b *backup) bool { return b.listed })
}

// allWhole reports whether all backups that a volume has or had are whole.
func (w *world) allWhole(volume string) bool {
	return !slices.ContainsFunc(w.backups, func(b *backup) bool { return b.volume == volume && b.condition != whole })
}

// someBackup picks a listed backup, mostly the newest.
func (w *world) someBackup(d dice) *backup {
	all := w.listedBackups()
	if len(all) > 0 && !d.oneIn(3) {
		return all[len(all)-1]
	}
	return pick(d, all...)
}

// reportedBackup is a backup as commands print it.
type reportedBackup struct{ ID string }

// confirm checks a backup that a command has reported as made.
func (w *world) confirm(o *outcome, r reportedBackup) *backup {
	b := find(w.backups, func(b *backup) bool { return b.id == r.ID })
	switch {
	case b == nil:
		w.report(badBackup, "the store has no manifest of %s", r.ID)
	case o.paired && !b.listed: // the other step has removed it
	case !b.listed || b.condition == broken || b.condition == rotten && slices.Contains(o.args, "--full"):
		w.report(badBackup, "%v", b)
	default:
		if b.known = !o.disturbed(); b.known && b.covered != "" && w.allWhole(b.volume) {
			w.report(deadWeight, "%v names %s", b, b.covered)
		}
	}
	return b
}

// restores plans a restore: of the newest backup of a volume, or of the newest by a date. use completes the step
// with the images that it may give. got returns what it has given, or nil if that is gone again.
func (w *world) restores(d dice, use func(s *step, images []image) (got func() image)) *step {
	chosen := w.someBackup(d)
	if chosen == nil {
		return nil
	}
	all := filter(w.backups, func(b *backup) bool { return b.volume == chosen.volume })
	due := filter(all, func(b *backup) bool { return b.listed || b.lost && b.known })
	s := &step{args: []string{"restore", w.store.url(backupPrefix), chosen.volume}, requests: 14,
		subject: w.model.byID(chosen.volume)}
	newest := due[len(due)-1]
	if !slices.ContainsFunc(w.backups, func(b *backup) bool {
		return b.name == newest.name &&
			b.volume != newest.volume
	}) &&
		d.oneIn(2) {
		s.args[2] = newest.name
	}
	exact, dated := true, d.oneIn(4)
	if dated {
		s.args, newest = append(s.args, "--at", chosen.taken.Format(time.RFC3339)), chosen
		// Dates choose exactly only while they are in order.
		exact = !slices.ContainsFunc(all, func(b *backup) bool {
			return b != chosen && b.step >= chosen.step && !b.taken.After(chosen.taken) ||
				b.taken.After(time.Now()) || b.step < chosen.step && b.taken.After(chosen.taken)
		})
	}
	tied := filter(due, func(b *backup) bool { return b.step == newest.step })
	s.sure = exact && len(tied) == 1 && newest.listed && newest.condition == whole &&
		!slices.ContainsFunc(all, func(b *backup) bool { return b.step > newest.step && b.condition != whole })
	var images []image
	for _, b := range all {
		images = append(images, b.data...)
	}
	if s.subject != nil {
		images = append(images, s.subject.data...) // a backup that runs meanwhile
	}
	got := use(s, images)
	s.check = func(o *outcome) {
		im := got()
		holds := func(b *backup) bool { return b.data.differs(im) == "" }
		switch {
		case im == nil || slices.ContainsFunc(tied, holds):
		case !dated && slices.ContainsFunc(all, func(b *backup) bool { return b.step > newest.step && holds(b) }):
			// Its removal broke off.
		case !slices.ContainsFunc(images, func(other image) bool { return slices.Equal(other, im) }):
			w.fail(wrongData, "what is restored %s", newest.data.differs(im))
		case !exact || o.paired || o.broke:
		case o.slow && (newest.lost || o.lied):
		case o.lied && (!newest.known || o.Stderr != ""): // only the cluster can know that a listing lacks it
		case newest.condition != whole && o.Stderr != "":
		default:
			w.report(staleRestore, "it is not %v", newest)
		}
	}
	return s
}

func restoresVolume(flags ...string) func(*world, dice) *step {
	return func(w *world, d dice) *step {
		if !w.roomForVolume() {
			return nil
		}
		name, _ := w.newName(d)
		return w.restores(d, func(s *step, images []image) func() image {
			s.args = slices.Concat(s.args, []string{"--name", name}, flags)
			w.fills(s, name, images...)
			return func() image {
				if v := w.model.byName(name); v != nil {
					return v.data[0]
				}
				return nil
			}
		})
	}
}

// salvages plans a restore that goes past damage. It must give the backup's data, but for the holes that it lists.
func salvages(w *world, d dice) *step {
	b := pick(d, filter(w.listedBackups(), func(b *backup) bool { return b.condition != whole })...)
	if b == nil {
		return nil
	}
	s := &step{args: []string{"restore", w.store.url(backupPrefix), b.id, "--salvage"}, requests: 14}
	file := w.toFile(s)
	s.check = func(o *outcome) {
		var said struct {
			Holes []struct {
				Offset int64 `json:"offset_bytes"`
				Length int64 `json:"length_bytes"`
			}
		}
		w.decode(o, &said)
		want := b.data
		for _, h := range said.Holes {
			want = want.each(func(im image) image { return im.written(h.Offset, h.Length, 0) })
		}
		if how := want.differs(w.readFile(file)); how != "" {
			w.fail(wrongData, "what is salvaged %s, with the holes %v", how, said.Holes)
		}
	}
	s.failed = func(o *outcome) {
		if !o.broke && strings.Contains(o.Stdout, `"holes"`) {
			s.check(o)
		}
	}
	return s
}

// serves plans reading a backup where it lies. A damaged one may fail, but never gives wrong data.
func serves(w *world, d dice) *step {
	b := w.someBackup(d)
	if b == nil {
		return nil
	}
	args := []string{"backup", "serve", w.store.url(backupPrefix), b.id, "--listen", process.Addr(w.t)}
	return &step{text: "firn " + strings.Join(args, " "), sure: b.condition == whole && !w.damaged, do: func() error {
		c := w.launch(newGate(), args)
		defer func() {
			if c.Stop(*patience); w.wait(c).Exit == 0 && c.gate.changes() > 0 {
				w.report(backupHarmed, "backup serve has written to the store")
			}
		}()
		w.await(stuck, func() string {
			if c.running() && !strings.Contains(c.stdout.String(), "\n}\n") {
				return "backup serve is not ready"
			}
			return ""
		})
		got, err := w.readFrom(args[len(args)-1], b.name)
		if err != nil {
			return fmt.Errorf("%w: %s", err, &c.stderr)
		}
		if how := b.data.differs(got); how != "" {
			w.fail(wrongData, "as it is served, %v %s", b, how)
		}
		return nil
	}}
}

// prunes plans a prune. mayGo tells which of the good backups that have a successor it may remove.
func prunes(mayGo func(w *world, b *backup) bool, flags ...string) func(*world, dice) *step {
	return func(w *world, d dice) *step {
		if len(w.backups) == 0 {
			return nil
		}
		before, now := w.store.below(backupPrefix), slices.Contains(flags, "--now")
		return &step{args: slices.Concat([]string{"backup", "prune", w.store.url(backupPrefix), "--keep",
			pick(d, "1d", "7d,4w", "1h")}, flags), requests: 16,
			unlists: func(b *backup) bool { return (b.listed || now) && w.succeeded(b) && mayGo(w, b) },
			graces:  !now,
			check: func(o *outcome) {
				if slices.Contains(flags, "--dry-run") && !o.paired &&
					w.climate.themes&sites == 0 && // there, the gateways write too
					!maps.Equal(before, w.store.below(backupPrefix)) {
					w.report(falseSuccess, "a dry run has changed the store")
				}
			}}
	}
}

var backupOperations = []operation{
	{name: "backup", weight: 26, theme: backups, then: "(write), (damage a backup)",
		plan: func(w *world, d dice) *step {
			v := w.volume(d)
			if v == nil {
				return nil
			}
			flags := strings.Fields(pick(d, "", "", "", "", "--every 1d", "--full"))
			s := &step{args: append([]string{"backup", v.name, w.store.url(backupPrefix)}, flags...), subject: v,
				requests: 24, sure: !v.locked && !w.damaged && (len(w.backups) == 0 || len(w.listedBackups()) > 0),
				check: func(o *outcome) {
					var r reportedBackup
					w.decode(o, &r)
					w.confirm(o, r)
				}}
			if d.oneIn(5) {
				s.skew = pick(d, 400*day, -400*day, -3*day)
			}
			return s
		}},
	{name: "backup --all", weight: 3, theme: backups, plan: func(w *world, d dice) *step {
		if w.ballast {
			return nil
		}
		live := filter(w.model.live(), isPrimary)
		return &step{args: []string{"backup", "--all", w.store.url(backupPrefix)}, requests: 40,
			check: func(o *outcome) {
				var reported []reportedBackup
				w.decode(o, &reported)
				made := map[string]bool{}
				for _, r := range reported {
					if b := w.confirm(o, r); b != nil {
						made[b.volume] = true
					}
				}
				for _, v := range live {
					if !made[v.id] && !o.paired && !strings.Contains(o.Stderr, v.name) {
						w.report(leftOut, "%s", v.name)
					}
				}
			}}
	}},
	{name: "restore", weight: 4, theme: backups, plan: restoresVolume()},
	{name: "restore --replicas", weight: 1, theme: backups, plan: restoresVolume("--replicas", "1")},
	{name: "restore --to --salvage", weight: 1, theme: backups, plan: salvages},
	{name: "restore --to", weight: 9, theme: backups, plan: func(w *world, d dice) *step {
		return w.restores(d, func(s *step, _ []image) func() image {
			file := w.toFile(s)
			return func() image { return w.readFile(file) }
		})
	}},
	{name: "backup serve", weight: 3, theme: backups, plan: serves},
	{name: "backup verify", weight: 7, theme: backups, plan: func(w *world, d dice) *step {
		lost := find(w.backups, func(b *backup) bool { return b.lost && b.known })
		bad := find(w.backups, func(b *backup) bool { return b.listed && b.condition != whole })
		return &step{args: []string{"backup", "verify", w.store.url(backupPrefix)}, requests: 10,
			sure: len(w.listedBackups()) > 0 && bad == nil && !w.damaged && !w.hasBroken("backup"),
			check: func(o *outcome) {
				switch {
				case o.disturbed():
				case bad != nil:
					w.report(falseVerdict, "%v is damaged", bad)
				case lost != nil && !o.slow:
					w.report(falseVerdict, "%v is lost", lost)
				case len(w.backups) == 0:
					w.report(emptyVerdict, "the store has no backup")
				}
			},
			failed: func(o *outcome) {
				if lost != nil && !o.disturbed() && !o.slow && !w.complains(w.model.byID(lost.volume), "backup") {
					w.report(falseHealth, "verify has run, and %v is lost", lost)
				}
			}}
	}},
	{name: "backup ls", weight: 1, theme: backups, plan: func(w *world, d dice) *step {
		return &step{args: []string{"backup", "ls", w.store.url(backupPrefix)}, requests: 6, check: func(o *outcome) {
			for _, b := range w.listedBackups() {
				if !o.disturbed() && !strings.Contains(o.Stdout, b.id) {
					w.report(falseSuccess, "backup ls lacks %v", b)
				}
			}
		}}
	}},
	{name: "backup prune", weight: 14, theme: backups, plan: prunes(func(*world, *backup) bool { return true })},
	{name: "backup prune --now", weight: 4, theme: backups,
		plan: prunes(func(*world, *backup) bool { return true }, "--now", "--yes")},
	{name: "backup prune --dry-run", weight: 1, theme: backups,
		plan: prunes(func(*world, *backup) bool { return false }, "--dry-run")},
	{name: "backup prune --keep-within", weight: 2, theme: backups,
		plan: prunes(func(w *world, b *backup) bool { return b.step < w.agedAt }, "--keep-within", "1d")},
	{name: "backup rm", weight: 4, theme: backups, plan: func(w *world, d dice) *step {
		b := w.someBackup(d)
		if b == nil {
			return nil
		}
		if bad := find(w.listedBackups(), func(b *backup) bool { return b.condition != whole }); bad != nil {
			b = bad
		}
		if d.oneIn(6) {
			return w.removesBackups(b.volume, "--all")
		}
		return w.removesBackups(b.volume, b.id)
	}},
	{name: "backup dismiss", weight: 0.5, theme: backups, plan: func(w *world, d dice) *step {
		s := about("backup dismiss")(w, d)
		if s != nil {
			s.dismisses = true
		}
		return s
	}},

	{name: "(two days pass)", weight: 7, theme: backups, then: "backup prune", plan: func(w *world, d dice) *step {
		if len(w.backups) == 0 {
			return nil
		}
		return w.passDays(2)
	}},
	{name: "(damage a backup)", weight: 6, theme: backups,
		then: "backup, backup prune, backup verify, restore --to, restore --to --salvage, backup rm",
		plan: func(w *world, d dice) *step {
			b := w.someBackup(d)
			// Policies repair damage when they please, and a live restore cannot do without its backup.
			if b == nil || b.condition != whole || w.climate.themes&sites != 0 {
				return nil
			}
			name := pick(d, b.objects...)
			if name == "" || d.oneIn(4) {
				name = b.manifest
			}
			o, how := w.store.below(name)[name], pick(d, "loses", "loses", "cuts", "cuts", "flips a bit of")
			return &step{text: fmt.Sprintf("(store) %s %s, which %v needs", how, name, b), do: func() error {
				switch data := slices.Clone(o.data); how {
				case "loses":
					w.store.set(name, nil)
					b.lost = name == b.manifest
				case "cuts":
					w.store.set(name, &object{data[:pick(d, 0, len(data)/2)], o.stored})
				default:
					data[len(data)/2] ^= 1
					w.store.set(name, &object{data, o.stored})
				}
				w.damaged = true
				w.survey()
				return nil
			}}
		}},
}

// removesBackups plans `backup rm`. which is the id of a backup, or --all.
func (w *world) removesBackups(volume, which string, flags ...string) *step {
	named := func(b *backup) bool { return b.volume == volume && (which == "--all" || b.id == which) }
	there := filter(w.listedBackups(), named)
	return &step{args: append([]string{"backup", "rm", w.store.url(backupPrefix), volume, which, "--yes"}, flags...),
		requests: 20, unlists: named, subject: w.model.byID(volume), check: func(o *outcome) {
			if b := find(there, func(b *backup) bool { return b.listed }); b != nil && !o.paired {
				w.report(falseSuccess, "%v is still there", b)
			}
		}}
}

// toFile makes a restore write a file, and returns its name.
func (w *world) toFile(s *step) string {
	file := filepath.Join(w.dir, fmt.Sprintf("restored-%d.raw", w.stamp()))
	s.args = append(s.args, "--to", file)
	s.again = func() []string {
		if _, err := os.Stat(file + ".part"); err == nil {
			return append(slices.Clone(s.args), "--resume")
		}
		return s.args
	}
	return file
}

func (w *world) readFile(file string) image {
	p, err := os.ReadFile(file)
	if err != nil {
		w.fail(falseSuccess, "%v", err)
	}
	w.must(os.Remove(file))
	im := make(image, len(p)/sector)
	im.take(0, p)
	return im
}
