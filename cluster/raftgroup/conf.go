package raftgroup

import (
	"encoding/binary"
	"slices"

	pb "go.etcd.io/raft/v3/raftpb"

	"firn.io/firn/internal/block"
)

// Member is one replica of a group, with its node and the disk that it was created on. A replica
// never moves (C1).
type Member struct {
	Replica block.ReplicaID
	Node    block.NodeID
	Disk    block.DiskID
	Role    Role
}

// same reports whether m and o are the same replica, whatever their roles.
func (m Member) same(o Member) bool {
	return m.Replica == o.Replica && m.Node == o.Node && m.Disk == o.Disk
}

// Role is a member's part in elections and commits. Its values are stored.
type Role uint8

const (
	// Voter votes. In a joint change it counts in both majorities.
	Voter Role = 1
	// Learner receives entries and does not vote.
	Learner Role = 2
	// VoterOutgoing counts only in the old majority of a joint change, then leaves.
	VoterOutgoing Role = 3
	// VoterIncoming counts only in the new majority of a joint change.
	VoterIncoming Role = 4
	// VoterDemoting counts only in the old majority of a joint change, then becomes a learner.
	VoterDemoting Role = 5
)

// Conf holds the members of a group. It is part of the replicated state, which stores it encoded.
type Conf struct {
	// Index is the Raft index of the entry that decided this Conf. Orders that name another index
	// are void (C2).
	Index uint64
	// LastReplica is the highest replica id ever assigned in the group. The next one is above it
	// (C1).
	LastReplica block.ReplicaID
	// Members are sorted by replica id.
	Members []Member
	// Birth holds the group's initial members. It is empty until the members first change. New replicas
	// also start from the initial members, so a metadata store that has lost the group must get them back.
	Birth []Member
	// AutoLeave means that a joint change ends without an explicit entry.
	AutoLeave bool
}

// NewConf returns the conf of a new group. All members vote, whatever their Role says.
func NewConf(members []Member) Conf {
	c := Conf{Index: InitialIndex, Members: slices.Clone(members)}
	for i := range c.Members {
		c.Members[i].Role = Voter
		c.LastReplica = max(c.LastReplica, c.Members[i].Replica)
	}
	c.sort()
	return c
}

// BirthMembers returns the members that the group began with.
func (c *Conf) BirthMembers() []Member {
	if c.Index == InitialIndex {
		return c.Members
	}
	return c.Birth
}

func (c *Conf) sort() {
	slices.SortFunc(c.Members, func(a, b Member) int {
		switch {
		case a.Replica < b.Replica:
			return -1
		case a.Replica > b.Replica:
			return 1
		}
		return 0
	})
}

// NodeOf returns a member's node.
func (c *Conf) NodeOf(r block.ReplicaID) (block.NodeID, bool) {
	m, ok := c.member(r)
	return m.Node, ok
}

func (c *Conf) member(r block.ReplicaID) (Member, bool) {
	for _, m := range c.Members {
		if m.Replica == r {
			return m, true
		}
	}
	return Member{}, false
}

// Votes reports whether r is a voter. During a joint change, only the voters of the new majority count.
func (c *Conf) Votes(r block.ReplicaID) bool {
	return slices.ContainsFunc(c.Members, func(m Member) bool {
		return m.Replica == r && (m.Role == Voter || m.Role == VoterIncoming)
	})
}

// The encoding: version, flags, index, last replica and member count; replica, node, disk and role
// of each member; then the count of members at birth, and replica, node and disk of each.
// Little-endian, fixed width.
const (
	confVersion     = 2
	confHead        = 1 + 1 + 8 + 8 + 2
	confMember      = 8 + 4 + 16 + 1
	confBorn        = 8 + 4 + 16
	confMaxMembers  = 64
	confAutoLeave   = 1 << 0
	confFlagsKnown  = confAutoLeave
	confMaxEncoding = confHead + confMaxMembers*confMember + 2 + confMaxMembers*confBorn
)

// Append appends the encoding of c to dst.
func (c *Conf) Append(dst []byte) []byte {
	var flags byte
	if c.AutoLeave {
		flags |= confAutoLeave
	}
	dst = append(dst, confVersion, flags)
	dst = binary.LittleEndian.AppendUint64(dst, c.Index)
	dst = binary.LittleEndian.AppendUint64(dst, uint64(c.LastReplica))
	dst = binary.LittleEndian.AppendUint16(dst, uint16(len(c.Members)))
	for _, m := range c.Members {
		dst = append(m.appendLocation(dst), byte(m.Role))
	}
	dst = binary.LittleEndian.AppendUint16(dst, uint16(len(c.Birth)))
	for _, m := range c.Birth {
		dst = m.appendLocation(dst)
	}
	return dst
}

