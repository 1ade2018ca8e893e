//go:build e2e || system || long

package sim

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/test/stamp"
)

// side is another volume than the one under load.
type side struct {
	c       *Cluster
	id      block.VolumeID
	history *stamp.History
}

// createSide creates a volume and waits until it is ready.
func (c *Cluster) createSide(name string, replicas int) (*side, error) {
	s := &side{c: c, id: block.VolumeID(c.uuid())}
	s.history = stamp.NewHistory(s.id)
	_, err := meta.CreateVolume(c.ctx, c.Meta.Client(),
		meta.NewVolume{ID: s.id, Name: name, SizeBytes: churnBytes, Replicas: replicas})
	if err != nil {
		return nil, err
	}
	if !c.runUntil(readyLimit, func() bool {
		v, err := meta.GetVolume(c.ctx, c.Meta.Client(), s.id)
		return err == nil && v.State == meta.Ready
	}) {
		return nil, fmt.Errorf("volume %s is not ready within %v", name, readyLimit)
	}
	return s, nil
}

// use attaches the volume, runs do on it, and detaches it when do calls done.
func (s *side) use(do func(v *gateway.Volume, done func(error))) error {
	c := s.c
	var err error
	over := false
	end := func(e error) { err, over = e, true }
	p := c.seats[0].process
	p.loop.Post(func() {
		p.client.For(s.id).StartAttach(c.ctx, s.id, func(a *cluster.Attachment, e error) {
			if e != nil {
				end(e)
				return
			}
			v := gateway.NewVolume(p.loop, a, nil, nil)
			do(v, func(e error) { v.Detach(func(error) { end(e) }) })
		})
	})
	if !c.runUntil(recoveryLimit, func() bool { return over }) {
		return fmt.Errorf("volume %v cannot be used within %v\n%s", s.id, recoveryLimit, c.state())
	}
	return err
}

// fill writes the whole volume.
func (s *side) fill() error {
	return s.use(func(v *gateway.Volume, done func(error)) {
		const sectors = churnBytes / stamp.SectorBytes
		p := make([]byte, churnBytes)
		wr := s.history.Begin(1, 0, sectors, p)
		v.WriteAsync(s.c.ctx, p, 0, func(err error) {
			if err == nil {
				wr.Acked()
			}
			done(err)
		})
	})
}

func (s *side) read() error {
	return s.use(func(v *gateway.Volume, done func(error)) {
		rd := s.history.BeginRead(0)
		v.ReadAsync(s.c.ctx, 0, churnBytes, func(p []byte, err error) {
			if err == nil {
				err = rd.Check(p)
			} else {
				rd.Failed()
			}
			done(err)
		})
	})
}

// truthful waits until the catalog lists the same replicas of every group as the group's leader,
// and no repair is in progress.
func (c *Cluster) truthful() error {
	var why string
	same := func() bool {
		for _, g := range c.groupsNow() {
			if !g.Complete() {
				why = fmt.Sprintf("%+v is not whole", g)
				return false
			}
			for _, s := range c.nodes {
				held := slices.ContainsFunc(s.node.Status().Replicas,
					func(r node.ReplicaStatus) bool { return r.Group == g.ID })
				named := slices.ContainsFunc(g.Replicas, func(r meta.ReplicaMeta) bool {
					return r.Node == s.id && slices.ContainsFunc(s.node.Status().Replicas,
						func(h node.ReplicaStatus) bool {
							return h.Group == g.ID && h.Replica == r.Replica && h.Disk == r.Disk && h.Open
						})
				})
				if held != named {
					why = fmt.Sprintf("%s holds a replica of %+v: %v", nodeName(s.id), g, held)
					return false
				}
			}
		}
		return true
	}
	if !c.runUntil(recoveryLimit, same) {
		return fmt.Errorf("catalog: %s\n%s", why, c.state())
	}
	return nil
}

// resizeLoad changes the size of the volume under load.
func (c *Cluster) resizeLoad(size int64) error {
	var err error
	over := false
	a := c.attached()
	a.loop.Post(func() {
		a.att.StartSettings(c.ctx, cluster.Settings{SizeBytes: size},
			func(_ meta.VolumeMeta, e error) { err, over = e, true })
	})
	if !c.runUntil(recoveryLimit, func() bool { return over }) {
		return fmt.Errorf("the size is not changed within %v", recoveryLimit)
	}
	return err
}

