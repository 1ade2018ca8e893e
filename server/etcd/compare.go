package etcd

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/server/v3/etcdserver"
	"go.etcd.io/etcd/server/v3/etcdserver/api/membership"
	"go.etcd.io/etcd/server/v3/storage/mvcc"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// A member compares its data with that of the voters before it serves clients, and then regularly (D2). Etcd's own
// checks stay off: their alarm stops all members, and one that differs at its start ends the process.
const (
	// The pause between two comparisons is compareEvery, and comparePerMiB for each MiB of the database.
	compareEvery  = 20 * time.Second
	comparePerMiB = time.Second
	// recompareEvery is the pause after a comparison that has not ended in agreement.
	recompareEvery = 2 * time.Second
	// compareTime bounds the wait for the voters' hashes.
	compareTime = 5 * time.Second
	// hashRetry is the pause before a voter is asked again. It may not have applied the revision yet.
	hashRetry = 100 * time.Millisecond
	// startRounds is how often a member that starts tries to get a hash, before it serves without one.
	startRounds = 2
)

// ErrOutvoted is the Doubt of a member whose data differs from what a majority of the voters has.
var ErrOutvoted = errors.New("its data differs from that of most voters")

// verdict is the outcome of a comparison.
type verdict int

const (
	unanswered verdict = iota
	agreed
	disputed // some differ, and neither side is a majority
	outvoted
)

// judge takes this member's hash, and those of the voters that have answered. A voter answers itself.
func judge(own uint32, answers []uint32, voters int) verdict {
	found, count := unanswered, map[uint32]int{}
	for _, hash := range answers {
		count[hash]++
		switch most := 2*count[hash] > voters; {
		case most && hash == own:
			return agreed
		case most:
			return outvoted
		case hash != own:
			found = disputed
		}
	}
	return found
}

// Doubt returns why the member's data cannot be trusted, or nil.
func (e *Server) Doubt() error {
	if err := e.doubt.Load(); err != nil {
		return *err
	}
	return nil
}

// Trusted reports whether the member has been compared, and nothing speaks against it.
func (e *Server) Trusted() bool { return e.doubt.Load() != nil && e.Doubt() == nil }

// keepComparing calls serve whenever the member may serve clients. It returns when it is outvoted, or ctx ends.
func (e *Server) keepComparing(ctx context.Context, peers *http.Client, serve func()) {
	last := unanswered
	for round := 1; ; round++ {
		c, pause := e.compare(ctx, peers), recompareEvery
		switch {
		case ctx.Err() != nil:
			return
		case c.verdict == outvoted && last == outvoted:
			e.doubt.Store(&ErrOutvoted)
			return
		case c.verdict == outvoted:
			pause = hashRetry
		case c.verdict == disputed:
			e.dispute(ctx, c.others, serve)
		case c.verdict == agreed, round >= startRounds && e.Doubt() == nil && last != outvoted:
			e.doubt.Store(new(error))
			serve()
			pause = compareEvery + time.Duration(e.etcd.Server.Backend().SizeInUse()>>20)*comparePerMiB
		}
		if c.verdict != unanswered {
			last = c.verdict
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return
		}
	}
}

// dispute handles a difference that no majority decides. The member keeps its vote, which the other one needs, but
// begins to serve only if checksums prove its records. A damaged one does not lead, since a leader fills new members.
func (e *Server) dispute(ctx context.Context, others []*membership.Member, serve func()) {
	var names []string
	for _, m := range others {
		names = append(names, m.Name)
	}
	slices.Sort(names)
	e.doubt.Store(new(error(block.Errorf(block.Corrupt,
		"its data differs from that of %s, and no majority says which is right: start the servers that are down",
		strings.Join(names, " and ")))))
	switch found, err := e.Inspect(ctx); {
	case err != nil:
	case found.Proved():
		serve()
	case len(found.Damaged) > 0 && e.Status().Role == Leader:
		_ = e.HandOver(ctx, uint64(others[0].ID)) // the next round tries again
	}
}

