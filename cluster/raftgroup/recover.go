package raftgroup

import (
	"fmt"

	"go.etcd.io/raft/v3"
	pb "go.etcd.io/raft/v3/raftpb"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// recoveryBytes is the size of one log read while a replica opens.
const recoveryBytes = 1 << 20

// Open recovers a replica and starts it. It first brings the log in line with the applied state
// (L6), then applies the committed entries above it in batches and keeps the rest of the log in
// memory. It calls done on the loop. After an error the replica is not open. Errors are of kind
// Exists or Corrupt (log or state damaged), or come from Log or StateMachine.
//
// Several replicas of one group may open at once, for example when the disk of one hangs; the first
// that is ready wins. The caller must not open the same replica twice at once.
func (h *Host) Open(cfg GroupConfig, done func(*Group, error)) {
	if h.groups[cfg.Group] != nil {
		h.loop.Post(func() { done(nil, block.Errorf(block.Exists, "group %d is open", cfg.Group)) })
		return
	}
	if cfg.Loop == nil {
		cfg.Loop = h.loop
	}
	g := &Group{host: h, cfg: cfg, staged: make(map[EntryID]tailEntry)}
	r := &replicaRecovery{g: g, done: func(err error) {
		if err == nil && h.groups[cfg.Group] != nil {
			err = block.Errorf(block.Exists, "another replica of the group is open")
		}
		if err != nil {
			g.release()
			done(nil, fmt.Errorf("open group %d replica %d: %w", cfg.Group, cfg.Replica, err))
			return
		}
		g.disk = h.diskOf(cfg.Disk)
		h.add(g)
		if cfg.Diverged {
			g.fail(ErrDiverged)
		} else if g.conf.sole(cfg.Replica) {
			g.Campaign() // there is no other member to wait for
		}
		done(g, nil)
	}}
	h.loop.Post(r.start)
}

// replicaRecovery opens one replica, step by step.
type replicaRecovery struct {
	g    *Group
	next uint64 // the first entry not read yet
	last uint64
	done func(error)
	// change is the newest membership change not known to be committed; 0: none.
	change uint64
}

func (r *replicaRecovery) start() {
	g, log := r.g, r.g.cfg.Log
	conf, err := DecodeConf(g.cfg.State.Conf())
	if err != nil {
		r.done(err)
		return
	}
	g.conf = conf
	g.applied = g.cfg.State.Applied()
	g.hard = log.HardState()
	if g.hard.Term < g.applied.Term {
		g.hard.Term, g.hard.Vote = g.applied.Term, 0
	}
	if g.applied.Index+1 < log.FirstIndex() {
		r.done(block.Errorf(block.Corrupt, "the log starts at %d, applied is %d", log.FirstIndex(), g.applied.Index))
		return
	}
	if term, ok := log.Term(g.applied.Index); !ok || term != g.applied.Term {
		// L6: the log has lost applied entries and starts again after them.
		g.hard.Commit = g.applied.Index
		hs, at := g.hard, g.applied
		log.Append(LogWrite{HardState: &hs, Truncate: &at}, func(err error) {
			if err != nil {
				r.done(err)
				return
			}
			r.begin()
		})
		return
	}
	r.begin()
}

func (r *replicaRecovery) begin() {
	g := r.g
	r.last = g.cfg.Log.LastIndex()
	g.hard.Commit = max(g.hard.Commit, g.applied.Index)
	if g.hard.Commit > r.last {
		r.done(block.Errorf(block.Corrupt, "the log ends at %d, committed is %d", r.last, g.hard.Commit))
		return
	}
	r.next = g.applied.Index + 1
	r.read()
}

// read fetches the next batch off the loop.
func (r *replicaRecovery) read() {
	if r.next > r.last {
		r.run()
		return
	}
	log, lo, hi := r.g.cfg.Log, r.next, r.last+1
	var ents []LogEntry
	var err error
	r.g.cfg.Loop.Do(loop.DiskRead, func() { ents, err = log.Read(lo, hi, recoveryBytes, false) }, func() {
		if err == nil && len(ents) == 0 {
			err = block.Errorf(block.Corrupt, "entry %d cannot be read", lo)
		}
		if err != nil {
			r.done(err)
			return
		}
		r.take(ents)
	})
}

func (r *replicaRecovery) take(ents []LogEntry) {
	g := r.g
	for _, le := range ents {
		if term, ok := g.cfg.Log.Term(le.Index); le.Index != r.next || !ok || term != le.Term {
			r.done(block.Errorf(block.Corrupt, "entry %d of term %d is read where %d is due", le.Index, le.Term,
				r.next))
			return
		}
		en := heldOf(le)
		if le.Index > g.hard.Commit {
			g.tail.push(en)
			if err := r.learn(&en); err != nil {
				r.done(err)
				return
			}
		} else if err := r.apply(&en); err != nil {
			r.done(err)
			return
		}
		r.next++
	}
	r.read()
}

func (r *replicaRecovery) apply(e *tailEntry) error {
	if _, err := r.g.applyEntry(e.entry); err != nil {
		return fmt.Errorf("apply entry %d: %w", e.id().Index, err)
	}
	r.g.applied = e.id()
	return nil
}

// learn treats a membership change as proof that the previous change is committed, since a leader
// proposes a change only after the previous one has committed. The hard state may not show that
// commit yet, if a crash left a write only partly durable. Without this proof, the replica might
// still use the membership from before the last two changes. A majority of those old members could
// elect it, although it lacks entries that the present members committed.
func (r *replicaRecovery) learn(e *tailEntry) error {
	g := r.g
	if e.entry.GetType() == pb.EntryNormal {
		return nil
	}
	for was := r.change; g.applied.Index < was; {
		if err := r.apply(g.tail.at(g.applied.Index + 1)); err != nil {
			return err
		}
	}
	g.hard.Commit = max(g.hard.Commit, r.change)
	r.change = e.id().Index
	return nil
}

// run creates the Raft node.
func (r *replicaRecovery) run() {
	g := r.g
	// written stays empty, so the hard state is written again and is durable before this replica
	// sends anything. The log's current hard state may still be in flight to the disk, if the
	// replica was open earlier in this process.
	g.commit = g.hard.Commit
	g.slowest = g.cfg.Log.FirstIndex() - 1 // no follower can get truncated entries from this log
	if len(g.tail.ents) == 0 {
		g.tail.first = r.last + 1
	}
	node, err := raft.NewRawNode(&raft.Config{
		ID:                        uint64(g.cfg.Replica),
		ElectionTick:              ElectionTicks,
		HeartbeatTick:             HeartbeatTicks,
		Storage:                   raftStorage{g},
		Applied:                   g.applied.Index,
		AsyncStorageWrites:        true,
		MaxSizePerMsg:             maxAppendHeaders,
		MaxCommittedSizePerReady:  maxApplyHeaders,
		MaxUncommittedEntriesSize: maxUncommittedHeaders,
		MaxInflightMsgs:           maxInflightAppends,
		CheckQuorum:               true,
		PreVote:                   true,
		ReadOnlyOption:            raft.ReadOnlySafe,
		DisableProposalForwarding: true,
		StepDownOnRemoval:         true,
		Logger:                    raftLogger{g},
	})
	if err != nil {
		r.done(err)
		return
	}
	g.raft = node
	g.notified, g.heard = g.host.ticks, g.host.ticks
	r.done(nil)
}