// The metadata are restored from an old backup. Since the backup, replicas were replaced, volumes
// were created (one of them in new groups), and one volume was grown and another deleted. The lost
// records are rebuilt from the groups, the deleted volume stays deleted, and the cluster can then
// lose another node.
func TestRestoreOfAnOldBackup(t *testing.T) {
	o := small(71)
	o.Nodes, o.Replicas, o.ReplaceAfter = 4, 3, 6*time.Second
	script(t, o, func(c *Cluster, l *load) error {
		c.runFor(time.Second)
		old, err := c.createSide("old", 3)
		gone, err2 := c.createSide("gone", 3)
		if err := cmp.Or(err, err2); err != nil {
			return err
		}
		if err := cmp.Or(old.fill(), gone.fill()); err != nil {
			return err
		}
		backup := c.Meta.Backup()
		last := c.lastIDs()

		// All replicas of node 1 are replaced on other nodes, and removed from its disk.
		s := c.nodes[0]
		s.kill()
		s.crashDisk()
		elsewhere := func() bool {
			return !slices.ContainsFunc(c.groupsNow(), func(g meta.GroupMeta) bool {
				return !g.Complete() || slices.ContainsFunc(g.Replicas,
					func(r meta.ReplicaMeta) bool { return r.Node == s.id })
			})
		}
		if !c.runUntil(repairLimit, elsewhere) {
			return fmt.Errorf("repair: not within %v\n%+v", repairLimit, c.groupsNow())
		}
		s.back(0)
		c.runFor(time.Second)
		if err := c.repaired(); err != nil {
			return err
		}
		fresh, err := c.createSide("fresh", 3)
		single, err2 := c.createSide("single", 1) // in groups of their own
		if err := cmp.Or(err, err2); err != nil {
			return err
		}
		if err := cmp.Or(fresh.fill(), single.fill(), c.resizeLoad(24<<20)); err != nil {
			return err
		}
		if _, err := meta.DeleteVolume(c.ctx, c.Meta.Client(), "gone"); err != nil {
			return err
		}
		deleted := func(id block.VolumeID) func() bool {
			return func() bool {
				_, err := meta.GetVolume(c.ctx, c.Meta.Client(), id)
				return errors.Is(err, block.NotFound)
			}
		}
		if !c.runUntil(recoveryLimit, deleted(gone.id)) {
			return fmt.Errorf("a volume is not deleted within %v", recoveryLimit)
		}
		c.runFor(time.Second)
		before := c.groupsNow()

		c.restored = true
		c.Meta.Restore(backup)
		c.runFor(200 * time.Millisecond)
		if !c.runUntil(recoveryLimit, func() bool {
			v, err := meta.GetVolume(c.ctx, c.Meta.Client(), fresh.id)
			return err == nil && v.State == meta.Ready && v.Name == "fresh" && deleted(gone.id)()
		}) {
			return fmt.Errorf("catalog: the new volume is not there, or the deleted one is\n%s", c.state())
		}
		if err := c.truthful(); err != nil {
			return err
		}
		for _, g := range before {
			i := slices.IndexFunc(c.groupsNow(), func(now meta.GroupMeta) bool { return now.ID == g.ID })
			if i < 0 {
				return fmt.Errorf("catalog: group %d is not there", g.ID)
			}
			now := c.groupsNow()[i]
			if now.ConfVersion < g.ConfVersion || now.LastReplica < g.LastReplica ||
				len(now.Replicas) != len(g.Replicas) {
				return fmt.Errorf("catalog: %+v, and was %+v", now, g)
			}
		}
		again := 0
		for id, now := range c.lastIDs() {
			again += int(now - last[id])
		}
		t.Logf("%d replica ids given out since the backup", again)
		v, err := meta.GetVolume(c.ctx, c.Meta.Client(), c.volume.ID)
		if err != nil || v.SizeBytes != 24<<20 {
			return fmt.Errorf("catalog: the volume has %d bytes, error %v", v.SizeBytes, err)
		}
		if next, err := c.createSide("next", 3); err != nil || cmp.Or(next.fill(), next.read()) != nil {
			return fmt.Errorf("a volume that is created after it: %v", err)
		}
		if err := cmp.Or(old.read(), fresh.read(), single.read(), c.settle(l)); err != nil {
			return err
		}
		c.resume(l)
		c.nodes[1].broken = true
		c.nodes[1].kill()
		c.runFor(3 * time.Second)
		return cmp.Or(c.quiesce(l), c.verify(l.w), old.read(), fresh.read())
	})
}

// A restored catalog has begun a replacement, and does not know the node that leads the group by now.
func TestOldOrderEndsUnderAnUnlistedLeader(t *testing.T) {
	o := small(72)
	o.Pause = time.Second
	script(t, o, func(c *Cluster, l *load) error {
		l.stop()
		c.runFor(6 * time.Second)
		leader, all := c.leader().id, c.groupsNow()
		g := all[slices.IndexFunc(all, func(g meta.GroupMeta) bool { return g.ID == c.volume.Spans[0][0] })]
		r := &g.Replicas[slices.IndexFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return r.Node == leader })]
		g.Born = g.BirthMembers()
		r.Node, r.Disk, r.Joining = 9, c.uuid(), true
		_, err := c.Meta.Client().Txn(c.ctx, meta.Txn{Then: []meta.Op{meta.Put(meta.GroupKey(g.ID), meta.EncodeGroup(g), 0)}})
		if c.runFor(2 * time.Second); slices.ContainsFunc(c.groupsNow(), func(g meta.GroupMeta) bool { return g.Joining() }) {
			return fmt.Errorf("catalog: the order stays")
		}
		return cmp.Or(err, c.truthful())
	})
}
