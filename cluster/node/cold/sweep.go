package cold

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/feature"
	"firn.io/firn/internal/loop"
)

const (
	// sweepNames bounds how many object names are compared at once. A listing is processed in parts of
	// this size, and the group's records are read once per part.
	sweepNames = 1 << 14
	// sweepMissing bounds how many missing objects are examined per part.
	sweepMissing = 256
	// sweepDeletes is how many objects are deleted before other work gets a turn.
	sweepDeletes = 16
	// sweepTimeout bounds the listing of one part.
	sweepTimeout = time.Minute
	// sweepEvery is the interval at which a group that keeps its leader is swept.
	sweepEvery = 24 * time.Hour
	// sweepSoon is how soon a new leader first looks for missing objects, since only the previous
	// leader knew which objects are missing. The new leader deletes nothing until it has led for Config.Grace.
	sweepSoon = 30 * time.Second
	// maxVoid bounds the failed uploads remembered per group. Objects from further failed uploads stay
	// in the store until the group has another leader.
	maxVoid = 1024
)

// storeSweeper compares the object store's listing with the objects named in the records of the groups that
// this node leads (T7). It deletes objects that nobody needs, and reports missing objects to
// Tier.losses. It sweeps one group at a time.
type storeSweeper struct {
	tier    *Tier
	terms   map[block.GroupID]*leaderTerm
	now     *groupSweep // nil if none is running
	request sweepRequest
}

// leaderTerm is a term in which this node leads a group.
type leaderTerm struct {
	term  uint64
	since clock.Instant // when this node found that it leads
	next  clock.Instant // when the next sweep of the group is due
	// void holds the names of objects whose upload failed in this term, with the time of the
	// failure. The store may have received them nevertheless. They were never proposed, so no
	// record will ever name them.
	void map[string]clock.Instant
	// vacated is the applied version at which a sweep found the group without volumes and objects, or 0.
	// vacateAt is when the next sweep is due if the group is to end.
	vacated  block.Version
	vacateAt clock.Instant
}

// sweepRequest is an order from `firn tier fsck`.
type sweepRequest struct {
	id    block.Nonce // 0: there is none
	until clock.Instant
	done  map[block.GroupID]bool
	check wire.TierCheck
	// listed is true once check.Folders has been filled in. Until then no group is reported as done, so that
	// the command does not finish before it has received that list.
	listed, listing bool
}

func newSweeper(t *Tier) storeSweeper {
	return storeSweeper{tier: t, terms: make(map[block.GroupID]*leaderTerm)}
}

// maintain begins the next sweep, either for an order or because a group is due.
func (s *storeSweeper) maintain(now clock.Instant) {
	t := s.tier
	if t.cfg.Store == nil {
		return
	}
	if now >= s.request.until {
		s.request = sweepRequest{}
	}
	grace := t.cfg.Grace
	var due, ordered Replica
	for _, rep := range t.host.Replicas() {
		id := rep.Key().Group
		if !leading(rep) || rep.Failed() {
			delete(s.terms, id)
			continue
		}
		r := s.terms[id]
		if term := rep.Group().Term(); r == nil || r.term != term {
			r = &leaderTerm{term: term, since: now, next: now.Add(min(grace, sweepSoon)),
				void: make(map[string]clock.Instant)}
			s.terms[id] = r
		}
		if due == nil && now >= r.next && rep.State().Feature() >= feature.ColdData.GroupLevel() {
			due = rep
		}
		if ordered == nil && s.request.id != 0 && !s.request.done[id] {
			ordered = rep
		}
	}
	switch {
	case s.now != nil || now < t.offloader.restUntil || t.coldReads.trouble != nil || t.offloader.obstacle() != nil:
	case ordered != nil:
		s.begin(ordered, s.request.id)
	case due != nil:
		s.begin(due, 0)
	}
}

// failed records that the upload of an object has failed, and that it will never be proposed.
func (s *storeSweeper) failed(g block.GroupID, term uint64, name string) {
	if r := s.terms[g]; r != nil && r.term == term && len(r.void) < maxVoid {
		r.void[name] = s.tier.loop.Now()
	}
}

