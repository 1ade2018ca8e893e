package sim

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

// repairLimit bounds the time of a repair of little data, counted from the detection of the fault.
const repairLimit = 30 * time.Second

// repaired waits until all groups are complete and no replaced replica is left on a disk that is
// present.
func (c *Cluster) repaired() error {
	there := func(r meta.ReplicaMeta) bool {
		return slices.ContainsFunc(c.nodes,
			func(s *storage) bool { return s.running() && s.node.Status().Disks[0].ID == r.Disk })
	}
	whole := func() bool {
		for _, g := range c.groupsNow() {
			if !g.Complete() || slices.ContainsFunc(g.Removed, there) {
				return false
			}
		}
		return !slices.ContainsFunc(c.nodes,
			func(s *storage) bool { return !s.running() || s.node.Status().Retired > 0 })
	}
	if !c.runUntil(repairLimit, whole) {
		return fmt.Errorf("repair: not within %v\n%+v\n%s", repairLimit, c.groupsNow(), c.state())
	}
	return nil
}

// lastIDs returns the highest replica id given out in each group.
func (c *Cluster) lastIDs() map[block.GroupID]block.ReplicaID {
	out := map[block.GroupID]block.ReplicaID{}
	for _, g := range c.groupsNow() {
		out[g.ID] = g.LastReplica
		for _, r := range g.Replicas {
			out[g.ID] = max(out[g.ID], r.Replica)
		}
	}
	return out
}

// settle ends the load and checks everything: what clients read, whether replicas agree, which
// blocks are live, and that no log exceeds its limit.
func (c *Cluster) settle(l *load) error {
	if err := cmp.Or(c.quiesce(l), c.verify(l.w), c.compare(&Report{})); err != nil {
		return err
	}
	var long string
	short := func() bool {
		long = ""
		for _, s := range c.nodes {
			for _, d := range s.node.Status().Disks {
				if d.LogBytes > pace.LogBytes {
					long = fmt.Sprintf("the log of %s claims %d bytes", nodeName(s.id), d.LogBytes)
				}
			}
		}
		return long == ""
	}
	if !c.runUntil(10*time.Second, short) {
		return fmt.Errorf("truncation: %s\n%s", long, c.state())
	}
	return nil
}

// resume restarts the load.
func (c *Cluster) resume(l *load) {
	l.stopped = false
	if a := c.attached(); a != nil {
		a.loop.Post(func() { l.fill(a) })
	}
}

// Magic value of a batch header, and the offset of the batch number in it (docs/internals/format/seglog.md).
const (
	headerMagic  = 0x4c4e5246
	headerNumber = 56
)

// damage stops a node, destroys log headers that hold acknowledged entries that are in no
// checkpoint yet, and restarts the node.
func (s *storage) damage() error {
	s.kill()
	s.forget()
	type header struct {
		name   string
		block  int64
		number uint64
	}
	var found []header
	names, err := s.fs.List(diskDir + "/log")
	if err != nil {
		return err
	}
	for _, name := range names {
		name = diskDir + "/log/" + name
		if !strings.HasSuffix(name, ".seg") {
			continue
		}
		f, err := s.fs.Open(name, vfs.ReadOnly, vfs.ClassLog)
		if err != nil {
			return err
		}
		p := make([]byte, block.Size)
		for b := range pace.SegmentBytes / block.Size {
			if _, err := f.ReadAt(p, b*block.Size); err == nil &&
				binary.LittleEndian.Uint32(p) == headerMagic && p[6] == 1 {
				found = append(found, header{name, b, binary.LittleEndian.Uint64(p[headerNumber:])})
			}
		}
		if err := f.Close(); err != nil {
			return err
		}
	}
	slices.SortFunc(found, func(a, b header) int { return cmp.Compare(b.number, a.number) })
	if len(found) < 40 {
		return fmt.Errorf("only %d batches to destroy", len(found))
	}
	for _, h := range found[4:40] {
		if err := s.fs.Corrupt(h.name, h.block*block.Size+16, 8); err != nil {
			return err
		}
	}
	return s.up()
}

// damaged reports whether the metadata list a damaged replica.
func (c *Cluster) damaged() bool {
	return slices.ContainsFunc(c.groupsNow(), func(g meta.GroupMeta) bool {
		return slices.ContainsFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return r.Damaged })
	})
}
