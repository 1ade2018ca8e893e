package control

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/placement"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
	"firn.io/firn/internal/textfmt"
)

// replicaCountPlan works out what another number of replicas of one volume means for its groups. Groups
// are shared, so each has as many replicas as the most demanding of its volumes asks for.
type replicaCountPlan struct {
	*capacityView
	v meta.VolumeMeta // with the new number
	// all holds all volumes, including v, those in the trash, and parents that only clones need.
	all     []meta.VolumeMeta
	demands map[block.VolumeID]*meta.VolumeMeta
	// others lists the other volumes in each group.
	others map[block.GroupID][]*meta.VolumeMeta
}

func (s *Server) recount(ctx context.Context, v meta.VolumeMeta) (*replicaCountPlan, error) {
	r, err := s.capacity(ctx)
	if err != nil {
		return nil, err
	}
	all, err := meta.ListVolumes(ctx, s.store)
	meta.Mask(ctx, all)
	return newRecount(&r, all, v), err
}

func newRecount(r *capacityView, all []meta.VolumeMeta, v meta.VolumeMeta) *replicaCountPlan {
	c := &replicaCountPlan{capacityView: r, v: v, others: map[block.GroupID][]*meta.VolumeMeta{}}
	c.all = append(slices.DeleteFunc(slices.Clone(all), func(o meta.VolumeMeta) bool { return o.ID == v.ID }), v)
	c.demands = meta.Demands(c.all)
	for i := range len(c.all) - 1 {
		for _, g := range c.all[i].Groups() {
			c.others[g] = append(c.others[g], &c.all[i])
		}
	}
	return c
}

// own returns the groups of c.v.
func (c *replicaCountPlan) own() []meta.GroupMeta {
	ids := c.v.Groups()
	return slices.DeleteFunc(slices.Clone(c.groups), func(g meta.GroupMeta) bool { return !slices.Contains(ids, g.ID) })
}

// requestedByOthers returns the highest number of replicas that another volume in a group has. The
// coordinator gives the group that many.
func (c *replicaCountPlan) requestedByOthers(g block.GroupID) (most int) {
	for _, o := range c.others[g] {
		most = max(most, o.Replicas)
	}
	return most
}

// note adds a volume to a list of names for people.
func note(names *[]string, v *meta.VolumeMeta) {
	name := v.Name
	switch {
	case v.State == meta.Deleting:
		name += " (being deleted)"
	case v.Trash != nil:
		name = v.Trash.Name + " (in the trash)"
	}
	if i, there := slices.BinarySearch(*names, name); !there {
		*names = slices.Insert(*names, i, name)
	}
}

// grows reports whether a group of c.v needs replicas that nobody else has asked for.
func (c *replicaCountPlan) grows(g meta.GroupMeta) bool {
	return c.v.Replicas > max(planned(g), c.requestedByOthers(g.ID))
}

// more adds the copies that c.v needs to plan. The error has kind NoSpace if they would fill a disk so far that
// writes are slowed, and the trash is emptied.
func (c *replicaCountPlan) more(f *placementForecast, plan *api.VolumePlan) error {
	own := c.raised()
	var places []meta.ReplicaLocation
	for _, g := range c.groups { // in the coordinator's order, with the copies that others have asked for
		had := max(planned(g), c.requestedByOthers(g.ID))
		f.add(afterMove(g), had-planned(g), false)
		if !slices.Contains(own, g.ID) || !c.grows(g) {
			continue
		}
		bytes, known := f.bytes[g.ID]
		at, ok := f.add(afterMove(g), c.v.Replicas-had, false)
		if !known || !ok || slices.ContainsFunc(at,
			func(p meta.ReplicaLocation) bool { return f.disk(p.Node, p.Disk) == nil }) {
			return block.Errorf(block.Unavailable,
				"%d replicas of volume %q need its present nodes and enough others up, answering, and not being drained: `firn status` shows the nodes",
				c.v.Replicas, c.v.Name)
		}
		if bytes > 0 {
			places = append(places, at...)
		}
		plan.CopyBytes += bytes * int64(len(at))
		for _, o := range c.others[g.ID] {
			note(&plan.CopiedAlong, o)
		}
	}
	lack := f.overfills(places, api.SlowPercent)
	if lack == "" {
		return nil
	}
	along, instead := "", ""
	if len(plan.CopiedAlong) > 0 {
		along = fmt.Sprintf(", with the data of %s in the same groups,", fewOf(plan.CopiedAlong))
		instead = fmt.Sprintf(". To copy it alone, clone a snapshot of it with --replicas %d, and flatten the clone",
			c.v.Replicas)
	}
	return block.Errorf(block.NoSpace, "%d replicas of volume %q%s need %s: add disks or nodes%s",
		c.v.Replicas, c.v.Name, along, lack, instead)
}

