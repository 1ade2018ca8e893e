//go:build e2e || system || long

package life

import (
	"fmt"
	"slices"
	"strings"

	"firn.io/firn/nbd/wire"
)

// someCopy picks a live volume that has a twin at the other site, and fits.
func (w *world) someCopy(d dice, fits func(*siteCopy) bool) (*volume, *siteCopy) {
	v := pick(d, filter(w.model.live(),
		func(v *volume) bool { return w.copies[v.id] != nil && fits(w.copies[v.id]) })...)
	if v == nil {
		return nil, nil
	}
	return v, w.copies[v.id]
}

func isStandby(c *siteCopy) bool  { return c.standby }
func isSplit(c *siteCopy) bool    { return !c.standby && !c.twin.standby }
func isFollowed(c *siteCopy) bool { return !c.standby && c.twin.standby }

func refused(*model) bool { return false }

// follows plans `volume follow` for the volume at the other site with that UUID.
func (w *world) follows(source, name string, flags ...string) *step {
	return &step{args: append([]string{"volume", "follow", offsite, source, "--name", name}, flags...),
		usesGateway: true, switches: true, check: func(*outcome) {
			v := w.model.byName(name)
			if images, _ := w.caughtUp(w.copies[v.id]); !holdsOneOf(v.data[0], images) {
				w.fail(falseSuccess, "%s has not caught up: it %s", name, content(images[:1]).differs(v.data[0]))
			}
		}}
}

// followsAgain is follows for a volume that exists. Either copy names the pair, if it has a backup.
func (w *world) followsAgain(v *volume, c *siteCopy, flags ...string) *step {
	b := find(w.family(c), func(b *backup) bool { return b.listed })
	if b == nil {
		return nil
	}
	s := w.follows(b.volume, v.name, flags...)
	_, s.sure = w.caughtUp(c)
	s.subject, s.sure = v, s.sure && v.settings.quota == 0
	return s
}

func newStandby(w *world, d dice) *step {
	b := pick(d, filter(w.listedBackups(), func(b *backup) bool {
		return w.otherSite().model.byID(b.volume) != nil && w.copies[b.volume] == nil
	})...)
	name, free := w.newName(d)
	if b == nil || !free || len(w.model.live()) > maxVolumes {
		return nil
	}
	s := w.follows(b.volume, name)
	s.does = []effect{func(m *model) bool {
		if m.byName(name) == nil {
			m.volumes = append(m.volumes, &volume{name: name, data: b.data, standby: true, follows: b.volume})
		}
		return true
	}}
	s.leaves, s.sure = s.does, true
	return s
}

// givesWay plans that one of two primaries follows the other. What only it has written must not get lost.
func givesWay(flags ...string) func(*world, dice) *step {
	return func(w *world, d dice) *step {
		v, c := w.someCopy(d, isSplit)
		if v == nil {
			return nil
		}
		s := w.followsAgain(v, c, flags...)
		if s == nil {
			return nil
		}
		forced, caughtUp := len(flags) > 0, s.check
		shared := map[bool]content{true: c.data, false: c.twin.data}[c.since > c.twin.since]
		s.does = []effect{func(m *model) bool {
			now := m.byID(v.id)
			if !now.standby {
				now.standby, now.left = true, now.data
			}
			return forced || shared.differs(now.left[0]) == ""
		}}
		s.leaves, s.sure = s.does, s.sure && forced && !v.locked && !w.inUse(v) && !w.hasTargets()
		s.failed = func(*outcome) {
			now := w.model.byID(v.id)
			if now.standby && now.left.differs(shared[0]) != "" && find(now.snapshots, func(s *snapshot) bool {
				return strings.HasPrefix(s.name, "before-follow-") && now.left.differs(s.data[0]) == ""
			}) == nil {
				w.fail(lostWrite, "no snapshot has what only %s held", v.name)
			}
		}
		s.check = func(o *outcome) { s.failed(o); caughtUp(o) }
		return s
	}
}

func demotes(w *world, d dice) *step {
	v, _ := w.someCopy(d, isFollowed)
	if v == nil {
		return nil
	}
	return &step{args: []string{"volume", "demote", v.name, offsite}, subject: v, requests: 5, usesGateway: true,
		switches: true, sure: w.hasPolicy(v) && !v.locked && !v.restoring && !w.inUse(v) && !w.hasTargets(),
		does: []effect{on(v, func(v *volume) { v.standby, v.left = true, v.data })},
		check: func(o *outcome) {
			now := w.model.byID(v.id)
			if how := now.left.differs(now.data[0]); how != "" {
				w.fail(lostWrite, "once it is demoted, %s %s", v.name, how)
			}
		}}
}

// promotion plans a promotion that gives one of the images.
func (w *world) promotion(v *volume, images []image, flags ...string) *step {
	s := &step{args: append([]string{"volume", "promote", v.name}, flags...), subject: v, requests: 4,
		usesGateway: true, switches: true}
	for _, im := range images {
		for _, size := range slices.Compact([]int64{im.size(), max(im.size(), v.data.size())}) {
			s.does = append(s.does, on(v, func(v *volume) {
				v.standby, v.settings = false, nil
				v.set(content{im.resized(size)})
			}))
		}
	}
	if slices.Contains(flags, "--as-is") { // the other site is told now, and not at some time
		s.check = func(*outcome) { w.insist("volume", "promote", v.name) }
	}
	return s
}

