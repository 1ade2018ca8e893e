package meta

import (
	"context"
	"errors"
	"strings"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/feature"
)

// TestFieldsOfNewerBuildsAreKept: a volume's record may be written by several builds in turn.
func TestFieldsOfNewerBuildsAreKept(t *testing.T) {
	t.Parallel()
	text := string(EncodeVolume(sampleVolume()))
	newer := strings.TrimSuffix(text, "}") + `,"zoo":{"b": [1, 2],"a":"<"},"added":7}`
	v, err := DecodeVolume(KV{Key: "k", Value: []byte(newer)})
	if err != nil {
		t.Fatal(err)
	}
	v.Epoch++
	again, err := DecodeVolume(KV{Key: "k", Value: EncodeVolume(v)})
	if err != nil || again.Epoch != v.Epoch {
		t.Fatal(again.Epoch, err)
	}
	again.Epoch--
	if got, want := string(EncodeVolume(again)),
		strings.TrimSuffix(text, "}")+`,"added":7,"zoo":{"b":[1,2],"a":"\u003c"}}`; got != want {
		t.Errorf("after two changes the record is\n%s\nand not\n%s", got, want)
	}
	if strings.Contains(string(EncodeVolume(sampleVolume())), "added") {
		t.Error("another volume has the field too")
	}
}

func TestLevelIsRequiredOfAllWhoAreAlive(t *testing.T) {
	t.Parallel()
	ctx, s := context.Background(), NewMem(clock.System{}).Client()
	old := []Op{
		Put(GatewayKey("gw-old"), encode(GatewayMeta{V: Format, ID: "gw-old"}), 0),
		Put(NodeKey(3), EncodeNode(NodeMeta{ID: 3}), 0),
		Put(NodeKey(4), EncodeNode(NodeMeta{ID: 4}), 0), // long dead
		Put(LiveKey(3), encode(LiveMeta{V: Format}), 0),
	}
	if _, err := s.Txn(ctx, Txn{Then: old}); err != nil {
		t.Fatal(err)
	}
	lease, err := s.Grant(ctx, NodeTTL)
	if err != nil {
		t.Fatal(err)
	}
	if err := RegisterGateway(ctx, s, GatewayMeta{ID: "gw-new", Incarnation: 1}, lease); err != nil {
		t.Fatal(err)
	}
	if _, err := RegisterNode(ctx, s, Registration{Node: NodeMeta{ID: 1}, Incarnation: 1}, lease); err != nil {
		t.Fatal(err)
	}
	err = Require(ctx, s, feature.Jobs)
	if !errors.Is(err, block.Unsupported) || !strings.HasSuffix(err.Error(), `upgrade gateway "gw-old", node 3`) {
		t.Errorf("with an old gateway and an old node: %v", err)
	}
	if _, err := s.Txn(ctx, Txn{Then: []Op{Delete(GatewayKey("gw-old")), Delete(LiveKey(3))}}); err != nil {
		t.Fatal(err)
	}
	if err := Require(ctx, s, feature.Jobs); err != nil {
		t.Errorf("the old ones are gone: %v", err)
	}
	previous := GatewayMeta{V: Format, ID: "gw-old", Level: feature.Jobs.CatalogLevel() - 1}
	if _, err := s.Txn(ctx, Txn{Then: []Op{Put(GatewayKey("gw-old"), encode(previous), 0)}}); err != nil {
		t.Fatal(err)
	}
	if err := Require(ctx, s, feature.Jobs); !errors.Is(err, block.Unsupported) {
		t.Errorf("with a gateway one level below: %v", err)
	}
	if err := Require(ctx, s, feature.Clones); err != nil {
		t.Errorf("a feature that this gateway knows: %v", err)
	}
}
