package control

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

func TestOwnDeletionsAreLogged(t *testing.T) {
	inLab(t, func(l *lab) {
		g := l.startGateway("gw1")
		var logged []string
		s := New(Config{ID: g.id, Store: g.store, Catalog: g.catalog, Gateway: g.gateway, Gate: g.gate,
			Others: g.others})
		s.guard = authz.NewGuard(authz.Rules{}, time.Now, func(e authz.Event) {
			logged = append(logged, fmt.Sprint(e.Who, " ", e.Action, " ", e.Volume.Name, ", ", e.Detail))
		})
		l.ok(g.admin.CreateVolume(g.life, &api.CreateVolumeRequest{Name: "v", SizeBytes: labStride}))
		v, err := meta.SetPolicy(g.life, g.store, "v",
			meta.Policy{Schedule: &meta.ScheduleChange{To: meta.Schedule{{Every: "daily", Keep: 1}}}})
		l.ok(v, err)
		for _, name := range []string{"old", "new"} {
			l.ok(g.takeSnapshot(g.life,
				namedSnapshot{v, meta.Snapshot{ID: block.NewUUID(), Name: name, Plan: "daily"}}))
		}
		l.ok(nil, s.removeSurplus(g.life, v))
		l.ok(g.remove(g.life, "v", "", meta.TrashVolume))
		l.ok(meta.UpdateVolume(g.life, g.store, v.ID, 0,
			func(v *meta.VolumeMeta) error { v.Trash.Hours = 0; return nil }))
		l.ok(s.deleteExpired(g.life, map[block.VolumeID]bool{v.ID: true}))
		if !slices.Equal(logged, []string{"firn:cluster RemoveSnapshot v, v@old: its schedule keeps it no longer",
			"firn:cluster DeleteVolume v, its time in the trash is over"}) {
			l.Errorf("%q", logged)
		}
	})
}
