package node_test

import (
	"testing"

	"firn.io/firn/cluster/leaders"
	"firn.io/firn/cluster/wire"
)

// TestScrubbingExplainsLoad: a disk reports what a scrub reads, and is excused only while a fast pass runs (C9).
func TestScrubbingExplainsLoad(t *testing.T) {
	t.Parallel()
	l := newLab(t, 1)
	data, m := pattern(1, 128), l.nodes[0]
	newClient(l).attach(l.volume("demo", 64<<20), 1).write(0, 0, data)
	var before, running, paused, last leaders.DiskReport
	var read uint64
	report := func(o wire.ScrubOrder) leaders.DiskReport {
		r := m.node.ReportAfter(o)
		read += r.ReadBytes
		return r
	}
	m.loop.Call(func() {
		before, running, paused = report(wire.ScrubShow), report(wire.ScrubStart), report(wire.ScrubPause)
	})
	if before.Copying || !running.Copying || paused.Copying {
		t.Errorf("excused before a pass: %v, during it: %v, in a pause: %v", before.Copying, running.Copying,
			paused.Copying)
	}
	l.eventually("the excuse ends", func() bool {
		m.loop.Call(func() { last = report(wire.ScrubResume) })
		return !last.Copying
	})
	if read < uint64(len(data)) {
		t.Errorf("%d bytes reported as read, of %d", read, len(data))
	}
}
