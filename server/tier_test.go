package server

import (
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// TestMissingTierFolder checks that a missing folder is created until a node has identified a
// store. After that, a missing folder means that its disk is not mounted.
func TestMissingTierFolder(t *testing.T) {
	ctx, dir := t.Context(), filepath.Join(t.TempDir(), "cold")
	store := meta.NewMem(clock.System{}).Client()
	f := TierConfig{URL: "file://" + dir}
	exists := func() bool { _, err := os.Stat(dir); return err == nil }
	if err := f.makeDir(ctx, slog.New(slog.DiscardHandler), store); err != nil || !exists() {
		t.Errorf("a first start: %v, the folder is there: %v", err, exists())
	}
	if err := os.Remove(dir); err != nil {
		t.Fatal(err)
	}
	n := meta.NodeMeta{ID: 1, Store: block.StoreID{1}}
	if _, err := store.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Put(meta.NodeKey(1),
		meta.EncodeNode(n), 0)}}); err != nil {
		t.Fatal(err)
	}
	if err := f.makeDir(ctx, slog.New(slog.DiscardHandler), store); err != nil || exists() {
		t.Errorf("a cluster that has a store: %v, the folder is there: %v", err, exists())
	}
}
