//go:build e2e || system || long

package sim

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
	"firn.io/firn/internal/block"
)

// A disk hangs while its node is alive. If the hang is shorter than the time allowed for a missing
// disk, no replica is replaced. If it is longer, the disk's replicas are replaced on another node
// or on the node's other disk, and the old ones are removed when the disk works again.
func TestADiskThatHangsForLongIsReplaced(t *testing.T) {
	const patience = 10 * time.Second
	for _, x := range []struct {
		name         string
		nodes, disks int
	}{{"another node", 4, 1}, {"another disk", 3, 2}} {
		t.Run(x.name, func(t *testing.T) {
			o := small(75)
			o.Nodes, o.Disks, o.Replicas = x.nodes, x.disks, 3
			o.AbsentAfter, o.Pause = patience, 200*time.Millisecond
			script(t, o, func(c *Cluster, l *load) error {
				c.runFor(2 * time.Second)
				s, last := c.leader(), c.lastIDs()
				disk, id, had := c.leading(s)
				l.w.stall = 0
				disk.hangs = c.World.Now().Add(patience)
				c.runFor(patience + 5*time.Second)
				if now := c.lastIDs(); !maps.Equal(last, now) {
					return fmt.Errorf("repair: of %d replicas on a disk that hung for %v; ids %v, then %v", had,
						patience, last, now)
				}
				disk.hangs = c.World.Now().Add(3 * patience)
				elsewhere := func() bool { return !c.counts(id) }
				if !c.runUntil(patience+repairLimit, elsewhere) {
					return fmt.Errorf("repair: the groups count on a disk that hangs\n%+v\n%s", c.groupsNow(),
						c.state())
				}
				if n := s.node.Status().Counters.Removed; n > 0 {
					return fmt.Errorf("removal: %d replicas, from a disk that hangs", n)
				}
				c.runFor(disk.hangs.Sub(c.World.Now()))
				if err := cmp.Or(c.repaired(), c.settle(l)); err != nil {
					return err
				}
				if n := s.node.Status().Counters.Removed; n != uint64(had) || l.w.stall > stallLimit {
					return fmt.Errorf("%d replicas of %d were removed from a disk that came back; longest stall %v", n,
						had, l.w.stall)
				}
				t.Logf("%d replicas moved, longest stall %v", had, l.w.stall)
				return nil
			})
		})
	}
}

// counts reports whether a group lacks a replica, or still has a member on the disk.
func (c *Cluster) counts(disk block.DiskID) bool {
	return slices.ContainsFunc(c.groupsNow(), func(g meta.GroupMeta) bool {
		return !g.Complete() || slices.ContainsFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return r.Disk == disk })
	})
}

// leading returns the disk on which a node leads the group of the first chunk under load, the
// disk's id, and the number of replicas on it.
func (c *Cluster) leading(s *storage) (disk *simDisk, id block.DiskID, replicas int) {
	st := s.node.Status()
	r := slices.IndexFunc(st.Replicas, func(r node.ReplicaStatus) bool { return r.Group == c.volume.Spans[0][0] })
	d := slices.IndexFunc(st.Disks, func(d node.DiskStatus) bool { return d.ID == st.Replicas[r].Disk })
	return s.diskAt(st.Disks[d].Dir), st.Disks[d].ID, st.Disks[d].Replicas
}