// fewOf joins the first few names.
func fewOf(names []string) string {
	const most = 5
	if more := len(names) - most; more > 1 {
		return fmt.Sprintf("%s and %d more", strings.Join(names[:most], ", "), more)
	}
	return strings.Join(names, ", ")
}

// weakAncestors returns the ancestors of c.v that have fewer replicas.
func (c *replicaCountPlan) weakAncestors() (out []*meta.VolumeMeta) {
	for p, depth := c.v.Parent, 0; p != nil && depth < meta.MaxAncestors; depth++ {
		i := slices.IndexFunc(c.all, func(o meta.VolumeMeta) bool { return o.ID == p.Volume })
		if i < 0 {
			break
		}
		if p = c.all[i].Parent; c.all[i].Replicas < c.v.Replicas {
			out = append(out, &c.all[i])
		}
	}
	return out
}

// weaker adds the ancestors of c.v that will have fewer replicas to plan.
func (c *replicaCountPlan) weaker(plan *api.VolumePlan) {
	for _, above := range c.weakAncestors() {
		if above.Trash == nil {
			note(&plan.WeakerAncestors, above)
		}
	}
}

// raised returns the groups that need the replicas of c.v: its own, and those of meta.RaiseTrashedAncestors.
func (c *replicaCountPlan) raised() []block.GroupID {
	ids := c.v.Groups()
	for _, above := range c.weakAncestors() {
		if above.Trash != nil {
			ids = append(ids, above.Groups()...)
		}
	}
	return ids
}

// replicaRemoval is the removal of replicas from one group.
type replicaRemoval struct {
	group meta.GroupMeta
	// surplus is empty while the group has to wait: the coordinator first gives up its unfinished replicas.
	surplus []block.ReplicaID
}

// fewer returns the groups of c.v that have more replicas than any volume needs, and adds them to plan.
func (c *replicaCountPlan) fewer(plan *api.VolumePlan) (out []replicaRemoval, err error) {
	held := map[block.DiskID]int{} // replicas that stay for certain, by disk
	var over []meta.GroupMeta
	keep := map[block.GroupID]int{}
	for _, g := range c.own() {
		keep[g.ID] = c.demands[c.v.ID].Replicas
		for _, o := range c.others[g.ID] {
			by := c.demands[o.ID]
			if keep[g.ID] = max(keep[g.ID], by.Replicas); by.Replicas > c.v.Replicas && planned(g) > c.v.Replicas {
				note(&plan.KeptFor, by)
			}
		}
		// The coordinator gives up new replicas only all together.
		if g.Members() > keep[g.ID] || g.Growing() && g.Members() >= max(c.v.Replicas, c.requestedByOthers(g.ID)) {
			over = append(over, g)
		}
	}
	for _, g := range c.groups {
		for _, m := range g.Replicas {
			if !slices.ContainsFunc(over, func(o meta.GroupMeta) bool { return o.ID == g.ID }) {
				held[m.Disk]++
			}
		}
	}
	for _, g := range over {
		one := replicaRemoval{group: g}
		switch {
		case g.Growing():
		case g.Joining():
			return nil, block.Errorf(block.Busy,
				"a replica of volume %q is being moved or replaced: try again when `firn status` shows no repair",
				c.v.Name)
		default:
			if one.surplus, err = c.surplus(g, keep[g.ID], held); err != nil {
				return nil, err
			}
		}
		out = append(out, one)
		plan.RemovedReplicas += uint32(len(g.Replicas) - min(g.Members(), keep[g.ID]))
		for _, o := range c.others[g.ID] {
			if o.State != meta.Deleting {
				note(&plan.ThinnedAlong, o)
			}
		}
	}
	return out, nil
}

