package meta

import (
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

func TestSeparateGatewaysAreKnownUntilRemoved(t *testing.T) {
	ctx, s := t.Context(), NewMem(clock.System{}).Client()
	for _, g := range []GatewayMeta{{ID: "up"}, {ID: "gw", Credentials: &Credentials{}}} {
		if err := RegisterGateway(ctx, s, g, 0); err != nil {
			t.Fatal(err)
		}
	}
	if err := RemoveGateway(ctx, s, "gw"); block.KindOf(err) != block.Busy {
		t.Errorf("while it runs: %v", err)
	}
	if _, err := s.Txn(ctx, Txn{Then: []Op{Delete(GatewayKey("gw"))}}); err != nil {
		t.Fatal(err)
	}
	if known, err := ListKnownGateways(ctx, s); err != nil || len(known) != 1 || known[0].ID != "gw" {
		t.Errorf("known: %+v, %v", known, err)
	}
	if err := RemoveGateway(ctx, s, "gw"); err != nil {
		t.Error(err)
	}
	if err := RemoveGateway(ctx, s, "gw"); block.KindOf(err) != block.NotFound {
		t.Errorf("a second time: %v", err)
	}
}