// report accepts a new or repeated order to check the store, and adds its progress to r.
func (s *storeSweeper) report(r *wire.TierReport, order wire.TierRequest) {
	t := s.tier
	if order.ID == 0 || order.Volume != (block.VolumeID{}) || t.cfg.Store == nil {
		return
	}
	o := &s.request
	if o.id != order.ID {
		*o = sweepRequest{id: order.ID, done: make(map[block.GroupID]bool)}
	}
	if !o.listed && !o.listing && t.groups.Ready() {
		s.strangers()
	}
	o.until = t.loop.Now().Add(wire.TierRequestTime)
	check := o.check
	if check.Unsurveyed = !o.listed; o.listed {
		check.Groups = slices.Sorted(maps.Keys(o.done))
	}
	r.Check = &check
}

// strangers looks for folders in the store that belong to no group, and counts their objects. If that fails,
// the next repetition of the order tries again.
func (s *storeSweeper) strangers() {
	t, id := s.tier, s.request.id
	s.request.listing = true
	known := map[string]bool{}
	for _, key := range t.groups.Keys() {
		if g, err := meta.ParseGroupKey(key); err == nil {
			known[dirOf(g)] = true
		}
	}
	for _, rep := range t.host.Replicas() {
		known[dirOf(rep.Key().Group)] = true
	}
	var folders []string
	var strays uint64
	var err error
	t.loop.Do(loop.Cold, func() { folders, strays, err = strangeDirs(t.ctx, t.cfg.Store, known) }, func() {
		o := &s.request
		if o.id != id {
			return
		}
		o.listing, o.listed, o.check.Problem = false, err == nil, ""
		if err != nil {
			o.check.Problem = err.Error()
			return
		}
		o.check.Dirs, o.check.Strays = folders, strays
	})
}

// strangeDirs returns the first names at the top of the store that are not known, without empty folders. It
// counts up to sweepNames objects in each. It blocks.
func strangeDirs(ctx context.Context, store Store, known map[string]bool) (out []string, objects uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, sweepTimeout)
	defer cancel()
	names, err := store.Dirs(ctx)
	for _, name := range names {
		if err != nil || known[name] || len(out) == wire.MaxTierNames {
			continue
		}
		inside := []string{name}
		if strings.HasSuffix(name, "/") {
			inside, err = store.List(ctx, name, name, sweepNames)
		}
		if len(inside) > 0 {
			out, objects = append(out, name), objects+uint64(len(inside))
		}
	}
	return out, objects, err
}

// groupSweep compares one group with the store, one part of the listing at a time.
type groupSweep struct {
	sweeper *storeSweeper
	rep     Replica
	reign   *leaderTerm
	request block.Nonce // 0: no order
	began   clock.Instant
	deletes bool // the leader's term is old enough, and no copy of the cluster uses the store
	found   wire.TierCheck
	deleted uint64 // of found.Orphans
	// gaps means that a part of the comparison was left out, so that the sweep proves nothing.
	gaps bool
	// vacant means that the group had no volume from the beginning on, at the version in applied.
	vacant  bool
	applied block.Version
	quiet   clock.Instant // see storeSweeper.quietAt

	after   string // the part begins after this name
	names   []string
	last    bool // this is the last part
	missing []index.Named
	// unjudged means that some part had more missing objects than were examined.
	unjudged bool
}

func (s *storeSweeper) begin(rep Replica, order block.Nonce) {
	r := s.terms[rep.Key().Group]
	w := &groupSweep{sweeper: s, rep: rep, reign: r, request: order, began: s.tier.loop.Now(),
		after: dirOf(rep.Key().Group)}
	// After Config.Grace, the previous leader has given up its last upload.
	w.deletes = w.began.Sub(r.since) >= s.tier.cfg.Grace && s.tier.claims.sole(w.began)
	w.vacant, w.applied, w.quiet = vacant(rep), rep.State().AppliedVersion(), s.quietAt(rep.Key().Group, r)
	s.now = w
	w.list()
}

func dirOf(g block.GroupID) string { return fmt.Sprintf("%d/", g) }

// objectName returns the name of a new cold object. No name is ever used twice, because it contains
// a random number and a counter.
func objectName(g block.GroupID, term uint64, r block.ReplicaID, random, count uint64) string {
	return fmt.Sprintf("%d/%d-%d-%x-%d", g, term, r, random, count)
}

// termOf returns the term in the name of an object of a group. ok is false unless objectName could
// have produced the name for that group.
func termOf(g block.GroupID, name string) (term uint64, ok bool) {
	var group block.GroupID
	var replica block.ReplicaID
	var random, count uint64
	if _, err := fmt.Sscanf(name, "%d/%d-%d-%x-%d", &group, &term, &replica, &random, &count); err != nil {
		return 0, false
	}
	return term, group == g && name == objectName(group, term, replica, random, count)
}

