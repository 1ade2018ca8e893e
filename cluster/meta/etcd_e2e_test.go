//go:build e2e || system || long

package meta_test

import (
	"context"
	"errors"
	"net"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/meta/metatest"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

func TestEtcd(t *testing.T) {
	t.Parallel()
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	defer l.Stop()
	server := metatest.StartEtcd(t)
	metatest.Run(t, onSystem(l, func(t *testing.T) meta.Store { return openEtcd(t, server) }))
}

// TestEtcdGoesAwayAndComesBack: calls fail with Unavailable while etcd is away. Afterwards a mirror
// and a session continue.
func TestEtcdGoesAwayAndComesBack(t *testing.T) {
	t.Parallel()
	ctx := context.Background()
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	defer l.Stop()
	server := metatest.StartEtcd(t)
	s := openEtcd(t, server)
	defer s.Close()
	k := onSystem(l, nil)
	put := func(key string) error {
		_, err := s.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Put(key, []byte("v"), 0)}})
		return err
	}
	var m *meta.WatchCache
	var session *meta.Session
	l.Call(func() {
		m = meta.NewWatchCache(l, s, "/t/", func(meta.KV) {}, nil)
		m.Start(ctx)
		session = meta.NewSession(l, s, meta.OwnerTTL, func(meta.LeaseID) {}, nil)
		session.Start(ctx)
	})
	if err := put("/t/a"); err != nil {
		t.Fatal(err)
	}
	if !k.Until(func() bool { return m.Get("/t/a").Exists() && session.Valid() }) {
		t.Fatal("the mirror or the session did not come up")
	}
	server.Kill()
	if err := put("/t/b"); !errors.Is(err, block.Unavailable) {
		t.Fatalf("without etcd: %v", err)
	}
	if _, err := s.Usage(ctx); !errors.Is(err, block.Unavailable) {
		t.Fatalf("usage without etcd: %v", err)
	}
	if !k.Until(func() bool { return !session.Valid() }) {
		t.Fatal("the session never noticed")
	}
	server.Restart(t)
	if !k.Until(func() bool { return session.Valid() }) {
		t.Fatal("the session did not go on")
	}
	if err := put("/t/c"); err != nil {
		t.Fatal(err)
	}
	if !k.Until(func() bool { return m.Get("/t/c").Exists() }) {
		t.Fatal("the mirror did not go on")
	}
	l.Call(func() { m.Stop(); session.Stop(func(error) {}) })
}

// TestUsageWithASilentMember: a member that accepts connections but never answers must not hide the
// answers of the others.
func TestUsageWithASilentMember(t *testing.T) {
	t.Parallel()
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	server := metatest.StartEtcd(t)
	s, err := meta.OpenEtcd(t.Context(),
		meta.EtcdConfig{Endpoints: []string{"http://" + silent.Addr().String(), server.Endpoint}})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	var u meta.Usage
	for range 10 { // the other member may be slow, too
		// Less than the time limit of one call.
		ctx, cancel := context.WithTimeout(t.Context(), 2500*time.Millisecond)
		u, err = s.Usage(ctx)
		cancel()
		if !errors.Is(err, block.Unavailable) {
			break
		}
	}
	if err != nil || u.Bytes == 0 {
		t.Errorf("%+v, %v", u, err)
	}
}

// TestAMirrorFollowsARestore: a server is restored from a backup, and others write so much at once
// that its revision exceeds what the mirror had seen. The keys that the restore removes may be
// older than the mirror, like the groups of a restarted node, and unchanged since.
func TestAMirrorFollowsARestore(t *testing.T) {
	t.Parallel()
	for name, quiet := range map[string]bool{"changes": false, "quiet": true} {
		t.Run(name, func(t *testing.T) { followsARestore(t, quiet) })
	}
}

func followsARestore(t *testing.T, quiet bool) {
	t.Parallel()
	ctx := context.Background()
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	defer l.Stop()
	server := metatest.StartEtcd(t)
	s := openEtcd(t, server)
	defer s.Close()
	k := onSystem(l, nil)
	put := func(key, value string) {
		t.Helper()
		if !k.Until(func() bool {
			_, err := s.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Put(key, []byte(value), 0)}})
			return err == nil
		}) {
			t.Fatalf("%s is not written", key)
		}
	}
	change := func() {
		put("/t/kept", "new")
		put("/t/lost", "v")
	}
	put("/t/kept", "old")
	server.Kill()
	restore := server.Backup(t)
	server.Restart(t)
	if quiet {
		change()
	}
	var m *meta.WatchCache
	l.Call(func() {
		m = meta.NewWatchCache(l, s, "/t/", func(meta.KV) {}, nil)
		m.Start(ctx)
	})
	if !quiet {
		change()
	}
	if !k.Until(func() bool { return m.Get("/t/lost").Exists() }) {
		t.Fatal("the mirror did not come up")
	}
	server.Kill()
	restore()
	server.Restart(t)
	for range 10 {
		put("/other", "v")
	}
	if !k.Until(func() bool { return !m.Get("/t/lost").Exists() && string(m.Get("/t/kept").Value) == "old" }) {
		t.Fatal("the mirror still has what the restore took away")
	}
	l.Call(m.Stop)
}
