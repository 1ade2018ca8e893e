package meta_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/meta/metatest"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

func TestMain(m *testing.M) {
	metatest.Main()
	os.Exit(m.Run())
}

// TestOneMemberNamed checks that a process learns of the members that it was not told of.
func TestOneMemberNamed(t *testing.T) {
	t.Parallel()
	all := metatest.StartMembers(t, 2)
	for _, named := range [][]string{{all[0].Endpoint}, {all[0].Endpoint, all[1].Endpoint}} {
		s, err := meta.OpenEtcd(t.Context(), meta.EtcdConfig{Endpoints: named})
		if err != nil {
			t.Fatal(err)
		}
		defer s.Close()
		u, err := s.Usage(t.Context())
		if err != nil || len(u.Unnamed) != 2-len(named) || len(u.Unnamed) > 0 && u.Unnamed[0] != all[1].Endpoint {
			t.Errorf("told of %v: %v, %v", named, u.Unnamed, err)
		}
		unknown := slices.ContainsFunc(u.Members, func(m meta.EtcdMember) bool { return m.State == meta.MemberUnknown })
		if len(u.Members) != 2 || unknown != (len(named) == 1) {
			t.Errorf("told of %v: %+v", named, u.Members)
		}
	}
}

// TestADeadMemberIsListed checks the hardest case: there is no majority, and the dead member's endpoint is not the
// address that it advertises.
func TestADeadMemberIsListed(t *testing.T) {
	t.Parallel()
	all := metatest.StartMembers(t, 2)
	alias := strings.Replace(all[1].Endpoint, "127.0.0.1", "localhost", 1)
	s, err := meta.OpenEtcd(t.Context(), meta.EtcdConfig{Endpoints: []string{all[0].Endpoint, alias}})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	all[1].Kill()
	u, err := s.Usage(t.Context())
	if err != nil || len(u.Members) != 2 {
		t.Fatalf("%+v, %v", u, err)
	}
	for _, m := range u.Members {
		if (m.State == meta.MemberDown) != (m.Addr == all[1].Endpoint) {
			t.Errorf("%s was killed: %+v", all[1].Endpoint, m)
		}
	}
}

// members is an etcd cluster of three, with a store used by a mirror and a session.
type members struct {
	t          *testing.T
	all        []*metatest.Etcd
	clients    []*clientv3.Client // one for each
	ids        []uint64           // theirs
	store      *meta.Etcd
	loop       *loop.System
	kind       metatest.Kind
	watchCache *meta.WatchCache
	session    *meta.Session
	lost       int // leases; used on the loop
	next       atomic.Int64
}

func startMembers(t *testing.T) *members {
	ctx := t.Context()
	m := &members{t: t, all: metatest.StartMembers(t, 3), loop: loop.NewSystem(clock.System{}, loop.DefaultLimits)}
	t.Cleanup(m.loop.Stop)
	var endpoints []string
	for _, e := range m.all {
		c, err := clientv3.New(clientv3.Config{Endpoints: []string{e.Endpoint}})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { c.Close() })
		r, err := c.Status(ctx, e.Endpoint)
		if err != nil {
			t.Fatal(err)
		}
		m.clients, m.ids, endpoints = append(m.clients, c), append(m.ids, r.Header.MemberId),
			append(endpoints, e.Endpoint)
	}
	var err error
	if m.store, err = meta.OpenEtcd(ctx, meta.EtcdConfig{Endpoints: endpoints}); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { m.store.Close() })
	m.kind = onSystem(m.loop, nil)
	m.loop.Call(func() {
		m.watchCache = meta.NewWatchCache(m.loop, m.store, "/t/", func(meta.KV) {}, nil)
		m.watchCache.Start(ctx)
		m.session = meta.NewSession(m.loop, m.store, meta.OwnerTTL, func(meta.LeaseID) {}, func() { m.lost++ })
		m.session.Start(ctx)
	})
	m.until("a lease", m.session.Valid)
	return m
}

func (m *members) until(what string, cond func() bool) {
	m.t.Helper()
	if !m.kind.Until(cond) {
		m.t.Fatalf("waited in vain for %s", what)
	}
}

// leader returns the leader and its term, as reported by member i. leads is -1 if there is none.
func (m *members) leader(i int) (leads int, term uint64) {
	m.t.Helper()
	r, err := m.clients[i].Status(m.t.Context(), m.all[i].Endpoint)
	if err != nil {
		m.t.Fatal(err)
	}
	return slices.Index(m.ids, r.Leader), r.RaftTerm
}

// write creates and reads a new key, then waits until the mirror has it.
func (m *members) write(ctx context.Context) error {
	key := fmt.Sprintf("/t/%d", m.next.Add(1))
	r, err := m.store.Txn(ctx, meta.Txn{If: []meta.Cond{meta.Absent(key)},
		Then: []meta.Op{meta.Put(key, []byte("v"), 0)}})
	if err != nil || !r.Succeeded {
		return fmt.Errorf("write: %+v, %w", r, err)
	}
	if kv, err := m.store.Get(ctx, key); err != nil || !kv.Exists() {
		return fmt.Errorf("read: %+v, %w", kv, err)
	}
	if !m.kind.Until(func() bool { return m.watchCache.Get(key).Exists() }) {
		return errors.New("the mirror does not follow")
	}
	return nil
}

// TestPausedMember pauses a member that does not lead, as if its machine were paused. No request
// may fail, no lease may be lost, and watches continue.
func TestPausedMember(t *testing.T) {
	t.Parallel()
	m := startMembers(t)
	for paused := range m.all {
		asked := (paused + 1) % len(m.all)
		leads, term := m.leader(asked)
		if leads == paused {
			continue
		}
		var lost int
		m.until("a lease", func() bool { lost = m.lost; return m.session.Valid() })
		m.all[paused].Pause(t)
		var failed atomic.Value
		var busy sync.WaitGroup
		for range 8 {
			busy.Go(func() {
				for range 5 {
					if err := m.write(t.Context()); err != nil {
						failed.Store(err)
					}
				}
			})
		}
		busy.Wait()
		// On an overloaded machine the other two may elect a new leader.
		if _, now := m.leader(asked); now == term {
			if err := failed.Load(); err != nil {
				t.Errorf("member %d paused: %v", paused+1, err)
			}
			m.loop.Call(func() {
				if m.lost > lost {
					t.Errorf("member %d paused: %d leases were lost", paused+1, m.lost-lost)
				}
			})
		}
		m.all[paused].Resume(t)
	}
}

// TestPausedLeader: everything continues with another leader.
func TestPausedLeader(t *testing.T) {
	t.Parallel()
	m := startMembers(t)
	leads, _ := m.leader(0)
	for leads < 0 { // an election is under way
		if _, err := m.store.Get(t.Context(), "/t/"); err != nil && !errors.Is(err, block.Unavailable) {
			t.Fatal(err)
		}
		leads, _ = m.leader(0)
	}
	m.all[leads].Pause(t)
	for m.write(t.Context()) != nil {
	}
	m.until("a lease", m.session.Valid)
}