// leads reports whether the replica still leads in the term in which the sweep began.
func (w *groupSweep) leads() bool {
	t, g := w.sweeper.tier, w.rep.Group()
	return g != nil && g.Leading() && g.Term() == w.reign.term && !t.stopping && !w.rep.Failed()
}

// list reads the names of the next part.
func (w *groupSweep) list() {
	w.listPart(func(names []string) {
		w.names, w.last = names, len(names) < sweepNames
		w.found.Listed += uint64(len(names))
		w.compare()
	})
}

// listPart passes the sorted names of the current part to done. If the store fails, it ends the sweep instead.
func (w *groupSweep) listPart(done func(names []string)) {
	t := w.sweeper.tier
	var names []string
	var err error
	t.loop.Do(loop.Cold, func() {
		ctx, cancel := context.WithTimeout(t.ctx, sweepTimeout)
		defer cancel()
		names, err = t.cfg.Store.List(ctx, dirOf(w.rep.Key().Group), w.after, sweepNames)
	}, func() {
		if err != nil {
			w.end(err)
			return
		}
		slices.Sort(names) // not every server sorts them
		done(names)
	})
}

// compare determines which listed names appear in no record. It reads the records after the listing,
// once a majority has confirmed that this replica leads. By then, any proposal of an older leader has
// been applied or never will be.
func (w *groupSweep) compare() {
	if !w.leads() {
		w.end(nil)
		return
	}
	w.rep.ReadIndex(func(leads bool) {
		if !leads || !w.leads() {
			w.gaps = true
			w.end(nil)
			return
		}
		w.vacant = w.vacant && vacant(w.rep)
		names := w.rep.State().Names()
		var spare []string
		var err error
		w.rep.Load(func() { spare, err = w.match(names) }, func() {
			names.Release()
			if err != nil {
				w.end(err)
				return
			}
			w.sort(spare)
		})
	})
}

// match returns the listed names that appear in no record, and collects the missing objects. It blocks.
func (w *groupSweep) match(names *index.Names) (spare []string, err error) {
	named := make([]bool, len(w.names))
	err = names.Each(func(o index.Named) {
		i, found := slices.BinarySearch(w.names, o.Name)
		switch {
		case found:
			named[i] = true
		case o.Name <= w.after || !w.last && o.Name > w.names[len(w.names)-1]:
		case len(w.missing) < sweepMissing:
			w.missing = append(w.missing, o)
		default:
			w.unjudged = true
		}
	})
	for i, name := range w.names {
		if !named[i] {
			spare = append(spare, name)
		}
	}
	return spare, err
}

// void reports whether the object's upload failed in the current term, at least Config.Grace ago. After
// that long, the store can no longer be processing the upload.
func (w *groupSweep) void(name string) bool {
	at, failed := w.reign.void[name]
	return failed && w.began.Sub(at) >= w.sweeper.tier.cfg.Grace
}

// sort classifies the objects in spare, which no record names, and passes the orphans on for deletion. An
// object is an orphan if it is from an older term, or if its upload has failed. Other objects of the current
// term may belong to uploads that are still under way, unless the group has no volume left.
//
// If the disks were restored from a backup, a later backup may need the orphans of older terms. They became
// orphans before this term, so they stay until it has lasted for Config.Keep.
func (w *groupSweep) sort(spare []string) {
	var orphans []string
	for _, name := range spare {
		switch term, ok := termOf(w.rep.Key().Group, name); {
		case !ok || term > w.reign.term:
			w.foreign(name)
		case term == w.reign.term && !w.void(name) && !w.vacant:
			w.found.Unsettled++
		default:
			orphans = append(orphans, name)
		}
	}
	w.found.Orphans += uint64(len(orphans))
	if !w.deletes {
		orphans = nil
	}
	if w.began.Sub(w.reign.since) < w.sweeper.tier.cfg.Keep {
		orphans = slices.DeleteFunc(orphans, func(name string) bool { return !w.void(name) })
	}
	w.delete(orphans)
}

// foreign records an object that is kept because this node cannot tell whether it is still needed.
func (w *groupSweep) foreign(name string) {
	w.found.Foreign++
	if len(w.found.Names) < wire.MaxTierNames {
		w.found.Names = append(w.found.Names, name)
	}
}