// surplus chooses the members that go if a group keeps that many. Those that stay work now, and are spread like
// new ones. Disks that are being drained, or have had bad checksums, come last. It counts them in held.
func (c *replicaCountPlan) surplus(g meta.GroupMeta, keep int, held map[block.DiskID]int) ([]block.ReplicaID, error) {
	var sound, working, staying []placement.Disk
	for _, m := range g.Replicas {
		d := c.disk(m.Node, m.Disk)
		if _, follows := c.served.Count(g.ID, m); !follows || d == nil {
			continue
		}
		is := placement.Disk{Node: m.Node, Zone: c.served.Nodes[m.Node].Zone, Disk: m.Disk,
			CapacityBytes: d.CapacityBytes, Replicas: held[m.Disk], FreeSpace: 1}
		if working = append(working, is); !d.Draining && d.CorruptReads == 0 {
			sound = append(sound, is)
		}
	}
	if len(working) < keep || 2*len(working) <= g.Members() {
		return nil, block.Errorf(block.Unavailable,
			"only %d of the %d replicas of group %d work, so none can be removed: `firn health` says why",
			len(working), g.Members(), g.ID)
	}
	if len(g.Surplus) == g.Members()-keep { // an earlier order holds, unless it waits for a member that is down
		ordered := slices.DeleteFunc(slices.Clone(working), func(d placement.Disk) bool {
			return slices.ContainsFunc(g.Replicas,
				func(m meta.ReplicaMeta) bool { return m.Disk == d.Disk && slices.Contains(g.Surplus, m.Replica) })
		})
		if len(ordered) == keep {
			sound = ordered
		}
	}
	for range keep {
		d, ok := placement.PlaceReplica(sound, staying)
		if !ok {
			d, _ = placement.PlaceReplica(working, staying)
		}
		staying = append(staying, d)
		held[d.Disk]++
	}
	var out []block.ReplicaID
	for _, m := range g.Replicas {
		if !slices.ContainsFunc(staying, func(d placement.Disk) bool { return d.Disk == m.Disk }) {
			out = append(out, m.Replica)
		}
	}
	return out, nil
}

// planReplicas checks that v, which had the number was, can get its number of replicas. It fills in plan.
func (s *Server) planReplicas(ctx context.Context, v meta.VolumeMeta, was int, plan *api.VolumePlan) error {
	for begun := time.Now(); ; plan.Reset() {
		c, err := s.recount(ctx, v)
		if err != nil {
			return err
		}
		err = s.checkRecount(ctx, c, was, plan)
		if v.Replicas <= was || !errors.Is(err, block.Unavailable) ||
			time.Since(begun) > newNodeTime || c.candidates() < v.Replicas {
			return err
		}
		select {
		case <-time.After(settlePause):
		case <-ctx.Done():
			return err
		}
	}
}

// newNodeTime is how long more replicas wait for nodes that are alive, but have not answered yet. One that has just
// joined is in the catalog before all gateways have connected to it.
const newNodeTime = 15 * time.Second

// candidates returns the number of nodes that are alive, and may take replicas.
func (c *replicaCountPlan) candidates() (count int) {
	for _, n := range c.nodes {
		if n.Alive && !n.Draining {
			count++
		}
	}
	return count
}

