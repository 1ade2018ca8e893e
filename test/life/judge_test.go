//go:build e2e || system || long

package life

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
)

// listed is what the admin API lists, without the ballast.
type listed struct {
	hidden  []string // UUIDs of the snapshots that standbys have for backups
	volumes []*listedVolume
	ending  bool // volumes or snapshots are still being deleted
	rules   map[rule]bool
	quotas  []*api.Quota
}

type listedVolume struct {
	*api.Volume
	trashed   bool
	was       string // its name before the trash
	snapshots []*api.Snapshot
}

func (l listed) byID(id string) *listedVolume {
	return find(l.volumes, func(v *listedVolume) bool { return v.Id == id })
}

func (l listed) String() string {
	var b strings.Builder
	for _, v := range l.volumes {
		fmt.Fprintf(&b, "\n\t%s %.8s %s size=%d parent=%s reverting=%s", v.Name, v.Id, v.State, v.SizeBytes, v.Parent,
			v.RevertingTo)
		for _, s := range v.snapshots {
			fmt.Fprintf(&b, " @%s", s.Name)
		}
	}
	if l.rules != nil {
		fmt.Fprintf(&b, "\n\trules %v, quotas %v", l.rules, limits(l.quotas))
	}
	return b.String()
}

// look lists the cluster, once nothing in it is half made.
func (w *world) look() (l listed) {
	w.await(stuck, func() (unfinished string) {
		if l, unfinished = (listed{}), w.runningJob(); unfinished != "" {
			return unfinished
		}
		for _, v := range ask(w, w.admin().ListVolumes).Volumes {
			l.ending = l.ending || v.State == "deleting"
			if v.State == "creating" {
				unfinished = fmt.Sprintf("volume %s is being created: %s", v.Name, v.Waits)
			}
			unfinished = cmp.Or(unfinished, w.dueByPolicy(v))
			if v.State == "ready" && v.Name != ballastName {
				l.volumes = append(l.volumes, &listedVolume{Volume: v})
			}
		}
		for _, v := range ask(w, api.NewTrashAdminClient(w.conn.Load()).List).Volumes {
			l.volumes = append(l.volumes, &listedVolume{Volume: v.Volume, trashed: true, was: v.Was})
		}
		for _, s := range ask(w, api.NewSnapshotsClient(w.conn.Load()).ListSnapshots).Snapshots {
			v := find(l.volumes, func(v *listedVolume) bool { return v.Name == s.Volume })
			if v == nil || s.State == "removing" {
				l.ending = true
				continue
			}
			if v.Standby != nil && strings.HasPrefix(s.Name, "backup-") { // these come and go at any time
				l.hidden = append(l.hidden, s.Id)
				continue
			}
			if s.State == "taking" && !v.trashed && v.RevertingTo == "" {
				unfinished = fmt.Sprintf("snapshot %s@%s is being taken", v.Name, s.Name)
				if c, err := w.dial(v.Name); err == nil { // attaching finishes it
					c.Close()
				}
			}
			v.snapshots = append(v.snapshots, s)
		}
		return unfinished
	})
	if w.climate.themes&teams != 0 {
		l.rules, l.quotas = w.listRules(), ask(w, api.NewQuotasClient(w.conn.Load()).ListQuotas).Quotas
		l.dropVoid(l.rules)
	}
	return l
}

// allowed returns the effects that a step may have had.
func (w *world) allowed(o *outcome) []effect {
	does := o.does
	if does == nil {
		does = []effect{nothing}
	}
	switch {
	case o.Exit == 0:
		return does
	case o.isWrite: // includes the old data. Reading cannot choose if the volume has gone to the trash meanwhile
		return o.leaves
	case o.broke:
		return slices.Concat(does, []effect{nothing}, o.leaves, o.breaks)
	case o.disturbed() || w.filled || w.tierLied():
		return slices.Concat([]effect{nothing}, o.leaves, o.breaks)
	}
	return append([]effect{nothing}, o.leaves...)
}

// futures returns the models that may follow from one step, or from two in either order.
func (w *world) futures(outcomes []*outcome) (out []*model) {
	orders := [][]*outcome{outcomes}
	if len(outcomes) == 2 {
		orders = append(orders, []*outcome{outcomes[1], outcomes[0]})
	}
	for _, order := range orders {
		models := []*model{w.model}
		for _, o := range order {
			var next []*model
			for _, m := range models {
				for _, e := range w.allowed(o) {
					if c := m.clone(); e(c) {
						next = append(next, c)
					}
				}
			}
			models = next
		}
		out = append(out, models...)
	}
	return out
}

// objection is why the cluster is not as a model says.
type objection struct {
	kind kind
	text string
	wait bool // it may pass
}

func objectTo(k kind, format string, args ...any) *objection {
	return &objection{kind: k, text: fmt.Sprintf(format, args...)}
}