// delete deletes orphans, after reading which volume each one belongs to. It keeps an object whose
// volume this group does not know. Such an object may belong to another group with the same id, which
// the metadata store forgot when it was restored from a backup.
func (w *groupSweep) delete(orphans []string) {
	t := w.sweeper.tier
	if len(orphans) == 0 {
		w.relist()
		return
	}
	some := orphans[:min(len(orphans), sweepDeletes)]
	known := make(map[block.VolumeID]bool)
	w.rep.State().EachVolume(func(v *wire.VolumeRecord) { known[v.Volume] = true })
	var strange []string
	deleted := 0
	var err error
	t.loop.Do(loop.Cold, func() {
		ctx, cancel := context.WithTimeout(t.ctx, sweepTimeout)
		defer cancel()
		for _, name := range some {
			volume, unread := t.cfg.Store.Owner(ctx, name)
			if unread != nil && block.KindOf(unread) == block.NotFound { // the store may briefly report it as missing
				volume, unread = t.cfg.Store.Owner(ctx, name)
			}
			kind := block.NotFound
			if unread != nil {
				kind = block.KindOf(unread)
			}
			switch {
			case unread == nil && !known[volume], kind == block.Corrupt, kind == block.Unsupported:
				strange = append(strange, name)
				continue
			case kind != block.NotFound: // a missing object may be an unfinished upload
				err = unread
				return
			}
			if err = t.cfg.Store.Delete(ctx, name); err != nil {
				return
			}
			deleted++
		}
	}, func() {
		t.counters.Orphans += uint64(deleted)
		w.deleted += uint64(deleted)
		w.found.Orphans -= uint64(len(strange))
		for _, name := range strange {
			w.foreign(name)
		}
		if err != nil || t.stopping {
			w.end(err)
			return
		}
		w.delete(orphans[len(some):])
	})
}

// relist drops from w.missing the objects that were only newer than the listing. Examining them would
// download each one, with a request for every frame.
func (w *groupSweep) relist() {
	if len(w.missing) == 0 {
		w.next()
		return
	}
	w.listPart(func(names []string) {
		w.missing = slices.DeleteFunc(w.missing, func(o index.Named) bool {
			_, listed := slices.BinarySearch(names, o.Name)
			return listed
		})
		w.checkMissing()
	})
}

// checkMissing examines the next object that a record names but the listing lacks. It may be lost, or unused
// and already deleted.
func (w *groupSweep) checkMissing() {
	if len(w.missing) == 0 || !w.leads() {
		w.next()
		return
	}
	o := w.missing[0]
	w.missing = w.missing[1:]
	w.judge(o, viewsOf(w.rep, o.Volume))
}

// judge checks the views, newest first, until it finds one that needs the missing object o, and then
// continues with the next object.
func (w *groupSweep) judge(o index.Named, views []block.Generation) {
	last := len(views) - 1
	q := chunkOf{w.rep.Key(), o.Volume, o.Chunk}.query(views[last])
	w.sweeper.tier.losses.examine(w.rep, q, o.Name, func(lost []lostRange, leads bool, err error) {
		if err != nil {
			w.end(err)
			return
		}
		w.gaps = w.gaps || !leads
		if len(lost) == 0 && leads && last > 0 {
			w.judge(o, views[:last])
			return
		}
		if len(lost) > 0 {
			w.found.Missing++
		}
		w.checkMissing()
	})
}

// next continues with the next part.
func (w *groupSweep) next() {
	if w.last || !w.leads() {
		w.end(nil)
		return
	}
	w.after = w.names[len(w.names)-1]
	w.list()
}

// end ends the sweep and records the result in its order.
func (w *groupSweep) end(err error) {
	s, t := w.sweeper, w.sweeper.tier
	s.now = nil
	if err != nil && !t.stopping {
		t.offloader.backOff(err)
	}
	id := w.rep.Key().Group
	whole := err == nil && w.leads() && !w.gaps && (!w.unjudged || w.found.Missing > 0)
	if r := s.terms[id]; r != nil && r.term == w.reign.term {
		w.noteVacancy(r, whole)
		pause := sweepEvery
		if err != nil || !w.deletes && !t.claims.known.Shared() {
			pause = t.cfg.Grace
		}
		r.next = t.loop.Now().Add(pause)
		if whole && w.deletes && w.last {
			maps.DeleteFunc(r.void, func(name string, _ clock.Instant) bool { return w.void(name) })
		}
	}
	o := &s.request
	if w.request == 0 || w.request != o.id {
		return
	}
	if o.check.Problem = ""; err != nil {
		o.check.Problem = err.Error()
	} else if whole { // otherwise the group is swept again, perhaps by a new leader
		o.done[id] = true
		o.check.Add(&w.found)
	}
}
