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
