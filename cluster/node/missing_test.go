package node_test

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
)

// TestNodeTellsOfMissingReplicas: a node that starts with an empty disk reports how many of its
// assigned replicas are missing and what it serves. Its log says what to do.
func TestNodeTellsOfMissingReplicas(t *testing.T) {
	t.Parallel()
	l := newLab(t, 3)
	l.absentAfter = time.Hour
	l.volume("demo", 16<<20)
	m := l.nodes[1]
	groups, err := meta.ListGroups(l.ctx, l.meta.Client())
	if err != nil || len(groups) == 0 {
		t.Fatal(groups, err)
	}
	given := len(groups) // each has a replica on every node
	l.eventually("all is there", func() bool {
		s, ok := node.Snapshot(m.loop, m.node)
		return ok && s.GivenKnown && s.Given == given && s.Missing == 0
	})

	m.stop()
	if err := os.RemoveAll(m.dir); err != nil {
		t.Fatal(err)
	}
	if err := os.Mkdir(m.dir, 0o755); err != nil {
		t.Fatal(err)
	}
	m.start()
	l.eventually("the missing are counted", func() bool {
		s, ok := node.Snapshot(m.loop, m.node)
		return ok && s.Given == given && s.Missing == given && s.Registered
	})
	want := fmt.Sprintf("node=2 missing=%d replicas=%d", given, given)
	if text := l.log.String(); strings.Count(text, "replicas are missing on this node's disks") != 1 ||
		!strings.Contains(text, want) {
		t.Errorf("the log lacks %q:\n%s", want, text)
	}
}
