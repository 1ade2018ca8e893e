package meta_test

import (
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// TestGroupsDecideWhatIsAStandby gives a catalog the records of groups that are ahead, as after a restore (S17).
func TestGroupsDecideWhatIsAStandby(t *testing.T) {
	f := newFixture(t, 3)
	v := f.ready("db")
	attachAfter := func(site meta.SiteMeta) error {
		v.Site = &site
		v.Settings++
		f.ok(f.reconcile(v.ID, meta.VolumeRecord{SizeBytes: v.SizeBytes, Settings: v.Settings,
			Value: meta.EncodeVolume(v)}))
		_, err := meta.AcquireOwner(ctx, f.s, v.ID, meta.OwnerMeta{Gateway: "g", Nonce: 1}, f.lease(meta.OwnerTTL))
		return err
	}
	f.want(attachAfter(meta.SiteMeta{Standby: true}), block.ReadOnly, "is a standby")
	_, _, err := meta.FindSnapshot(ctx, f.s, "db@standby")
	f.want(err, block.NotFound, "no whole backup")
	f.ok(attachAfter(meta.SiteMeta{Primary: meta.Primary{Term: 1, Volume: v.ID}}))
}
