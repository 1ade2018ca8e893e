package node

import (
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/raftgroup"
)

// These count space reports, so that a pause of this process does not pass for time.
const (
	// suspendAfter is how often a disk is first reported as starved. Disks that starve together learn of each other
	// meanwhile, and all stay.
	suspendAfter = 2
	// neededAfter is how long a starved disk waits to hear from other members, after a start or while it is suspended.
	neededAfter = 6
	// leastSuspension outlasts watchInterval, so that the free space is measured again.
	leastSuspension = 10
)

// suspension takes a starved disk out of the groups that have a majority without it (S7, decision 54). Its replicas
// are closed, so to everybody else they are like those of a node that is down.
type suspension struct {
	on bool
	// reports counts those since the start or the last suspension; starved and needed count those in a row.
	reports, starved, needed int
}

// reportSpace suspends or resumes the disk if that is due, and returns what the other nodes are told of own.
func (d *disk) reportSpace(own diskSpace) diskSpace {
	s := &d.suspension
	inARow := func(count *int, holds bool) int {
		if *count++; !holds {
			*count = 0
		}
		return *count
	}
	s.reports++
	switch {
	case !s.on:
		if inARow(&s.starved, own.starved) > suspendAfter && d.dispensable() {
			d.suspend()
		}
	case s.reports > leastSuspension && !own.starved && !d.cramped():
		d.resume("its file system has room again")
	case inARow(&s.needed, slices.ContainsFunc(d.replicatedGroups(), d.neededBy)) > neededAfter:
		d.resume("a group has no majority without it")
	}
	if s.on || d.hang.out || own.starved && s.reports <= neededAfter {
		return diskSpace{disk: d.id, size: outBytes, out: true}
	}
	return own
}

func (d *disk) suspend() {
	d.logger().Error("other programs have filled the file system, and the other replicas go on without this disk: make room")
	d.suspension = suspension{on: true}
	d.node.register.update()
	d.followSuspension()
}

func (d *disk) resume(why string) {
	d.logger().Info("the disk takes part in its groups again", "reason", why)
	d.suspension.on = false
	d.node.register.update()
	d.followSuspension()
}

// followSuspension closes and opens replicas. It runs regularly, since groups gain and lose members.
func (d *disk) followSuspension() {
	for _, rep := range d.replicas() {
		switch suspend := rep.mustSuspend(); {
		case suspend && !rep.opening:
			rep.suspended = true
			d.node.receiver.Cancel(rep)
			rep.Close()
		case !suspend && rep.suspended:
			if rep.suspended = false; rep.wasOpen() {
				rep.Open()
			}
			d.node.tasks.follow(rep.key.Group)
		}
	}
}

func (rep *replica) mustSuspend() bool { return rep.disk.suspension.on && rep.replicated() }

// replicated reports whether the group has other members. The catalog alone may be outdated, as in a rescue.
func (rep *replica) replicated() bool {
	conf, err := raftgroup.DecodeConf(rep.state.Conf())
	alone := err == nil && len(conf.Members) == 1 && conf.Members[0].Replica == rep.key.Replica
	return !alone && rep.disk.shares(rep.node.tasks.groups[rep.key.Group])
}

// shares reports whether a group has a replica on this disk, and a member on another.
func (d *disk) shares(g meta.GroupMeta) bool {
	return slices.ContainsFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return r.Disk == d.id && !r.Dead() }) &&
		slices.ContainsFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return r.Disk != d.id && !r.Joining })
}

func (d *disk) replicatedGroups() (out []meta.GroupMeta) {
	for _, id := range sortedKeys(d.node.tasks.groups) {
		if g := d.node.tasks.groups[id]; d.shares(g) && !g.Ended && !g.MajorityLost() {
			out = append(out, g)
		}
	}
	return out
}

// dispensable reports whether the disk has replicated groups, and each has a majority on disks that do not starve.
func (d *disk) dispensable() bool {
	groups := d.replicatedGroups()
	return len(groups) > 0 && !slices.ContainsFunc(groups, func(g meta.GroupMeta) bool {
		present, starved := d.otherMembers(g)
		return 2*(present-starved) <= g.Members()
	})
}

func (d *disk) neededBy(g meta.GroupMeta) bool {
	present, _ := d.otherMembers(g)
	return 2*present <= g.Members()
}

// otherMembers counts the members of a group on other disks that have reported lately, and those of them that starve.
func (d *disk) otherMembers(g meta.GroupMeta) (present, starved int) {
	for _, r := range g.Replicas {
		k, ok := d.node.space.recent(r.Disk, d.node.loop.Now())
		if !ok || r.Disk == d.id || r.Joining || r.Dead() {
			continue
		}
		if present++; k.starved {
			starved++
		}
	}
	return present, starved
}
