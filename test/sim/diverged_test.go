package sim

import (
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/wire"
)

// outvote lets node 3 miss writes, and then go on with an old copy of node 2. It returns node 1, which is back with the
// only copy of those writes.
func (d disaster) outvote() *storage {
	good, copied, behind := d.nodes[0], d.nodes[1], d.nodes[2]
	behind.kill()
	behind.forget()
	fs, store := copied.fs.Crash(nil), copied.disks[0].store.Crash(0)
	d.goOn()
	d.goOn()
	for _, s := range []*storage{good, copied} {
		s.kill()
		s.forget()
	}
	copied.fs, copied.disks[0].store = fs, store
	d.must(copied.up())
	d.must(behind.up())
	d.runFor(5 * time.Second)
	d.must(good.up())
	d.runFor(20 * time.Second)
	if good.diverged() == 0 || d.damaged() {
		d.t.Fatalf("diverged: the only copy is not kept\n%s", d.state())
	}
	return good
}

func (s *storage) diverged() int {
	return len(slices.DeleteFunc(s.node.Status().Replicas,
		func(r node.ReplicaStatus) bool { return !strings.Contains(r.Failed, wire.Diverged) }))
}

// The replicas stay apart without a leader to remind them, and a rescue brings back every write (C10).
func TestOutvotedReplicaIsKept(t *testing.T) {
	o := small(266)
	o.ColdAfter = time.Hour
	rescueOnce(t, o, func(d disaster) {
		good := d.outvote()
		restart := func() int {
			good.kill()
			good.forget()
			d.must(good.up())
			d.runFor(2 * time.Second)
			return good.diverged()
		}
		d.destroy(2, 3)
		if before, after := good.diverged(), restart(); after != before {
			t.Fatalf("diverged: %d replicas before a restart, and %d after it", before, after)
		}
		d.rescue("demo possibly behind")
		d.goOn()
		if n := restart(); n > 0 {
			t.Fatalf("diverged: %d replicas after the rescue", n)
		}
	})
}

// Its node is away for so long that the groups replace it.
func TestOutvotedReplicaOutlastsItsReplacement(t *testing.T) {
	o := small(267)
	o.ColdAfter, o.ReplaceAfter = time.Hour, 30*time.Second
	rescueOnce(t, o, func(d disaster) {
		good := d.outvote()
		others := len(good.node.Status().Replicas) - good.diverged()
		d.destroy(1)
		d.must(d.addNode(4).up())
		d.await("node 1 is replaced", func() bool {
			for _, g := range d.groupsNow() {
				if len(g.Removed) == 0 || !g.Complete() {
					return false
				}
			}
			return true
		})
		d.must(good.up())
		d.runFor(5 * time.Second)
		if n := int(good.node.Status().Counters.Removed); n > others {
			t.Fatalf("diverged: %d only copies were removed", n-others)
		}
	})
}
