package node_test

import (
	"bytes"
	"fmt"
	"testing"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// TestJournalsWaitForAllNodes also goes back to the format without them.
func TestJournalsWaitForAllNodes(t *testing.T) {
	t.Parallel()
	l := newLab(t, 1)
	m := l.nodes[0]
	a := newClient(l).attach(l.volume("v", 16<<20), 1)
	m.stop()
	level := feature.IndexJournal.CatalogLevel()
	for i, step := range []struct {
		other          feature.CatalogLevel // of a node that is down
		back, journals bool
	}{{level - 1, false, false}, {level, false, true}, {level, true, false}} {
		other := fmt.Appendf(nil, `{"v":1,"id":9,"addr":"node9","catalog":%d}`, step.other)
		put := meta.Txn{Then: []meta.Op{meta.Put(meta.NodeKey(9), other, 0)}}
		if _, err := l.meta.Client().Txn(l.ctx, put); err != nil {
			t.Fatal(err)
		}
		m.index = index.Options{JournalSegments: 1, NoJournal: step.back}
		m.start()
		l.eventually("the node knows the others", func() (known bool) {
			m.loop.Call(func() { known = m.node.KnowsNodes() })
			return known
		})
		a.write(0, block.Index(i), pattern(i+1, 1))
		for b := range i + 1 {
			if !bytes.Equal(a.read(1, 0, block.Index(b), 1), pattern(b+1, 1)) {
				t.Errorf("%+v: block %d has changed", step, b)
			}
		}
		m.stop()
		journals := false
		editIndex(t, m.dir, func(_ func(k, v []byte), k, _ []byte) { journals = journals || k[4] == 0x0f })
		if journals != step.journals {
			t.Errorf("%+v: the index has journals: %v", step, journals)
		}
	}
}
