package raftgroup

import (
	"encoding/binary"
	"slices"

	pb "go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// A membership change is a Raft entry of kind ConfChangeV2. Its context holds two things that the
// library does not store: the conf that the change was decided on, and the nodes of new members.
// Whether a change is valid is decided at apply, identically on every replica. A change decided on
// another conf, or naming members that are not there, is void (C2), and the library never sees it.
//
// A joint change always ends with an explicit entry, proposed by whichever replica leads. The
// library's automatic entry has no data, so the log could not tell it from a new leader's first
// entry.

// ChangeKind is the kind of a membership change.
type ChangeKind uint8

const (
	// AddLearner adds Members. All are new: their replica ids are above every id that the group
	// ever assigned (C1).
	AddLearner ChangeKind = 1
	// Replace promotes the learners in Members to voters and removes the members in Remove, in one
	// joint change. The leader ends the joint state.
	Replace ChangeKind = 2
	// Leave ends a joint change.
	Leave ChangeKind = 3
	// DropLearner removes the learners in Remove.
	DropLearner ChangeKind = 4
	// Shrink removes the voters in Remove, in a joint change like Replace. It is a kind of its own so that older
	// builds halt: they would take a Replace without new members for void, and go on with other members.
	Shrink ChangeKind = 5
)

// Change is a membership change. It takes effect only on the conf that it was decided on.
type Change struct {
	Kind    ChangeKind
	Base    uint64 // Conf.Index
	Members []Member
	Remove  []block.ReplicaID
}

// after returns the members after the change, decided by the entry at index. It returns false if
// the change is void.
func (c *Conf) after(ch *Change, index uint64) (Conf, bool) {
	next := Conf{Index: index, LastReplica: c.LastReplica, Members: slices.Clone(c.Members), Birth: c.BirthMembers()}
	if ch.Base != c.Index || c.joint() != (ch.Kind == Leave) || !ch.wellFormed() {
		return *c, false
	}
	at := func(r block.ReplicaID) int {
		return slices.IndexFunc(next.Members, func(m Member) bool { return m.Replica == r })
	}
	switch ch.Kind {
	case AddLearner:
		for _, m := range ch.Members {
			if m.Replica <= next.LastReplica || m.Node == 0 {
				return *c, false
			}
			next.Members = append(next.Members, Member{Replica: m.Replica, Node: m.Node, Disk: m.Disk, Role: Learner})
			next.LastReplica = m.Replica
		}
	case Replace, Shrink:
		for _, m := range ch.Members {
			i := at(m.Replica)
			if i < 0 || next.Members[i].Role != Learner || !next.Members[i].same(m) {
				return *c, false
			}
			next.Members[i].Role = VoterIncoming
		}
		for _, r := range ch.Remove {
			i := at(r)
			if i < 0 || next.Members[i].Role != Voter {
				return *c, false
			}
			next.Members[i].Role = VoterOutgoing
		}
	case Leave:
		for i := range next.Members {
			switch m := &next.Members[i]; m.Role {
			case VoterIncoming:
				m.Role = Voter
			case VoterDemoting:
				m.Role = Learner
			}
		}
		next.Members = slices.DeleteFunc(next.Members, func(m Member) bool { return m.Role == VoterOutgoing })
	case DropLearner:
		for _, r := range ch.Remove {
			i := at(r)
			if i < 0 || next.Members[i].Role != Learner {
				return *c, false
			}
			next.Members = slices.Delete(next.Members, i, i+1)
		}
	}
	votes := slices.ContainsFunc(next.Members,
		func(m Member) bool { return m.Role == Voter || m.Role == VoterIncoming })
	if !votes || len(next.Members) > confMaxMembers || ch.Kind != Leave && len(ch.Members)+len(ch.Remove) == 0 {
		return *c, false
	}
	next.sort()
	return next, true
}

// The context of a change: version, kind, base, then replica, node and disk of each member.
// Little-endian, fixed width. Removed members are in the library's part of the entry.
const (
	changeVersion = 2
	changeHead    = 1 + 1 + 8
	changeMember  = confBorn
)

// encodeChange returns a change as entry data.
func encodeChange(ch *Change) ([]byte, error) {
	ctx := binary.LittleEndian.AppendUint64([]byte{changeVersion, byte(ch.Kind)}, ch.Base)
	cc := &pb.ConfChangeV2{Transition: pb.ConfChangeTransitionAuto.Enum()}
	if ch.Kind == Replace || ch.Kind == Shrink {
		cc.Transition = pb.ConfChangeTransitionJointExplicit.Enum()
	}
	single := func(t pb.ConfChangeType, r block.ReplicaID) {
		id := uint64(r)
		cc.Changes = append(cc.Changes, &pb.ConfChangeSingle{Type: t.Enum(), NodeId: &id})
	}
	for _, m := range ch.Members {
		ctx = m.appendLocation(ctx)
		if ch.Kind == AddLearner {
			single(pb.ConfChangeAddLearnerNode, m.Replica)
		} else {
			single(pb.ConfChangeAddNode, m.Replica)
		}
	}
	for _, r := range ch.Remove {
		single(pb.ConfChangeRemoveNode, r)
	}
	if ch.Kind == Leave {
		cc.Transition = nil // the library recognises Leave as a change that is empty apart from its context
	}
	cc.Context = ctx
	return proto.Marshal(cc)
}

// wellFormed reports whether the change has exactly the fields that its kind needs. The library would also
// act on any extra fields.
func (ch *Change) wellFormed() bool {
	added, removed := len(ch.Members) > 0, len(ch.Remove) > 0
	switch ch.Kind {
	case AddLearner:
		return added && !removed
	case Replace:
		return added
	case DropLearner, Shrink:
		return removed && !added
	}
	return !added && !removed // Leave
}

// parts splits a change of several learners into single changes. The library would treat a change of
// several members as a joint change.
func (ch *Change) parts(cc *pb.ConfChangeV2) []*pb.ConfChangeV2 {
	if ch.Kind != AddLearner && ch.Kind != DropLearner {
		return []*pb.ConfChangeV2{cc}
	}
	var parts []*pb.ConfChangeV2
	for _, s := range cc.GetChanges() {
		parts = append(parts, &pb.ConfChangeV2{Changes: []*pb.ConfChangeSingle{s}})
	}
	return parts
}

// decodeChange is the inverse of encodeChange. Its errors are of kind Unsupported or Corrupt.
func decodeChange(data []byte) (Change, *pb.ConfChangeV2, error) {
	cc := &pb.ConfChangeV2{}
	bad := func(what string) (Change, *pb.ConfChangeV2, error) {
		return Change{}, nil, block.Errorf(block.Corrupt, "change of members: %s", what)
	}
	if err := proto.Unmarshal(data, cc); err != nil {
		return bad("it does not decode")
	}
	p := cc.GetContext()
	if len(p) < changeHead || (len(p)-changeHead)%changeMember != 0 || len(p) > changeHead+confMaxMembers*changeMember {
		return bad("a context of an impossible length")
	}
	ch := Change{Kind: ChangeKind(p[1]), Base: binary.LittleEndian.Uint64(p[2:])}
	if p[0] != changeVersion || ch.Kind < AddLearner || ch.Kind > Shrink {
		return Change{}, nil, block.Errorf(block.Unsupported, "change of members: version %d, kind %d", p[0], p[1])
	}
	for p = p[changeHead:]; len(p) > 0; p = p[changeMember:] {
		ch.Members = append(ch.Members, takeLocation(p))
	}
	for _, s := range cc.GetChanges() {
		if s.GetType() == pb.ConfChangeRemoveNode {
			ch.Remove = append(ch.Remove, block.ReplicaID(s.GetNodeId()))
		}
	}
	if again, err := encodeChange(&ch); err != nil || !sameChange(again, cc) {
		return bad("its parts say different things")
	}
	return ch, cc, nil
}

func sameChange(data []byte, cc *pb.ConfChangeV2) bool {
	other := &pb.ConfChangeV2{}
	return proto.Unmarshal(data, other) == nil && proto.Equal(other, cc)
}

// ChangeMembers proposes a membership change and calls done exactly once, on the loop, after the
// turn. With StatusOK the change was applied, and index is the Index of the Conf after it; a void
// change does not raise it. Other statuses are those of Propose. StatusBusy also means that an
// earlier change is not applied yet.
func (g *Group) ChangeMembers(ch Change, done func(index uint64, st wire.Status)) {
	h := g.host
	data, err := encodeChange(&ch)
	_, sound := g.conf.after(&ch, g.conf.Index+1)
	pr := proposal{done: func(_ wire.ApplyResult, st wire.Status) { done(g.conf.Index, st) }}
	switch {
	case err != nil || !sound:
		g.refuse(pr, wire.StatusInvalid)
		return
	case !g.Leading() || g.closed:
		g.refuse(pr, wire.StatusNotLeader)
		return
	case g.changing > g.applied.Index:
		g.refuse(pr, wire.StatusBusy)
		return
	}
	pr.data, pr.conf = data, true
	pr.bytes = entryOverhead + int64(len(data))
	h.proposed += pr.bytes
	g.queue = append(g.queue, pr)
	h.mark(g)
}

// applyChange validates a committed membership change, and carries it out unless it is void.
func (g *Group) applyChange(id EntryID, e *pb.Entry) error {
	if len(e.GetData()) == 0 {
		return block.Errorf(block.Unsupported, "a change of members without data")
	}
	ch, cc, err := decodeChange(e.GetData())
	if err != nil {
		return err
	}
	next, ok := g.conf.after(&ch, id.Index)
	if !ok {
		g.cfg.State.ApplyEmpty(id)
		g.host.cfg.Log.Debug("a change of members is void, since they have changed meanwhile", "group", g.cfg.Group)
		return nil
	}
	g.conf = next
	g.cfg.State.ApplyConf(id, next.Append(nil))
	if g.raft == nil {
		return nil // Raft will start from the applied state
	}
	var cs *pb.ConfState
	for _, part := range ch.parts(cc) {
		cs = g.raft.ApplyConfChange(part)
	}
	if err := cs.Equivalent(next.state()); err != nil {
		return block.Wrap(block.Internal, err, "members after entry %d", id.Index)
	}
	g.followers = slices.DeleteFunc(g.followers, func(f *followerQueue) bool {
		_, member := next.NodeOf(f.replica)
		if !member {
			g.forget(f)
		}
		return !member
	})
	if g.alone() { // reads that wait for answers to heartbeats would wait forever
		g.requestReads, g.reading = append(g.reading, g.requestReads...), nil
		g.host.mark(g)
	}
	return nil
}

// Current reports whether all membership changes committed before this term are applied here. On a
// leader, this means that its Conf is the newest.
func (g *Group) Current() bool { return g.applied.Term == g.hard.Term && g.changing <= g.applied.Index }

// DropLearners removes learners from the group, if this replica leads and no other change is under
// way.
func (g *Group) DropLearners(ids []block.ReplicaID) {
	g.ChangeMembers(Change{Kind: DropLearner, Base: g.conf.Index, Remove: ids}, func(uint64, wire.Status) {})
}

// leaveJoint ends an applied joint change, whichever leader began it. A new leader first learns whether its log has
// that end already.
func (g *Group) leaveJoint() {
	if g.Leading() && g.conf.joint() && g.Current() {
		g.ChangeMembers(Change{Kind: Leave, Base: g.conf.Index}, func(uint64, wire.Status) {})
	}
}

// outgoing reports whether a joint change is removing this replica. As a leader, it then takes no commands, so that
// the end of the change is the last entry in its log. The members that stay may miss the news that this entry is
// committed. They then need this replica's vote, which it would deny them if its log were longer (C2).
func (g *Group) outgoing() bool { return !g.conf.Votes(g.cfg.Replica) }

// confMark is the first byte of a membership change in the log. A command begins with the version
// of its envelope, which is never this value.
const confMark = 0xff

// logData returns an entry's data as the log stores it.
func logData(e *pb.Entry) []byte {
	if e.GetType() == pb.EntryNormal {
		return e.GetData()
	}
	return append([]byte{confMark}, e.GetData()...)
}

// takeLogData is the inverse of logData.
func takeLogData(e *pb.Entry, data []byte) {
	switch {
	case len(data) == 0:
	case data[0] == confMark:
		e.Type, e.Data = pb.EntryConfChangeV2.Enum(), data[1:]
	default:
		e.Data = data
	}
}

// caughtUpEntries is how many entries a learner may be behind the commit index when it becomes a
// voter.
const caughtUpEntries = 256

// MemberTask is a replacement of members. The coordinator decided it on the conf with index Base (C2).
// Add holds the new members, whose ids were never assigned before. A restored metadata store may
// assign an id a second time. So a member with the same id on another node or disk is a different
// replica.
type MemberTask struct {
	Base   uint64
	Add    []Member
	Remove []block.ReplicaID
	// GivenUp means that the new members are lost. New members that do not vote yet are removed, and
	// their ids are used up, so that a leader with an old copy of the order cannot add them later.
	GivenUp bool
}

// TaskState is the progress of an order.
type TaskState uint8

const (
	// TaskVoid: the members have changed since the order was decided, so no leader will ever carry
	// it out.
	TaskVoid TaskState = iota
	// TaskOpen: the new members must still be added, filled or promoted to voters.
	TaskOpen
	// TaskDone: the group has the members that the order asked for.
	TaskDone
)

// Pursue takes the next step of an order, if this replica leads and a step is due. It first adds
// the new members as learners. When they hold nearly all committed entries, one joint change
// promotes them and removes the old members. Every replica calls it repeatedly until the order is
// void or done. The result describes the conf applied here.
func (g *Group) Pursue(o MemberTask) TaskState {
	if g.applied.Term != g.hard.Term {
		return TaskOpen // changes committed in earlier terms may not be applied yet
	}
	state, next := g.stepOf(o)
	if !g.Leading() || next == nil || g.changing > g.applied.Index {
		return state
	}
	for _, r := range o.Remove {
		if r == g.cfg.Replica && next.Kind == Replace && !g.soleVoter() {
			g.SendLeaderAway() // a leader does not remove itself, unless nobody else can lead yet
			return state
		}
	}
	g.ChangeMembers(*next, func(uint64, wire.Status) {})
	return state
}

// soleVoter reports whether the group has one voter, so that nobody else can lead.
func (g *Group) soleVoter() bool {
	voters := 0
	for _, m := range g.conf.Members {
		if m.Role != Learner {
			voters++
		}
	}
	return voters == 1
}

// stepOf returns the state of an order and the next change, if one is due.
func (g *Group) stepOf(o MemberTask) (TaskState, *Change) {
	role := func(r block.ReplicaID) Role {
		for _, m := range g.conf.Members {
			if m.Replica == r {
				return m.Role
			}
		}
		return 0
	}
	added, voting, gone := 0, 0, 0
	fresh := g.conf.Index == o.Base // the loop below also checks that all ids are still unassigned
	for _, m := range o.Add {
		fresh = fresh && m.Replica > g.conf.LastReplica
		if !g.conf.joint() && slices.ContainsFunc(g.conf.Members,
			func(have Member) bool { return have.Replica == m.Replica && !have.same(m) }) {
			return TaskVoid, nil
		}
		switch role(m.Replica) {
		case Learner:
			added++
		case Voter:
			added, voting = added+1, voting+1
		case VoterIncoming:
			return TaskOpen, nil
		}
	}
	for _, r := range o.Remove {
		switch role(r) {
		case 0:
			gone++
		case VoterOutgoing:
			return TaskOpen, nil
		}
	}
	switch {
	case g.conf.joint():
		return TaskVoid, nil
	case voting == len(o.Add) && gone == len(o.Remove):
		return TaskDone, nil
	case o.GivenUp && voting == 0 && added > 0:
		return TaskOpen, &Change{Kind: DropLearner, Base: g.conf.Index, Remove: replicasOf(o.Add)}
	case o.GivenUp && fresh:
		// Add them as learners, which uses up their ids, then remove them.
		return TaskOpen, &Change{Kind: AddLearner, Base: o.Base, Members: o.Add}
	case o.GivenUp:
		return TaskVoid, nil
	case voting == 0 && added == len(o.Add) && gone == 0:
		if !g.caughtUp(o.Add) || !g.keepsPace(o) {
			return TaskOpen, nil
		}
		return TaskOpen, &Change{Kind: Replace, Base: g.conf.Index, Members: o.Add, Remove: o.Remove}
	case added == 0 && gone == 0 && fresh:
		return TaskOpen, &Change{Kind: AddLearner, Base: o.Base, Members: o.Add}
	case voting == 0 && added == len(o.Add): // the members to replace are gone too
		return TaskOpen, &Change{Kind: DropLearner, Base: g.conf.Index, Remove: replicasOf(o.Add)}
	}
	return TaskVoid, nil
}

func replicasOf(members []Member) []block.ReplicaID {
	ids := make([]block.ReplicaID, len(members))
	for i, m := range members {
		ids[i] = m.Replica
	}
	return ids
}

// caughtUp reports whether the learners hold everything up to the entry that added them, and nearly
// everything committed. Progress.Active does not prove that: the library sets it for new members.
func (g *Group) caughtUp(learners []Member) bool {
	caught := 0
	for _, p := range g.Progress() {
		for _, m := range learners {
			if p.Member.Replica == m.Replica && p.Active && !p.NeedsCopy && p.Match >= g.conf.Index &&
				p.Match+caughtUpEntries >= g.commit {
				caught++
			}
		}
	}
	return caught == len(learners)
}

// paceTicks is how long a learner may take to get where the member that it replaces was. It must be longer than the
// interval between calls of Pursue, and shorter than the time for which a full log waits for a member (L7).
const paceTicks = 20

// paceRound asks the learners of a conf to reach an index by a tick.
type paceRound struct{ conf, index, until uint64 }

// keepsPace reports whether the learners of an order are at most paceTicks behind the members that they replace. It
// may begin a round for a later call. A count of entries cannot tell: large ones take so long that the log drops them
// first, and the new voter would need another copy. A lost member makes no progress, so repairs do not wait.
func (g *Group) keepsPace(o MemberTask) bool {
	learned, replaced := g.lastIndex(), uint64(0)
	for _, p := range g.Progress() {
		switch {
		case slices.Contains(replicasOf(o.Add), p.Member.Replica):
			learned = min(learned, p.Match)
		case slices.Contains(o.Remove, p.Member.Replica):
			replaced = max(replaced, min(p.Match, g.commit))
		}
	}
	if g.round.conf != g.conf.Index || g.round.until < g.host.ticks {
		g.round = paceRound{conf: g.conf.Index, index: replaced, until: g.host.ticks + paceTicks}
	}
	return learned >= g.round.index
}
