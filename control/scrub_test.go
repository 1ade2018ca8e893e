package control

import (
	"errors"
	"strings"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/transport/inproc"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

func TestScrubOrders(t *testing.T) {
	inLab(t, func(l *lab) {
		second := l.startNode(2)
		g := l.startGateway("g")
		a, all := scrubAPI{Server: g.Server}, &api.ScrubRequest{}
		want := func(first, second string) []*api.DiskScrub {
			l.Helper()
			r, err := a.List(g.life, all)
			if l.ok(r, err); len(r.Disks) != 2 || r.Disks[0].State != first || r.Disks[1].State != second {
				l.Fatalf("%v, want %s and %s", r, first, second)
			}
			return r.Disks
		}
		disks := want(api.ScrubSteady, api.ScrubSteady)
		l.ok(a.Pause(g.life, &api.ScrubRequest{Disk: disks[1].Disk[:13]}))
		want(api.ScrubSteady, api.ScrubPaused)
		l.ok(a.Start(g.life, all))
		if d := want(api.ScrubSteady, api.ScrubSteady)[1]; d.Passes != 1 || d.LastEnded == 0 || d.PausedSince != 0 {
			l.Errorf("after a pass over an empty disk: %v", d)
		}
		for _, id := range []block.DiskID{{}, block.NewUUID()} {
			if _, err := a.Pause(g.life, &api.ScrubRequest{Disk: id.String()}); err == nil {
				l.Errorf("disk %v was paused", id)
			}
		}

		l.lagging.Store([2]*inproc.Network{g.network, second}, true)
		if _, err := a.Pause(g.life, all); !errors.Is(err, block.Unavailable) ||
			!strings.Contains(err.Error(), "1 of 2 disks") || !strings.Contains(err.Error(), disks[1].Disk) {
			l.Errorf("with a silent node: %v", err)
		}
		want(api.ScrubPaused, api.ScrubUnknown)
	})
}

// TestScrubOrderIsConfirmed: only a disk that has stored the order counts (O3).
func TestScrubOrderIsConfirmed(t *testing.T) {
	id, paused := block.DiskID{1}, wire.ScrubState{Paused: true}
	n := meta.NodeMeta{ID: 1, Disks: []meta.DiskMeta{{ID: id}, {ID: block.DiskID{2}, Failed: true}}}
	for text, a := range map[string]nodeResponse[[]wire.DiskScrub]{
		"no room":      {said: []wire.DiskScrub{{Disk: id, ScrubState: paused, Unsaved: true, Problem: "no room"}}},
		"too slow":     {said: []wire.DiskScrub{{Disk: id, ScrubState: paused, Unsaved: true}}},
		"came between": {said: []wire.DiskScrub{{Disk: id}}},
		"is missing":   {},
		"older":        {err: block.Errorf(block.Unsupported, "older")},
	} {
		got := scrubOutcomes(n, block.DiskID{}, wire.ScrubPause, a)
		if len(got) != 1 || got[0].err == nil || !strings.Contains(got[0].err.Error(), text) {
			t.Errorf("%s: %+v", text, got)
		}
	}
}
