package server

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"time"

	"firn.io/firn/client"
	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/progress"
)

// TestVolumesAreCreatedTogether checks that `firn up` creates all its volumes before it waits for the
// first. Otherwise a thousand of them would take minutes.
func TestVolumesAreCreatedTogether(t *testing.T) {
	store := meta.NewMem(clock.System{}).Client()
	lease, err := store.Grant(t.Context(), time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	node := meta.NodeMeta{ID: 1, Addr: "n", Disks: []meta.DiskMeta{{ID: block.DiskID{1}, CapacityBytes: 1 << 40}}}
	if _, err := meta.RegisterNode(t.Context(), store,
		meta.Registration{Node: node, Boot: "b", Incarnation: 1}, lease); err != nil {
		t.Fatal(err)
	}
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	defer l.Stop()

	// There is no coordinator, so no volume becomes ready: the wait lasts until ctx ends.
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	watched := &creations{Store: store, left: 3, all: cancel}
	s := &servedGateway{store: watched, catalog: control.NewCatalog(l, watched,
		cluster.New(cluster.Config{Loop: l, Store: store}))}
	err = s.ensure(ctx, func(string) {}, 1, []volumeSpec{{"a", 1 << 20}, {"b", 1 << 20}, {"c", 1 << 20}})
	if err == nil || watched.left != 0 {
		t.Errorf("%d volumes were not created before the first wait; %v", watched.left, err)
	}
}

// creations is a store that counts successful transactions down from left, and then calls all.
type creations struct {
	meta.Store
	left int
	all  func()
}

func (c *creations) Txn(ctx context.Context, t meta.Txn) (meta.TxnResult, error) {
	r, err := c.Store.Txn(ctx, t)
	if c.left--; c.left == 0 {
		c.all()
	}
	return r, err
}

// TestUpInAnotherProgram runs a cluster from the defaults, with no command line. An error of Ready stops it.
func TestUpInAnotherProgram(t *testing.T) {
	cfg := DefaultUp()
	cfg.Data, cfg.Volumes = t.TempDir(), []string{"demo=1G"}
	cfg.Frontend.NBD, cfg.Frontend.API, cfg.Frontend.HTTP.Addr = "127.0.0.1:0", "127.0.0.1:0", ""
	cfg.Frontend.ISCSI.Addr, cfg.Frontend.SSD.Bytes = "127.0.0.1:0", 0
	enough := errors.New("enough")
	use := func(s Started) error {
		c, err := client.New(client.Config{Gateways: []string{s.API}})
		if err != nil {
			return err
		}
		defer c.Close()
		v, err := c.Volume(t.Context(), "demo")
		if err != nil {
			return err
		}
		if v.SizeBytes != 1<<30 || s.Nodes != 1 || len(s.Volumes) != 1 || s.Targets["demo"] != "iqn.2026-11.io.firn:demo" {
			t.Errorf("%v in %+v", v, s)
		}
		return enough
	}
	err := cfg.Run(t.Context(), Process{Log: slog.New(slog.DiscardHandler), Progress: progress.Discard, Ready: use})
	if !errors.Is(err, enough) {
		t.Error(err)
	}
}
