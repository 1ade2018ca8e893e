package node

import (
	"bytes"
	"maps"
	"strings"
	"testing"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
)

func TestQuarantineFile(t *testing.T) {
	q := quarantineList{list: map[seglog.ReplicaKey]string{
		{Group: 7, Replica: 2}:  "its log is damaged: entries up to 12 are missing",
		{Group: 3, Replica: 11}: "two\nlines",
		{Group: 3, Replica: 4}:  strings.Repeat("x", 2*maxReasonBytes),
	}}
	p := q.encode()
	back := quarantineList{list: map[seglog.ReplicaKey]string{}}
	if err := back.decode(p); err != nil || len(back.list) != 3 ||
		back.list[seglog.ReplicaKey{Group: 3, Replica: 11}] != "two lines" {
		t.Fatalf("%q: %v, %v", p, back.list, err)
	}
	for i := range p {
		rotten := bytes.Clone(p)
		rotten[i] ^= 4
		if err := back.decode(rotten); err == nil {
			t.Errorf("a file with byte %d rotten is taken", i)
		}
	}
	if err := back.decode(nil); err == nil {
		t.Error("an empty file is taken")
	}
	for _, bad := range []string{"7\n", "7 2\n", "0 2: x\n", "7 0: x\n", "7 -1: x\n", "a b: x\n", ": x\n",
		"7 2 3: x\n"} {
		if err := back.decode([]byte(bad + sumLine([]byte(bad)))); err == nil {
			t.Errorf("%q is taken", bad)
		}
	}
}

func TestRemovedReplicasAreBarred(t *testing.T) {
	q := quarantineList{list: map[seglog.ReplicaKey]string{}}
	key := func(g, r int) seglog.ReplicaKey {
		return seglog.ReplicaKey{Group: block.GroupID(g), Replica: block.ReplicaID(r)}
	}
	for _, x := range []struct {
		key     seglog.ReplicaKey
		reason  string
		changes bool
	}{
		{key(1, 2), "rot", true}, {key(1, 2), "rot", false}, {key(1, 2), removedReason, true}, {key(1, 2), "", false},
		{key(1, 2), "rot", false},
		{key(1, 4), removedReason, true}, {key(1, 3), removedReason, false}, {key(2, 5), "rot", true},
		{key(2, 5), "", true}, {key(2, 6), "rot", true},
	} {
		if got := q.put(x.key, x.reason); got != x.changes {
			t.Errorf("%v %q: %v", x.key, x.reason, got)
		}
	}
	for k, barred := range map[seglog.ReplicaKey]bool{
		key(1, 1): true, key(1, 2): true, key(1, 4): true, key(1, 5): false, key(2, 5): false, key(2, 6): true,
		key(3, 1): false,
	} {
		if q.bars(k) != barred {
			t.Errorf("%v is barred: %v", k, !barred)
		}
	}
	if len(q.list) != 2 {
		t.Errorf("%v", q.list)
	}
}

// An id that was removed from one disk is not used on another disk of the same node, even if a
// later replica of the group has since been removed from the first disk.
func TestRemovedReplicasAreBarredOnOtherDisks(t *testing.T) {
	first, second := &disk{log: &seglog.Log{}, index: &index.DB{}}, &disk{log: &seglog.Log{}, index: &index.DB{}}
	n := &Node{disks: []*disk{first, second}}
	first.quarantine.list = map[seglog.ReplicaKey]string{}
	for _, id := range []block.ReplicaID{3, 5} {
		first.quarantine.put(seglog.ReplicaKey{Group: 1, Replica: id}, removedReason)
	}
	for id, had := range map[block.ReplicaID]*disk{3: first, 5: first, 6: nil} {
		if got := n.elsewhere(seglog.ReplicaKey{Group: 1, Replica: id}, second); got != had {
			t.Errorf("replica %d: another disk had it: %v", id, got != nil)
		}
	}
}

func FuzzQuarantineFile(f *testing.F) {
	f.Add([]byte("7 2: its log is damaged\n9 1: x\n"))
	f.Fuzz(func(t *testing.T, p []byte) {
		p = append(p, sumLine(p)...)
		q := quarantineList{list: map[seglog.ReplicaKey]string{}}
		if q.decode(p) != nil {
			return
		}
		again := quarantineList{list: map[seglog.ReplicaKey]string{}}
		once := q.encode()
		if err := again.decode(once); err != nil || !maps.Equal(keysOf(again.list), keysOf(q.list)) ||
			!bytes.Equal(again.encode(), once) {
			t.Fatalf("%q becomes %q: %v", p, once, err)
		}
	})
}

func keysOf(m map[seglog.ReplicaKey]string) map[seglog.ReplicaKey]bool {
	out := map[seglog.ReplicaKey]bool{}
	for k := range m {
		out[k] = true
	}
	return out
}
