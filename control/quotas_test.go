package control

import (
	"errors"
	"strings"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
)

// The groups get a new size before the catalog. If the gateway dies in between, the room must stay taken.
func TestQuotaHoldsAfterAKilledResize(t *testing.T) {
	const size = labBlocks * labStride
	atEachMoment(t, 4, func(l *lab, moment int64) bool {
		first := l.startGateway("gw1")
		l.ok(quotaAPI{Server: first.Server}.SetQuota(first.life,
			&api.SetQuotaRequest{Pattern: "*", LimitBytes: 2 * size}))
		l.ok(first.admin.CreateVolume(first.life, &api.CreateVolumeRequest{Name: "v", SizeBytes: size}))
		first.write("v", 1)
		first.txnFuse.Store(moment)
		grow := &api.ResizeVolumeRequest{Name: "v", SizeBytes: 2 * size}
		_, _ = first.admin.ResizeVolume(first.life, grow) // fails if the gateway dies
		died := first.died()
		first.kill()

		g := l.startGateway("gw2")
		_, notCreated := g.admin.CreateVolume(g.life, &api.CreateVolumeRequest{Name: "w", SizeBytes: size})
		g.wantData("v", 1)
		_, notGrown := g.admin.ResizeVolume(g.life, grow)
		if (notCreated == nil) == (notGrown == nil) || !errors.Is(errors.Join(notCreated, notGrown), block.NoSpace) {
			l.Errorf("there is room for one of them, but creating says %v, and growing %v", notCreated, notGrown)
		}
		return died
	})
}

func TestRevertNamesTheQuotaThatRefusesIt(t *testing.T) {
	const size = labBlocks * labStride
	inLab(t, func(l *lab) {
		g := l.startGateway("gw1")
		l.ok(quotaAPI{Server: g.Server}.SetQuota(g.life, &api.SetQuotaRequest{Pattern: "*", LimitBytes: 2 * size}))
		l.ok(g.admin.CreateVolume(g.life, &api.CreateVolumeRequest{Name: "v", SizeBytes: size}))
		l.ok(g.snapshots.CreateSnapshot(g.life, &api.CreateSnapshotRequest{Name: "v@s"}))
		g.write("v", 1)
		_, err := g.startJob(api.JobRevert, "v@s")
		if !errors.Is(err, block.NoSpace) || !strings.Contains(err.Error(), "firn quota set") {
			l.Errorf("the revert says %v", err)
		}
		g.wantData("v", 1)
	})
}
