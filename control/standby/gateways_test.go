package standby

import (
	"context"
	"errors"
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// stalled is the disk of a gateway that loses its lease when it lists the snapshots. Another one then catches up.
type stalled struct {
	*site
	last *meta.VolumeMeta
}

type stalledVolume struct{ siteVolume }

func (s stalledVolume) Attach(context.Context) (Disk, error) { return &stalled{site: s.site}, nil }

func (s *stalled) Snapshots(ctx context.Context) ([]meta.Snapshot, error) {
	s.last = new(s.v)
	s.must(s.catchUp())
	return s.site.Snapshots(ctx)
}

func (s *stalled) Record() meta.VolumeMeta {
	if s.last != nil {
		return *s.last
	}
	return s.v
}

func (s *stalled) Save(ctx context.Context, state meta.SiteMeta) error {
	if s.last != nil {
		return block.Fenced
	}
	return s.site.Save(ctx, state)
}

func (s *stalled) Take(context.Context, string) (meta.Snapshot, error) {
	return meta.Snapshot{}, block.Fenced
}

func TestGatewayWithoutLeaseRemovesNoLaterSnapshot(t *testing.T) {
	w, a, b := pair(t)
	a.backUp(blocks{4: 9})
	w.must(a.demote())
	f := b.follower()
	f.Volume = stalledVolume{siteVolume{b}}
	if _, err := f.Promote(t.Context(), Consent{}); !errors.Is(err, ErrContended) {
		t.Errorf("got %v, want a call that can be repeated", err)
	}
	b.holds(a.data)
	w.must(b.promote(Consent{}))
}