func (s *Server) checkRecount(ctx context.Context, c *replicaCountPlan, was int, plan *api.VolumePlan) (err error) {
	v := c.v
	c.weaker(plan)
	if clone := c.demands[v.ID]; v.Replicas < was && clone.Replicas > v.Replicas {
		var name []string
		note(&name, clone)
		return block.Errorf(block.Busy,
			"the clone %s has %d replicas, and reads the data of volume %q: first flatten it, or give it fewer",
			name[0], clone.Replicas, v.Name)
	}
	raised := c.raised()
	grows := func(g meta.GroupMeta) bool { return slices.Contains(raised, g.ID) && c.grows(g) }
	if (v.Replicas > was || len(raised) > len(v.Groups())) && slices.ContainsFunc(c.groups, grows) {
		err = c.more(s.forecast(ctx, c.capacityView), plan)
	}
	if err != nil || v.Replicas > was {
		return err
	}
	shrinks, err := c.fewer(plan)
	if err == nil && len(shrinks) > 0 {
		err = meta.Require(ctx, s.store, feature.FewerReplicas)
	}
	return err
}

// Removing replicas takes a few entries in each group. Before that, a replica that is to be the only one reads all
// its data. shed looks every shedPause, for shedTime at most.
const (
	shedPause = 250 * time.Millisecond
	shedTime  = 45 * time.Second
)

// shed removes the replicas of a volume's groups that no volume needs. It returns when they have left the groups.
// Their nodes then delete their data.
func (s *Server) shed(ctx context.Context, id block.VolumeID) error {
	ctx, cancel := context.WithTimeout(ctx, shedTime)
	defer cancel()
	var trouble error
	for {
		left, err := s.requestShrinks(ctx, id)
		if err == nil && left == 0 {
			return nil
		}
		if ctx.Err() == nil {
			trouble = cmp.Or(err, fmt.Errorf(
				"the order stands for %d %s; a last replica first reads and mends all its data, which takes time", left,
				textfmt.Plural(left, "group")))
		}
		select {
		case <-time.After(shedPause):
		case <-ctx.Done():
			return block.Wrap(block.Unavailable, cmp.Or(trouble, err),
				"the settings are stored, but some replicas are left: see `firn health`, and repeat the command")
		}
	}
}

// requestShrinks gives each group of a volume that has too many replicas the order to shrink, and
// returns how many such groups there are.
func (s *Server) requestShrinks(ctx context.Context, id block.VolumeID) (int, error) {
	v, err := meta.GetVolume(ctx, s.store, id)
	if err != nil {
		return 0, err
	}
	c, err := s.recount(ctx, v)
	if err != nil {
		return 0, err
	}
	shrinks, err := c.fewer(&api.VolumePlan{})
	if err != nil || len(shrinks) == 0 {
		return 0, err
	}
	if err := meta.Require(ctx, s.store, feature.FewerReplicas); err != nil {
		return 0, err
	}
	for _, one := range shrinks {
		if len(one.surplus) > 0 {
			err = cmp.Or(err, meta.ShrinkGroup(ctx, s.store, one.group.ID, one.group.ConfVersion, one.surplus))
		}
	}
	return len(shrinks), err
}

// addReplicas tells of each volume whose groups have another number of replicas than it asks for.
func addReplicas(groups []meta.GroupMeta, volumes ...*api.Volume) {
	members := map[uint64]uint32{}
	for _, g := range groups {
		members[uint64(g.ID)] = uint32(g.Members())
	}
	for _, v := range volumes {
		least, most := uint32(0), uint32(0)
		for _, g := range v.Groups {
			if n, known := members[g]; known {
				least, most = min(cmp.Or(least, n), n), max(most, n)
			}
		}
		if least != v.Replicas || most != v.Replicas {
			v.LeastReplicas, v.MostReplicas = least, most
		}
	}
}
