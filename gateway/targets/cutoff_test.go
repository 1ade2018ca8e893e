package targets

import (
	"context"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
)

type sessionLister struct {
	api.UnimplementedISCSIAdminServer
	s *side
}

func (l sessionLister) ListSessions(context.Context, *api.ListSessionsRequest) (*api.ListSessionsResponse, error) {
	if l.s.cutOff.Load() {
		return nil, block.Errorf(block.Unavailable, "cut off")
	}
	out := &api.ListSessionsResponse{}
	for _, s := range l.s.targets.Sessions() {
		out.Sessions = append(out.Sessions, &api.ISCSISession{Target: s.Target})
	}
	return out, nil
}

func TestCutOffGatewayKeepsAnOnlyPath(t *testing.T) {
	t.Parallel()
	for _, multipath := range []bool{false, true} {
		b := newBench(t)
		here, other := b.sides[0], b.sides[1]
		awaitState(t, func() bool { return len(here.targets.view.others()) > 0 })
		d := here.enter(t)
		if multipath {
			other.enter(t)
		}
		for _, silent := range []bool{false, true} {
			other.cutOff.Store(silent)
			for range 2 * onlyPathAfter {
				here.targets.surveyPaths(t.Context())
			}
		}
		here.cutOff.Store(true)
		here.targets.dropCutOff()
		err := past(func() error { return d.WriteAt(t.Context(), make([]byte, block.Size), 0, 0) })
		if (err != nil) != multipath {
			t.Errorf("multipath %v: a write returns %v", multipath, err)
		}
	}
}