// judge finds the model that the cluster matches after some steps, and checks all invariants.
func (w *world) judge(outcomes ...*outcome) {
	for _, o := range outcomes {
		if o.broke {
			w.broken = append(w.broken, strings.Join(o.args, " "))
		}
		if o.cuts {
			w.disconnect(func(c *nbdClient) bool { return c.volume == o.subject.id })
		}
	}
	// Firn works in the background, too. So an objection counts only if the listing has stayed the same.
	var before string
	quotas := w.seen.quotas
	w.await(unreadable, func() string {
		w.seen = w.look()
		no := w.settle(outcomes)
		if no == nil {
			return ""
		}
		if !no.wait && before == "seen"+w.seen.String() {
			if no.kind == wrongCatalog && len(outcomes) == 1 && outcomes[0].Exit != 0 && !outcomes[0].broke {
				no.kind = halfRefused
			}
			w.fail(no.kind, "%s. Listed:%v", no.text, w.seen)
		}
		before = "seen" + w.seen.String()
		return no.text
	})
	w.judgeClients()
	w.judgeHealth()
	w.judgeSight()
	w.judgeQuotas(quotas)
	w.judgeBackups(outcomes)
	w.judgeSources()
	w.judgeStandbys()
	for _, o := range outcomes {
		if o.Exit == 0 && o.check != nil {
			o.check(o)
		} else if o.Exit != 0 && o.failed != nil {
			o.failed(o)
		}
	}
}

// settle makes the first future that fits the world's model.
func (w *world) settle(outcomes []*outcome) *objection {
	futures := w.futures(outcomes)
	var ofListing, ofData *objection
	var held []*model // each volume's data at any time in the step is that of one of these
	for _, o := range outcomes {
		for _, e := range w.allowed(o) {
			m := w.model.clone()
			e(m)
			held = append(held, m)
		}
	}
	held = append(append(held, w.model), futures...)
	reads := map[string]image{}
	for _, m := range futures {
		if no := w.matchListing(m, held); no != nil {
			ofListing = cmp.Or(ofListing, no)
			continue
		}
		for _, o := range outcomes {
			if o.subject != nil {
				on(o.subject, func(v *volume) { v.checked = false })(m)
			}
		}
		if no := w.matchData(m, reads); no != nil {
			if ofData = cmp.Or(ofData, no); !strings.Contains(ofData.text, no.text) {
				ofData.text += "; or else " + no.text
			}
			continue
		}
		w.during = held
		w.model = m
		for _, v := range m.volumes {
			if past := w.past[v.id]; len(past) == 0 || !slices.Equal(past[len(past)-1], v.data[0]) {
				w.past[v.id] = append(past, v.data...)
			}
		}
		return nil
	}
	return cmp.Or(ofData, ofListing, objectTo(falseSuccess, "it has succeeded, but had to be refused"))
}

// heldBy returns all that a volume holds in any of the models.
func heldBy(models []*model, id string) (c content) {
	for _, m := range models {
		if v := m.byID(id); v != nil {
			c = append(c, v.data...)
		}
	}
	return c
}

// matchListing compares m with what is listed. It gives m the UUIDs of what is new, and the changes that Firn
// may make by itself.
func (w *world) matchListing(m *model, held []*model) *objection {
	w.seen.dropVoid(m.rules)
	if !maps.Equal(m.rules, w.seen.rules) || !maps.Equal(m.quotas, limits(w.seen.quotas)) {
		return objectTo(wrongCatalog, "the rules should be %v, and the quotas %v", m.rules, m.quotas)
	}
	for _, v := range slices.Clone(m.volumes) {
		l := w.seen.byID(v.id)
		if v.id == "" {
			l = find(w.seen.volumes, func(l *listedVolume) bool { return l.Name == v.name && w.past[l.Id] == nil })
		}
		if l == nil {
			was := w.lastListed[v.id]
			switch {
			case v.optional:
			case !v.trashed || !w.filled:
				return objectTo(wrongCatalog, "volume %s is gone", v.name)
			case v.cold && was != nil && was.Parent == "" && was.UsedBytes != nil && *was.UsedBytes == 0:
				return objectTo(needlessLoss, "%s, which had nothing on the disks, has left the trash", v.name)
			}
			m.remove(v.id)
			continue
		}
		if v.standby != (l.Standby != nil) {
			return objectTo(wrongCatalog, "volume %s should be a standby: %v", v.name, v.standby)
		}
		if v.standby && v.data.size() != l.SizeBytes {
			v.data = v.data.resized(l.SizeBytes)
		}
		if v.standby || v.restoring && l.RestoringFrom == "" { // the last step of a live restore sets the quota
			v.settings = nil
		}
		v.restoring = l.RestoringFrom != ""
		v.id, v.optional, w.lastListed[l.Id] = l.Id, false, l
		has := settings{l.ReadOnly, l.QuotaBytes, l.TierAfterSeconds, l.IopsLimit, l.BandwidthLimit}
		v.settings = cmp.Or(v.settings, &has)
		const form = "trashed %v, locked %v, %d bytes, %+v"
		got := fmt.Sprintf(form, l.trashed, l.RevertingTo != "", l.SizeBytes, has)
		want := fmt.Sprintf(form, v.trashed, v.locked, v.data.size(), *v.settings)
		if got != want || !v.trashed && l.Name != v.name {
			return objectTo(wrongCatalog, "volume %s (%s) should be %s (%s)", l.Name, got, v.name, want)
		}
		if no := w.matchSnapshots(v, l, held); no != nil {
			return no
		}
	}
	for _, l := range w.seen.volumes {
		if m.byID(l.Id) == nil {
			return objectTo(wrongCatalog, "volume %s should not be there", l.Name)
		}
	}
	return nil
}

