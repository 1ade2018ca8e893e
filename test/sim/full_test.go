package sim

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

// hog is another program, which takes all room of a file system, and all that becomes free there, until it is ended.
func (s *storage) hog() (end func()) {
	const name = "hog"
	var size int64
	var ended bool
	var take func()
	take = func() {
		if ended {
			return
		}
		s.c.World.At(s.c.World.Now().Add(50*time.Millisecond), take)
		sp, err := s.fs.Space(diskDir)
		if err != nil || sp.FreeBytes == 0 {
			return
		}
		f, err := s.fs.Open(name, vfs.Create, vfs.ClassOther)
		if size += sp.FreeBytes; err == nil {
			err = cmp.Or(f.Allocate(0, size), f.Sync(), f.Close(), s.fs.SyncDir("."))
		}
		if err != nil {
			s.c.fail(err)
		}
	}
	take()
	return func() {
		ended = true
		if err := s.fs.Remove(name); err != nil {
			s.c.fail(err)
		}
	}
}

func (s *storage) suspended() bool {
	return strings.HasPrefix(s.node.Status().Disks[0].Health.Reason, wire.Suspended)
}

// withoutTier returns the options of a cluster whose data stay on its disks.
func withoutTier(seed uint64) Options {
	o := small(seed)
	o.Pause, o.adjust = 40*time.Millisecond, func(cfg *node.Config) { cfg.Cold = nil }
	return o
}

// A server whose file system another program fills does no more harm than a dead one, also after a start in that
// state. It catches up once there is room.
func TestOneFullFileSystem(t *testing.T) {
	const span = 8 * time.Second
	for seed, capacity := range map[uint64]int64{80: largeDisk, 82: 0} {
		o := withoutTier(seed)
		o.adjust = func(cfg *node.Config) { cfg.Cold, cfg.Disks[0].CapacityBytes = nil, capacity }
		script(t, o, func(c *Cluster, l *load) error {
			work := func() uint64 {
				before := l.w.ended
				c.runFor(span)
				return l.w.ended - before
			}
			s, members := c.leader(), c.lastIDs()
			size, end := s.node.Status().Disks[0].SizeBytes, s.hog()
			work()
			full, named := work(), s.suspended()
			// By now, a real file system would have committed the reserve by itself.
			f, err := s.fs.Open(diskDir+"/"+vfs.ReserveName, 0, vfs.ClassOther)
			if err == nil {
				err = cmp.Or(f.Sync(), f.Close(), s.fs.SyncDir(diskDir))
			}
			if err != nil {
				return err
			}
			s.kill()
			s.crashDisk()
			dead := work()
			s.back(0)
			started := work()
			t.Logf("%d operations while full, %d while dead, %d after a start; longest stall %v", full, dead, started,
				l.w.stall)
			if l.w.failed > 0 || l.w.stall > stallLimit || min(full, started)*10 < dead*7 {
				return fmt.Errorf("progress: one full server holds up the others; %d operations failed", l.w.failed)
			}
			if !named || !s.suspended() || !s.node.Ready() {
				return fmt.Errorf("the full disk is not named: %+v", s.node.Status().Disks[0].Health)
			}
			end()
			work()
			if d := s.node.Status().Disks[0]; d.Health.State != wire.DiskOK || d.SizeBytes < size*9/10 ||
				l.w.failed > 0 || fmt.Sprint(members) != fmt.Sprint(c.lastIDs()) {
				return fmt.Errorf("with room again: %d of %d bytes, %+v", d.SizeBytes, size, d.Health)
			}
			return c.settle(l)
		})
	}
}

// Disks that the cluster's own data fill refuse writes, and keep all copies. So does a majority of starved disks.
func TestFullDisksKeepTheirCopies(t *testing.T) {
	const little = 20 << 20
	for _, cause := range []string{"small disk", "small file system", "all are filled"} {
		t.Run(cause, func(t *testing.T) {
			o := withoutTier(81)
			o.VolumeBytes = 64 << 20
			o.adjust = func(cfg *node.Config) {
				switch cfg.Cold = nil; {
				case cfg.ID == 1 && cause == "small disk":
					cfg.Disks[0].CapacityBytes = little
				case cfg.ID == 1 && cause == "small file system":
					cfg.FS.(*vfs.Sim).SetCapacity(little + 1<<20)
				}
			}
			script(t, o, func(c *Cluster, l *load) error {
				for _, s := range c.nodes {
					if cause == "all are filled" {
						s.hog()
					}
				}
				for range 120 {
					if c.runFor(time.Second); slices.ContainsFunc(c.nodes, (*storage).suspended) {
						return fmt.Errorf("a full disk has cost a copy")
					}
					if l.w.failed > 0 {
						return nil
					}
				}
				return fmt.Errorf("no write was refused\n%s", c.state())
			})
		})
	}
}

// suspendOne fills the file system of a node, and waits until its disk is suspended.
func (c *Cluster) suspendOne() (*storage, error) {
	s := c.leader()
	s.hog()
	if c.runFor(6 * time.Second); !s.suspended() {
		return nil, fmt.Errorf("the disk is not suspended: %+v", s.node.Status().Disks[0].Health)
	}
	return s, nil
}

func TestSuspendedDiskReturnsWhileItIsNeeded(t *testing.T) {
	script(t, withoutTier(83), func(c *Cluster, l *load) error {
		s, err := c.suspendOne()
		if err != nil {
			return err
		}
		other := c.leader()
		other.kill()
		other.crashDisk()
		if c.runFor(15 * time.Second); s.suspended() {
			return fmt.Errorf("the disk stays away from groups without a majority")
		}
		other.back(0)
		if c.runFor(5 * time.Second); !s.suspended() || l.w.failed > 0 {
			return fmt.Errorf("%d operations failed: %+v", l.w.failed, s.node.Status().Disks[0].Health)
		}
		return cmp.Or(c.quiesce(l), c.verify(l.w))
	})
}

func TestSuspendedDiskIsDrained(t *testing.T) {
	o := withoutTier(84)
	o.Nodes, o.Replicas = 4, 3
	script(t, o, func(c *Cluster, l *load) error {
		s, err := c.suspendOne()
		if err != nil {
			return err
		}
		if err := meta.SetDrain(c.ctx, c.Meta.Client(), meta.Storage{Node: s.id}, true); err != nil {
			return err
		}
		c.runFor(15 * time.Second)
		for _, g := range c.groupsNow() {
			var nodes []block.NodeID
			for _, r := range g.Replicas {
				nodes = append(nodes, r.Node)
			}
			if !g.Complete() || slices.Contains(nodes, s.id) || l.w.failed > 0 {
				return fmt.Errorf("drain: %d operations failed; %+v", l.w.failed, g)
			}
		}
		return cmp.Or(c.quiesce(l), c.verify(l.w))
	})
}

func TestReadsGoOnAsFileSystemsFillInTurn(t *testing.T) {
	o := withoutTier(85)
	o.VolumeBytes = 64 << 20
	script(t, o, func(c *Cluster, l *load) error {
		first, err := c.suspendOne()
		if err != nil {
			return err
		}
		for _, s := range c.nodes {
			if s == first {
				continue
			}
			s.hog()
			c.resume(l)
			failed := l.w.failed
			if !c.runUntil(2*time.Minute, func() bool { return l.w.failed > failed }) {
				return fmt.Errorf("no write was refused")
			}
			if err := cmp.Or(c.quiesce(l), c.verify(l.w)); err != nil {
				return err
			}
		}
		return nil
	})
}
