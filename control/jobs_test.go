package control

import (
	"errors"
	"strings"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

func TestRefusalNamesTheJobThatHasTheVolume(t *testing.T) {
	ctx, attached := t.Context(), block.Errorf(block.Busy, "it has clients")
	s := &Server{store: meta.NewMem(clock.System{}).Client()}
	lease, err := s.store.Grant(ctx, time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		kind, state string
		named       bool
	}{
		{api.JobFlatten, api.JobRunning, true},
		{api.JobRevert, api.JobRunning, true},
		{api.JobRevert, api.JobCanceled, false},
		{api.JobOffload, api.JobRunning, false},
	} {
		v := meta.VolumeMeta{ID: block.NewUUID(), Name: "v"}
		j := meta.JobMeta{ID: block.FormatUUID(block.NewUUID()), Kind: c.kind, State: c.state, Volume: v.ID}
		if err := meta.CreateJob(ctx, s.store, j, meta.JobClaim{Lease: lease}); err != nil {
			t.Fatal(err)
		}
		err := s.namingJob(ctx, v, attached)
		if !errors.Is(err, block.Busy) || strings.Contains(err.Error(), "job cancel "+j.ID[:8]) != c.named {
			t.Errorf("with a %s %s: %v", c.state, c.kind, err)
		}
	}
}

func TestDrainShowsProgress(t *testing.T) {
	at := meta.Storage{Node: 1}
	var start meta.DrainMeta
	inLab(t, func(l *lab) {
		g := l.startGateway("gw1").populate()
		l.ok(nil, meta.StartDrains(g.life, g.store, meta.Storages{at}, 1000))
		l.ok(nil, meta.StartDrains(g.life, g.store, meta.Storages{at}, 1050))
		var err error
		start, err = meta.GetDrain(g.life, g.store, at)
		l.ok(start, err)
	})
	groups := []meta.GroupMeta{{Replicas: []meta.ReplicaMeta{{Node: 1}, {Node: 2}}}}
	if j := presentDrain(at, start, groups, time.Unix(1060, 0)); j.Done != 3 || j.Total != 4 || j.LeftSeconds != 20 {
		t.Error(j)
	}
	if j := presentDrain(at, meta.DrainMeta{}, groups, time.Unix(1060, 0)); j.Total != 1 || j.LeftSeconds != 0 {
		t.Errorf("begun by an older build: %v", j)
	}
}