// comparison is the result of one round.
type comparison struct {
	verdict verdict
	others  []*membership.Member // those that differ
}

func (e *Server) compare(ctx context.Context, peers *http.Client) comparison {
	c := e.compareAt(ctx, peers, 0)
	if c.verdict != unanswered {
		return c
	}
	// Damage can make a transaction succeed only here, and the others then never reach this member's revision.
	s := e.etcd.Server
	witness := s.Cluster().Member(s.Leader())
	if voters := e.otherVoters(); len(voters) > 0 && (witness == nil || witness.ID == s.MemberID()) {
		witness = voters[0]
	}
	limited, cancel := context.WithTimeout(ctx, compareTime)
	defer cancel()
	if theirs, err := e.hashOf(limited, peers, witness, 0); err == nil {
		return e.compareAt(ctx, peers, theirs.Revision)
	}
	return c
}

func (e *Server) otherVoters() []*membership.Member {
	s := e.etcd.Server
	return slices.DeleteFunc(s.Cluster().Members(),
		func(m *membership.Member) bool { return m.IsLearner || m.ID == s.MemberID() })
}

// compareAt compares the history up to a revision, or all of it for 0. It waits only until a majority has decided.
func (e *Server) compareAt(ctx context.Context, peers *http.Client, revision int64) (c comparison) {
	others := e.otherVoters()
	if len(others) == 0 {
		return comparison{verdict: agreed}
	}
	var own mvcc.KeyValueHash
	if e.whileOpen(func(kv mvcc.KV) (err error) {
		own, _, err = kv.HashStorage().HashByRev(revision)
		return err
	}) != nil {
		return c
	}
	var hashes []uint32
	if e.Status().Role != Learner {
		hashes = append(hashes, own.Hash)
	}
	voters := len(hashes) + len(others)
	ctx, cancel := context.WithTimeout(ctx, compareTime)
	defer cancel()
	var mu sync.Mutex
	var asking sync.WaitGroup
	for _, m := range others {
		asking.Go(func() {
			theirs, err := e.hashOf(ctx, peers, m, own.Revision)
			if err != nil || theirs.CompactRevision != own.CompactRevision {
				return
			}
			mu.Lock()
			defer mu.Unlock()
			if hashes = append(hashes, theirs.Hash); theirs.Hash != own.Hash {
				c.others = append(c.others, m)
			}
			if c.verdict = judge(own.Hash, hashes, voters); c.verdict == agreed || c.verdict == outvoted {
				cancel()
			}
		})
	}
	asking.Wait()
	return c
}

// hashOf asks a member until ctx ends, by a call of etcd's own, which older builds answer too.
func (e *Server) hashOf(ctx context.Context, peers *http.Client, m *membership.Member,
	revision int64) (mvcc.KeyValueHash, error) {
	for m != nil && ctx.Err() == nil {
		r, err := etcdserver.HashByRev(ctx, e.etcd.Server.Cluster().ID(), peers, e.urlOf(m), revision)
		if err == nil {
			return mvcc.KeyValueHash{Hash: r.Hash, CompactRevision: r.CompactRevision, Revision: r.HashRevision}, nil
		}
		select {
		case <-time.After(hashRetry):
		case <-ctx.Done():
		}
	}
	return mvcc.KeyValueHash{}, block.Unavailable
}

// whileOpen runs read unless etcd stops, and keeps it from closing its database meanwhile.
func (e *Server) whileOpen(read func(mvcc.KV) error) error {
	s, done := e.etcd.Server, make(chan error, 1)
	s.GoAttach(func() { done <- read(s.KV()) })
	select {
	case err := <-done:
		return err
	case <-s.StopNotify():
		return e.stoppedError()
	}
}

// Inspect checks the catalog as this member has it.
func (e *Server) Inspect(ctx context.Context) (meta.Findings, error) {
	var c Copy
	err := e.whileOpen(func(mvcc.KV) (err error) { c, err = e.Copy(ctx); return err })
	return c.inspect(), err
}
