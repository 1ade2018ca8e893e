//go:build e2e || system || long

package meta_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/meta/metatest"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// TestAWatchSurvivesCompaction: the changes that a cut-off watch has missed are compacted before it
// returns, so etcd can no longer report them.
func TestAWatchSurvivesCompaction(t *testing.T) {
	t.Parallel()
	ctx := context.Background()
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	defer l.Stop()
	server := metatest.StartEtcd(t)
	direct, err := clientv3.New(clientv3.Config{Endpoints: []string{server.Endpoint}, DialTimeout: 2 * time.Second})
	if err != nil {
		t.Fatal(err)
	}
	writer := meta.WrapEtcd(direct, "the direct way")
	defer writer.Close()
	p := newProxy(t, strings.TrimPrefix(server.Endpoint, "http://"))
	reader, err := meta.OpenEtcd(ctx, meta.EtcdConfig{Endpoints: []string{"http://" + p.listener.Addr().String()}})
	if err != nil {
		t.Fatal(err)
	}
	defer reader.Close()

	put := func(key string) meta.Revision {
		r, err := writer.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Put(key, []byte("v"), 0)}})
		if err != nil {
			t.Fatal(err)
		}
		return r.Revision
	}
	put("/t/stays")
	put("/t/goes")
	k := onSystem(l, nil)
	resyncs := 0
	var stop func()
	var m *meta.WatchCache
	l.Call(func() {
		stop = reader.Watch(l, "/t/", func(n meta.Notice) {
			if n.Resync {
				resyncs++
			}
		})
		m = meta.NewWatchCache(l, reader, "/t/", func(meta.KV) {}, nil)
		m.Start(ctx)
	})
	if !k.Until(func() bool { return len(m.Keys()) == 2 && resyncs == 1 }) {
		t.Fatal("the mirror did not come up")
	}
	p.setCut(true)
	if _, err := writer.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Delete("/t/goes")}}); err != nil {
		t.Fatal(err)
	}
	var last meta.Revision
	for i := range 10 {
		last = put(fmt.Sprintf("/t/%d", i))
	}
	if _, err := direct.Compact(ctx, int64(last)); err != nil {
		t.Fatal(err)
	}
	p.setCut(false)
	if !k.Until(func() bool { return len(m.Keys()) == 11 && !m.Get("/t/goes").Exists() && m.Get("/t/9").Exists() }) {
		t.Fatal("the mirror did not catch up")
	}
	if !k.Until(func() bool { return resyncs == 2 }) {
		t.Fatal("the loss was not told")
	}
	l.Call(func() { stop(); m.Stop() })
}

// TestEtcdIsFoundAgainAtOnce: after a long outage, leases must be renewed before they expire, or
// live owners lose their volumes.
func TestEtcdIsFoundAgainAtOnce(t *testing.T) {
	t.Parallel()
	ctx := context.Background()
	server := metatest.StartEtcd(t)
	p := newProxy(t, strings.TrimPrefix(server.Endpoint, "http://"))
	s, err := meta.OpenEtcd(ctx, meta.EtcdConfig{Endpoints: []string{"http://" + p.listener.Addr().String()}})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	answers := func() bool {
		ctx, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		_, err := s.Get(ctx, "/t")
		return err == nil
	}
	p.setCut(true)
	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()
	// A stall of the machine lengthens one pause between attempts. A growing backoff lengthens all later ones.
	const pause = meta.OwnerTTL - meta.LeaseMargin
	for began := time.Now(); time.Since(began) < 11*time.Second || !p.dialledWithin(pause); <-tick.C {
		if time.Since(began) > time.Minute {
			t.Fatalf("it is not dialled every %v", pause)
		}
		if answers() {
			t.Fatal("it answers though it is cut off")
		}
	}
	p.setCut(false)
	for !answers() {
		<-tick.C
	}
}
