package iscsi_test

import (
	"context"
	"encoding/binary"
	"sync"
	"testing"
	"time"

	"firn.io/firn/iscsi"
	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/iscsi/scsi"
)

// slowStore lets a test delay one change of the reservations.
type slowStore struct {
	scsi.MemoryStore
	mu   sync.Mutex
	hold chan chan struct{}
}

func (s *slowStore) Save(ctx context.Context, text []byte, version int64) (int64, error) {
	s.mu.Lock()
	hold := s.hold
	s.hold = nil
	s.mu.Unlock()
	if hold != nil {
		release := make(chan struct{})
		hold <- release
		<-release
	}
	return s.MemoryStore.Save(ctx, text, version)
}

// reserveOut sends PERSISTENT RESERVE OUT with a type for registrants.
func reserveOut(ctx context.Context, c *iscsitest.Client, action byte, key, service uint64) (iscsitest.Result, error) {
	list := make([]byte, 24)
	binary.BigEndian.PutUint64(list, key)
	binary.BigEndian.PutUint64(list[8:], service)
	return c.Do(ctx, []byte{0x5f, action, 5, 0, 0, 0, 0, 0, 24, 0}, list, nil)
}

// TestPreemptEachOther checks two hosts of a cluster that lost contact and preempt and abort each
// other at the same time. One must win, and neither may wait forever.
func TestPreemptEachOther(t *testing.T) {
	t.Parallel()
	store := &slowStore{}
	u, err := scsi.NewUnit(t.Context(), scsi.Config{Device: device(1<<20, 512), Store: store})
	if err != nil {
		t.Fatal(err)
	}
	addr, s := serveUnit(t, u, iscsi.Access{}, iscsi.Options{})
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	const register, preemptAndAbort = 0, 5
	var nodes [2]*iscsitest.Client
	for i := range nodes {
		nodes[i] = enter(t, addr, iscsitest.Login{Initiator: "iqn.test:" + string(rune('a'+i))})
		wantReady(t, nodes[i], 0, 0x2900)
		if r, err := reserveOut(ctx, nodes[i], register, 0, uint64(i)+1); err != nil || r.Status != 0 {
			t.Fatalf("register: %+v, %v", r, err)
		}
	}
	held := make(chan chan struct{}, 1)
	store.mu.Lock()
	store.hold = held
	store.mu.Unlock()
	var all sync.WaitGroup
	var ends [2]iscsitest.Result
	preempt := func(i int) {
		all.Go(func() {
			r, err := reserveOut(ctx, nodes[i], preemptAndAbort, uint64(i)+1, uint64(1-i)+1)
			if ends[i] = r; err != nil {
				t.Errorf("node %d has no answer: %v", i, err)
			}
		})
	}
	preempt(0)
	release := <-held
	preempt(1)
	for inFlight := 0; inFlight < 2; {
		inFlight = 0
		for _, session := range s.Sessions() {
			inFlight += session.InFlight
		}
	}
	close(release)
	all.Wait()
	if ends[0].Status != 0 || ends[1].Status == 0 {
		t.Errorf("node 0 ends with %+v, node 1, which is preempted, with %+v", ends[0], ends[1])
	}
}