func promotes(flags ...string) func(*world, dice) *step {
	return func(w *world, d dice) *step {
		v, c := w.someCopy(d, isStandby)
		if v == nil {
			return nil
		}
		images, sure := w.caughtUp(c)
		if slices.Contains(flags, "--as-is") {
			if c.twin.standby { // that one would stop, with a backup that this one may lack
				return nil
			}
			images = imagesOf(w.family(c))
		}
		s := w.promotion(v, images, flags...)
		if s.sure = sure && v.settings.quota == 0; len(flags) == 0 && !c.twin.standby {
			s.does, s.sure = []effect{refused}, false
		}
		return s
	}
}

// fetchesLaterChunk reports whether a request is for the data of any chunk but the first. Footers do not count, since
// a standby reads them before it writes.
func fetchesLaterChunk(r request) bool {
	var from int
	fmt.Sscanf(r.Header.Get("Range"), "bytes=%d-", &from)
	return anyChunk.MatchString(r.name) && !strings.Contains(r.name, "/0/0-") && from < mib/2
}

// halfApplies plans that the store goes away while a standby applies a backup, and that the site is killed. Then the
// standby is promoted without the store, or goes on with it.
func halfApplies(promote bool) func(*world, dice) *step {
	return func(w *world, d dice) *step {
		v, c := w.someCopy(d, func(c *siteCopy) bool {
			p := c.twin.volume()
			return c.standby && p != nil && !p.standby && writable(p) && !p.restoring && p.settings.quota == 0 &&
				p.data.size() > 4*mib
		})
		if v == nil {
			return nil
		}
		follow := w.followsAgain(v, c)
		if follow == nil || !follow.sure {
			return nil
		}
		return &step{text: "# the store will go away while " + v.name + " applies a backup", do: func() error {
			w.alone(follow)
			w.goTo(c.twin.site)
			p, old := c.twin.volume(), w.store.below(backupPrefix)
			w.alone(w.write(p, wire.CmdWrite, 0, p.data.size(), w.stamp()))
			back := w.store.outage(func(r request) bool { return fetchesLaterChunk(r) && old[r.name] == nil })
			w.alone(&step{args: []string{"backup", p.name, offsite}, sure: true})
			w.goTo(c.site)
			if w.firn(follow.args...).Exit == 0 {
				w.fail(falseSuccess, "%s has caught up without the store", v.name)
			}
			w.note("kill -9 firn up; firn up")
			w.stop(true)
			w.start()
			w.judge(&outcome{step: &step{}})
			if promote {
				follow = w.promotion(c.volume(), c.volume().data, "--as-is")
				w.store.outage(func(r request) bool { return old[r.name] == nil })
				w.insist(follow.args...)
			}
			back()
			w.alone(follow)
			return nil
		}}
	}
}

// onStandby plans a step for some standby.
func onStandby(plan func(w *world, d dice, v *volume, c *siteCopy) *step) func(*world, dice) *step {
	return func(w *world, d dice) *step {
		if v, c := w.someCopy(d, isStandby); v != nil {
			return plan(w, d, v, c)
		}
		return nil
	}
}

var standbyOperations = withSites([]operation{
	{name: "volume follow", weight: 30, plan: newStandby},
	{name: "volume follow (again)", weight: 12,
		plan: onStandby(func(w *world, _ dice, v *volume, c *siteCopy) *step { return w.followsAgain(v, c) })},
	{name: "volume follow (the way back)", weight: 16, plan: givesWay()},
	{name: "volume follow --force", weight: 16, plan: givesWay("--force")},
	{name: "volume demote", weight: 20, plan: demotes},
	{name: "volume promote", weight: 16, then: "(write)", plan: promotes()},
	{name: "volume promote --force", weight: 5, then: "(write)", plan: promotes("--force")},
	{name: "volume promote --as-is", weight: 2, then: "(write)", plan: promotes("--as-is")},
	{name: "(half a backup, and the rest)", weight: 4, plan: halfApplies(false)},
	{name: "(half a backup, and a promotion)", weight: 4, plan: halfApplies(true)},
	{name: "volume forget-standbys", weight: 1, plan: about("volume forget-standbys")},
	{name: "volume clone (standby)", weight: 5, plan: onStandby(func(w *world, d dice, v *volume, c *siteCopy) *step {
		if !w.roomForVolume() {
			return nil
		}
		name, _ := w.newName(d)
		s := &step{args: []string{"volume", "clone", v.name, name}, subject: v}
		for _, im := range slices.Concat(v.data, imagesOf(w.family(c))) {
			s.does = append(s.does, adds(name, content{im}))
		}
		return s
	})},
	{name: "(write to a standby)", weight: 3, plan: onStandby(func(w *world, _ dice, v *volume, _ *siteCopy) *step {
		s := w.write(v, wire.CmdWrite, 0, mib, w.stamp())
		s.does, s.leaves, s.sure, s.isWrite = []effect{refused}, nil, false, false
		return s
	})},
	{name: "(change a standby)", weight: 3, plan: onStandby(func(_ *world, d dice, v *volume, _ *siteCopy) *step {
		line := pick(d, "volume resize %s 16M", "snapshot create %s@z", "volume revert %s@a")
		return &step{args: strings.Fields(fmt.Sprintf(line, v.name)), subject: v, does: []effect{refused}}
	})},
	{name: "volume rm (standby)", weight: 1, then: "trash restore",
		plan: onStandby(func(_ *world, _ dice, v *volume, _ *siteCopy) *step {
			return &step{args: []string{"volume", "rm", v.name, "--yes"}, subject: v,
				does: []effect{on(v, func(v *volume) { v.trashed = true })}}
		})},
})