func (w *world) matchSnapshots(v *volume, l *listedVolume, held []*model) *objection {
	var kept []*snapshot
	for _, s := range v.snapshots {
		got := find(l.snapshots, func(got *api.Snapshot) bool {
			return got.Name == s.name && (s.id == "" || s.id == got.Id)
		})
		if got != nil {
			s.id, kept = got.Id, append(kept, s)
		} else if !s.passing() && !s.ghost && !(s.expendable && w.filled) {
			return objectTo(wrongCatalog, "snapshot %s@%s is gone", v.name, s.name)
		}
	}
	v.snapshots = kept
	for _, got := range l.snapshots {
		if v.snapshot(got.Name) != nil {
			continue
		}
		s := &snapshot{id: got.Id, name: got.Name, data: append(heldBy(held, v.id), v.data...)}
		hidden := w.copies[v.id] != nil && strings.HasPrefix(s.name, "backup-") // by look, while it was a standby
		if hidden || strings.HasPrefix(s.name, "recovered-") {
			s.data, s.ghost = append(s.data, w.past[v.id]...), slices.Contains(w.ghosts, s.id)
		} else if !s.passing() && !strings.HasPrefix(s.name, "before-") {
			return objectTo(wrongCatalog, "snapshot %s@%s should not be there", v.name, s.name)
		}
		s.data = s.data.resized(got.SizeBytes)
		v.snapshots = append(v.snapshots, s)
	}
	return nil
}

// matchData reads what has not been compared since it changed. reads keeps the images for the next model.
func (w *world) matchData(m *model, reads map[string]image) *objection {
	compare := func(export string, data *content, checked *bool, ghost bool) *objection {
		if *checked {
			return nil
		}
		if reads[export] == nil {
			got, err := w.read(export)
			if err != nil && ghost {
				*checked = true
				return nil
			}
			if err != nil {
				no := objectTo(unreadable, "%s: %v", export, err)
				no.wait = w.tierLied() || !errors.Is(err, wire.EIO)
				return no
			}
			reads[export] = got
		}
		if how := data.differs(reads[export]); how != "" {
			return objectTo(wrongData, "%s %s", export, how)
		}
		*data, *checked = content{reads[export]}, true
		return nil
	}
	for _, v := range m.live() {
		if !v.locked && !v.standby {
			if no := compare(v.name, &v.data, &v.checked, false); no != nil {
				return no
			}
		}
		for _, s := range v.snapshots {
			if no := compare(v.name+"@"+s.name, &s.data, &s.checked, s.ghost); no != nil {
				return no
			}
		}
	}
	return nil
}

// forget is an effect after which everything is read again.
func forget(m *model) bool {
	for _, v := range m.volumes {
		v.checked = false
		for _, s := range v.snapshots {
			s.checked = false
		}
	}
	return true
}

// judgeClients checks that what clients use is still there, and that they read it right.
func (w *world) judgeClients() {
	for _, c := range slices.Clone(w.clients) {
		var data content
		v := w.model.byID(c.volume)
		if v != nil && c.snapshot == "" {
			data = v.data
		} else if v != nil {
			if s := find(v.snapshots, func(s *snapshot) bool { return s.id == c.snapshot }); s != nil {
				data = s.data
			}
		}
		if data == nil {
			w.disconnect(func(other *nbdClient) bool { return other == c })
			w.report(underClient, "%s is gone", c.Export().Name)
			continue
		}
		p := make([]byte, mib)
		if err := w.do(c.Conn, &client.Call{Command: wire.CmdRead, Data: p}); err != nil {
			// A gateway whose lease has lapsed on a busy machine may cut off its clients.
			w.note("    # the client of %s is cut off: %v", c.Export().Name, err)
			w.disconnect(func(other *nbdClient) bool { return other == c })
			continue
		}
		got := make(image, mib/sector)
		got.take(0, p)
		if how := data.resized(mib).differs(got); how != "" {
			w.fail(wrongData, "for its client, %s %s", c.Export().Name, how)
		}
	}
}

// complains reports whether health has a problem that names the volume and has the word in it.
func (w *world) complains(v *volume, word string) bool {
	return slices.ContainsFunc(ask(w, w.admin().Health).Problems, func(p *api.Problem) bool {
		return strings.Contains(p.What, v.name) && strings.Contains(p.What+p.Remedy, word)
	})
}

func (w *world) judgeHealth() {
	for _, v := range w.model.live() {
		if v.locked && !w.complains(v, "revert") && w.look().byID(v.id).RevertingTo != "" {
			w.report(falseHealth, "%s is locked by a revert", v.name)
		}
	}
}
