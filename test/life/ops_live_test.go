//go:build e2e || system || long

package life

import (
	"context"
	"regexp"
	"slices"
	"sync"
	"time"

	"firn.io/firn/api"
)

func isRestoring(v *volume) bool { return v.restoring }

// judgeSources checks that no site has taken a backup from which a volume of this one still reads.
func (w *world) judgeSources() {
	for _, v := range filter(w.model.volumes, isRestoring) {
		if b := w.sources[v.id]; b != nil && b.condition != whole {
			w.fail(backupHarmed, "%s still needs %v", v.name, b)
		}
	}
}

func (w *world) restoresLive(d dice) (s *step, name string, b *backup) {
	if b = w.someBackup(d); b == nil || !w.roomForVolume() {
		return nil, "", nil
	}
	name, free := w.newName(d)
	does := []effect{adds(name, b.data)}
	return &step{args: []string{"restore", w.store.url(backupPrefix), b.id, "--live", "--name", name}, requests: 10,
		usesGateway: true, sure: free && w.model.byName(name+".part") == nil, does: does, breaks: does}, name, b
}

var anyChunk = regexp.MustCompile(`/0/\d+-`)

// stopsLive plans a live restore whose job is canceled before it has fetched anything. So the next steps meet a
// volume that reads from its backup.
func stopsLive(w *world, d dice) *step {
	s, name, b := w.restoresLive(d)
	if s == nil || !s.sure {
		return nil
	}
	return &step{text: "# the store gives the gateways no data", does: s.does, sure: true,
		do: func() error {
			defer w.store.outage(func(r request) bool { return anyChunk.MatchString(r.name) })()
			w.insist(s.args...)
			for _, j := range w.jobs(api.JobRunning) {
				if j.Kind == api.JobLiveRestore {
					w.firn("job", "cancel", j.Id) // that of an empty backup may be done
				}
			}
			return nil
		},
		check: func(*outcome) {
			w.focus = w.model.byName(name).id
			w.sources[w.focus] = b
		}}
}

// readsWait plans a read while the store is away. It comes back only when health says that reads wait for it.
func readsWait(w *world, d dice) *step {
	v := w.volume(d, isRestoring, unlocked)
	if v == nil {
		return nil
	}
	return &step{text: "kill -9 firn up; firn up; (nbd) read " + v.name + " while the store is away", do: func() error {
		w.stop(true)
		back := w.store.outage(func(request) bool { return true })
		w.start()
		ctx, cancel := context.WithCancel(context.Background())
		var watching sync.WaitGroup
		defer watching.Wait()
		defer cancel()
		admin := w.admin()
		watching.Go(func() {
			awaitProblem(ctx, admin, api.ProblemRestoreReadsWait)
			back()
		})
		got, err := w.read(v.name)
		if err != nil {
			w.fail(unreadable, "%s: %v", v.name, err)
		}
		if how := v.data.differs(got); how != "" {
			w.fail(wrongData, "%s %s", v.name, how)
		}
		return nil
	}}
}

func awaitProblem(ctx context.Context, admin api.AdminClient, code string) {
	tick := time.NewTicker(200 * time.Millisecond)
	defer tick.Stop()
	for ; ctx.Err() == nil; <-tick.C {
		h, _ := admin.Health(ctx, &api.HealthRequest{})
		if find(h.GetProblems(), func(p *api.Problem) bool { return p.Code == code }) != nil {
			return
		}
	}
}

// rebuilds plans that a third, empty cluster gets all volumes of this one. The first attempt is killed.
func rebuilds(flags ...string) func(*world, dice) *step {
	return func(w *world, d dice) *step {
		live := w.model.live()
		if len(live) == 0 || find(live, func(v *volume) bool {
			return v.locked || v.standby || w.seen.byID(v.id).Unfinished
		}) != nil {
			return nil
		}
		url, lost := w.store.url(backupPrefix), w.site
		s := &step{sure: true, does: []effect{nothing}, args: append([]string{"restore", url, "--all", "--yes",
			"--cluster", ask(w, w.admin().Status).ClusterId}, flags...)}
		for _, v := range live {
			s.does[0] = all(s.does[0], adds(v.name, v.data), func(m *model) bool {
				m.byName(v.name).settings = v.settings
				return true
			})
		}
		return &step{text: "# a new cluster will take the place of this one", do: func() error {
			w.alone(&step{args: []string{"backup", "--all", url}, sure: true})
			w.sites = append(w.sites, w.newSite())
			w.goTo(w.sites[2])
			w.insist("store", "add", "old", url) // under its old name, the policies would run here, too
			g := newGate()
			g.holdAt, g.served = 1+d.IntN(20*len(live)+2*len(w.backups)), d.oneIn(2)
			c := w.launch(g, s.args)
			w.note("%v  # killed at %s", s, w.watch(c, g.reached))
			c.kill()
			g.open(true)
			w.wait(c)
			w.insist(s.args...)
			w.judge(&outcome{step: s})
			w.removeVolumes()
			w.removeStore("old")
			w.stop(true)
			w.goTo(lost)
			w.sites = w.sites[:2]
			return nil
		}}
	}
}

const meetsLive = "(write), snapshot create, backup, backup rm, backup prune --now, volume resize, volume rm, up"

var liveOperations = withSites([]operation{
	{name: "restore --live", weight: 5, plan: func(w *world, d dice) *step {
		s, _, _ := w.restoresLive(d)
		return s
	}},
	{name: "restore --live (stopped)", weight: 10, then: meetsLive, plan: stopsLive},
	{name: "(read without the store)", weight: 3, plan: readsWait},
	{name: "backup rm (pinned)", weight: 4, plan: func(w *world, d dice) *step {
		v := pick(d, filter(slices.Concat(w.model.volumes, w.otherSite().model.volumes),
			func(v *volume) bool { return v.restoring && w.sources[v.id] != nil })...)
		if v == nil {
			return nil
		}
		return w.removesBackups(w.sources[v.id].volume, w.sources[v.id].id)
	}},
	{name: "volume flatten (live restore)", weight: 4, plan: func(w *world, d dice) *step {
		v := w.volume(d, isRestoring, unlocked)
		if v == nil {
			return nil
		}
		return &step{args: []string{"volume", "flatten", v.name}, subject: v, usesGateway: true,
			sure: v.settings.quota == 0, does: []effect{forget}, check: func(*outcome) {
				if now := w.model.byID(v.id); now != nil && now.restoring {
					w.fail(falseSuccess, "%s still reads from its backup", v.name)
				}
			}}
	}},
	{name: "restore --all", weight: 1, plan: rebuilds()},
	{name: "restore --all --live", weight: 1, plan: rebuilds("--live")},
})
