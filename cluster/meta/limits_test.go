package meta

import (
	"errors"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
	"firn.io/firn/internal/loop"
)

func TestAnOlderGatewayPreventsLimitsButNotTheirRemoval(t *testing.T) {
	ctx, s := t.Context(), NewMem(loop.NewWorld(1).NewLoop(nil)).Client()
	older := GatewayMeta{V: Format, ID: "old", Level: feature.Limits.CatalogLevel() - 1}
	if _, err := s.Txn(ctx, Txn{Then: []Op{Put(GatewayKey(older.ID), encode(older), 0)}}); err != nil {
		t.Fatal(err)
	}
	v := VolumeMeta{Limits: block.Limits{IOPS: 100, Bandwidth: 1 << 20}}
	if _, err := CreateVolume(ctx, s, NewVolume{Limits: v.Limits}); !errors.Is(err, block.Unsupported) {
		t.Errorf("create: %v", err)
	}
	if _, err := (Policy{IOPS: new(int64(200))}).Applied(ctx, s, v); !errors.Is(err, block.Unsupported) {
		t.Errorf("set: %v", err)
	}
	if v, err := (Policy{IOPS: new(int64)}).Applied(ctx, s, v); err != nil || v.Limits.IOPS != 0 {
		t.Errorf("remove: %+v, %v", v.Limits, err)
	}
}