func (m Member) appendLocation(dst []byte) []byte {
	dst = binary.LittleEndian.AppendUint64(dst, uint64(m.Replica))
	dst = binary.LittleEndian.AppendUint32(dst, uint32(m.Node))
	return append(dst, m.Disk[:]...)
}

// takeLocation is the inverse of appendLocation. p has at least confBorn bytes.
func takeLocation(p []byte) Member {
	return Member{
		Replica: block.ReplicaID(binary.LittleEndian.Uint64(p)),
		Node:    block.NodeID(binary.LittleEndian.Uint32(p[8:])),
		Disk:    block.DiskID(p[12:confBorn]),
	}
}

// DecodeConf is the inverse of Append. Its errors are of kind Unsupported or Corrupt.
func DecodeConf(p []byte) (Conf, error) {
	var c Conf
	switch {
	case len(p) < confHead || len(p) > confMaxEncoding:
		return c, block.Errorf(block.Corrupt, "group members: %d bytes", len(p))
	case p[0] != confVersion || p[1]&^confFlagsKnown != 0:
		return c, block.Errorf(block.Unsupported, "group members: version %d, flags %#x", p[0], p[1])
	}
	c.AutoLeave = p[1]&confAutoLeave != 0
	c.Index = binary.LittleEndian.Uint64(p[2:])
	c.LastReplica = block.ReplicaID(binary.LittleEndian.Uint64(p[10:]))
	n := int(binary.LittleEndian.Uint16(p[18:]))
	p = p[confHead:]
	if n == 0 || len(p) < n*confMember+2 {
		return c, block.Errorf(block.Corrupt, "group members: %d members in %d bytes", n, len(p))
	}
	c.Members = make([]Member, n)
	for i := range c.Members {
		m := takeLocation(p)
		m.Role = Role(p[confBorn])
		p = p[confMember:]
		if m.Replica == 0 || m.Replica > c.LastReplica || m.Role < Voter || m.Role > VoterDemoting ||
			i > 0 && m.Replica <= c.Members[i-1].Replica {
			return c, block.Errorf(block.Corrupt, "group members: member %d (%d) does not make sense", i, m.Replica)
		}
		c.Members[i] = m
	}
	born := int(binary.LittleEndian.Uint16(p))
	if p = p[2:]; len(p) != born*confBorn {
		return c, block.Errorf(block.Corrupt, "group members: %d at birth in %d bytes", born, len(p))
	}
	for ; len(p) > 0; p = p[confBorn:] {
		c.Birth = append(c.Birth, takeLocation(p))
	}
	return c, nil
}

// state converts c to the library's form.
func (c *Conf) state() *pb.ConfState {
	cs := &pb.ConfState{}
	for _, m := range c.Members {
		id := uint64(m.Replica)
		switch m.Role {
		case Voter:
			cs.Voters = append(cs.Voters, id)
		case Learner:
			cs.Learners = append(cs.Learners, id)
		case VoterIncoming:
			cs.Voters = append(cs.Voters, id)
		case VoterOutgoing:
			cs.VotersOutgoing = append(cs.VotersOutgoing, id)
		case VoterDemoting:
			cs.VotersOutgoing = append(cs.VotersOutgoing, id)
			cs.LearnersNext = append(cs.LearnersNext, id)
		}
	}
	if len(cs.VotersOutgoing) > 0 || c.joint() {
		for _, m := range c.Members {
			if m.Role == Voter {
				cs.VotersOutgoing = append(cs.VotersOutgoing, uint64(m.Replica))
			}
		}
		slices.Sort(cs.VotersOutgoing)
		cs.AutoLeave = &c.AutoLeave
	}
	return cs
}

// Joint reports whether a joint change is under way.
func (c *Conf) Joint() bool { return c.joint() }

func (c *Conf) joint() bool {
	return slices.ContainsFunc(c.Members, func(m Member) bool {
		return m.Role == VoterIncoming || m.Role == VoterOutgoing || m.Role == VoterDemoting
	})
}

// sole reports whether r is the only voter.
func (c *Conf) sole(r block.ReplicaID) bool {
	cs := c.state()
	return len(cs.Voters) == 1 && cs.Voters[0] == uint64(r) && len(cs.VotersOutgoing) == 0
}
