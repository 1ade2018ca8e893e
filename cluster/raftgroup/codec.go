package raftgroup

import (
	"encoding/binary"

	pb "go.etcd.io/raft/v3/raftpb"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// The headers of TypeRaft and TypeHeartbeat. Numbers are unsigned varints.
//
// TypeRaft: version, kind, flags, group, to, from, term, log term, index, commit, reject hint,
// length of context, context, number of entries; then term, flags, length of data and data of each
// entry. Entry i has index + 1 + i. The message's payload buffers belong, in order, to the entries
// with the payload flag.
//
// In a snapshot message, index and log term are those of the last entry that the leader has
// applied, and commit is the last entry that its log has truncated. The message does not hold the
// state, which the follower copies separately (see snapshot.go).
//
// TypeHeartbeat: version, then items until the header ends. Each item is flags, group, to, from,
// term, commit, slowest, and 8 more bytes if the context flag is set.
const (
	messageVersion = 1

	flagReject = 1 << 0

	entryPayload = 1 << 0
	entryConf    = 1 << 1

	beatResponse = 1 << 0
	beatContext  = 1 << 1

	maxContext = 32
)

// travels reports whether messages of a type are sent as TypeRaft. The values are those of the Raft
// library, which never change.
func travels(t pb.MessageType) bool {
	switch t {
	case pb.MsgApp, pb.MsgAppResp, pb.MsgVote, pb.MsgVoteResp, pb.MsgPreVote, pb.MsgPreVoteResp, pb.MsgTimeoutNow,
		pb.MsgSnap,
		pb.MsgTransferLeader:
		return true
	}
	return false
}

// header encodes a message of the group.
func (g *Group) header(m *pb.Message) []byte {
	n := 64
	for _, e := range m.GetEntries() {
		n += len(e.GetData()) + 16
	}
	return appendMessage(g.host.headers.New(n), g.cfg.Group, m)
}

func appendMessage(dst []byte, group block.GroupID, m *pb.Message) []byte {
	var flags byte
	if m.GetReject() {
		flags |= flagReject
	}
	dst = append(dst, messageVersion, byte(m.GetType()), flags)
	for _, v := range [...]uint64{uint64(group), m.GetTo(), m.GetFrom(), m.GetTerm(), m.GetLogTerm(), m.GetIndex(),
		m.GetCommit(), m.GetRejectHint(), uint64(len(m.GetContext()))} {
		dst = binary.AppendUvarint(dst, v)
	}
	dst = append(dst, m.GetContext()...)
	dst = binary.AppendUvarint(dst, uint64(len(m.GetEntries())))
	for _, e := range m.GetEntries() {
		var flags byte
		if e.GetType() != pb.EntryNormal {
			flags |= entryConf
		}
		if payloadBytes(e) > 0 {
			flags |= entryPayload
		}
		dst = binary.AppendUvarint(dst, e.GetTerm())
		dst = append(dst, flags)
		dst = binary.AppendUvarint(dst, uint64(len(e.GetData())))
		dst = append(dst, e.GetData()...)
	}
	return dst
}

// headerReader reads a header. After the first failure bad is set and every value reads as zero.
type headerReader struct {
	p   []byte
	bad bool
}

func (r *headerReader) uvarint() uint64 {
	v, n := binary.Uvarint(r.p)
	if n <= 0 || r.bad {
		r.bad, r.p = true, nil
		return 0
	}
	r.p = r.p[n:]
	return v
}

func (r *headerReader) byte() byte {
	if len(r.p) == 0 {
		r.bad = true
		return 0
	}
	b := r.p[0]
	r.p = r.p[1:]
	return b
}

// bytes returns the next n bytes. They alias the header.
func (r *headerReader) bytes(n uint64) []byte {
	if n > uint64(len(r.p)) {
		r.bad, r.p = true, nil
		return nil
	}
	b := r.p[:n:n]
	r.p = r.p[n:]
	return b
}

// GroupOf returns the group of an encoded message of TypeRaft, or 0 if it cannot be read.
func GroupOf(header []byte) block.GroupID {
	r := &headerReader{p: header}
	r.bytes(3) // version, kind and flags
	return block.GroupID(r.uvarint())
}

// decodedMessage is a decoded message. The pointer fields of Message point into the same struct, which saves
// one allocation per field.
type decodedMessage struct {
	pb.Message
	kind                                         pb.MessageType
	to, from, term, logTerm, index, commit, hint uint64
	reject                                       bool
	// These back the slices of a message with few entries.
	entries     [fewEntries]*pb.Entry
	withPayload [fewEntries]bool
}

// fewEntries is enough for most appends.
const fewEntries = 4

// receivedEntry is an entry of a received message.
type receivedEntry struct {
	pb.Entry
	term, index uint64
}

// decodeMessage reads a TypeRaft header. The entries' Data aliases it. withPayload has one value
// per entry. Terms and indexes that no correct sender produces are refused, since the library would
// panic on them.
func decodeMessage(p []byte) (group block.GroupID, m *pb.Message, withPayload []bool, err error) {
	r := &headerReader{p: p}
	fail := func(what string) (block.GroupID, *pb.Message, []bool, error) {
		return 0, nil, nil, block.Errorf(block.Invalid, "raft message: %s", what)
	}
	if version := r.byte(); r.bad || version != messageVersion {
		return fail("unknown version")
	}
	v := &decodedMessage{kind: pb.MessageType(r.byte())}
	flags := r.byte()
	if !travels(v.kind) || flags&^flagReject != 0 {
		return fail("unknown kind or flag")
	}
	group = block.GroupID(r.uvarint())
	v.to, v.from, v.term, v.logTerm = r.uvarint(), r.uvarint(), r.uvarint(), r.uvarint()
	v.index, v.commit, v.hint = r.uvarint(), r.uvarint(), r.uvarint()
	nctx := r.uvarint()
	if nctx > maxContext {
		return fail("context too long")
	}
	ctx := r.bytes(nctx)
	count := r.uvarint()
	if r.bad || count > maxEntriesPerMessage || count > uint64(len(r.p))/3 || count > 0 && v.kind != pb.MsgApp {
		return fail("does not hold what it claims")
	}
	if v.to == 0 || v.from == 0 || v.term == 0 || v.index > block.MaxRaftIndex || v.hint > block.MaxRaftIndex ||
		v.commit > block.MaxRaftIndex || (v.kind == pb.MsgApp || v.kind == pb.MsgSnap) && v.logTerm > v.term ||
		v.kind == pb.MsgSnap && (v.index == 0 || v.commit > v.index) {
		return fail("out of range")
	}
	m = &v.Message
	m.Type, m.To, m.From, m.Term, m.LogTerm = &v.kind, &v.to, &v.from, &v.term, &v.logTerm
	m.Index, m.Commit = &v.index, &v.commit
	if flags&flagReject != 0 {
		v.reject = true
		m.Reject, m.RejectHint = &v.reject, &v.hint
	}
	if len(ctx) > 0 {
		m.Context = ctx
	}
	entries := make([]receivedEntry, count)
	switch {
	case count > fewEntries:
		m.Entries, withPayload = make([]*pb.Entry, count), make([]bool, count)
	case count > 0:
		m.Entries, withPayload = v.entries[:count:count], v.withPayload[:count:count]
	}
	prev := v.logTerm
	for i := range entries {
		e, et, ef := &entries[i], r.uvarint(), r.byte()
		data := r.bytes(r.uvarint())
		if r.bad || et < prev || et > v.term || ef&^(entryPayload|entryConf) != 0 ||
			ef&entryPayload != 0 && len(data) == 0 {
			return fail("an entry that does not make sense")
		}
		prev = et
		e.term, e.index = et, v.index+1+uint64(i)
		e.Term, e.Index = &e.term, &e.index
		if ef&entryConf != 0 {
			e.Type = pb.EntryConfChangeV2.Enum()
		}
		if len(data) > 0 {
			e.Data = data
		}
		m.Entries[i] = &e.Entry
		withPayload[i] = ef&entryPayload != 0
	}
	if r.bad || len(r.p) != 0 {
		return fail("trailing bytes")
	}
	return group, m, withPayload, nil
}

const maxEntriesPerMessage = transport.MaxPayloads

// heartbeatItem is one item of a TypeHeartbeat.
type heartbeatItem struct {
	group   block.GroupID
	message *pb.Message
	slowest uint64
}

func appendBeat(dst []byte, group block.GroupID, m *pb.Message, slowest uint64) []byte {
	if len(dst) == 0 {
		dst = append(dst, messageVersion)
	}
	var flags byte
	if m.GetType() == pb.MsgHeartbeatResp {
		flags |= beatResponse
	}
	ctx := m.GetContext()
	if len(ctx) == 8 {
		flags |= beatContext
	}
	dst = append(dst, flags)
	for _, v := range [...]uint64{uint64(group), m.GetTo(), m.GetFrom(), m.GetTerm(), m.GetCommit(), slowest} {
		dst = binary.AppendUvarint(dst, v)
	}
	if flags&beatContext != 0 {
		dst = append(dst, ctx...)
	}
	return dst
}

// beatMessage holds a heartbeat, or the answer to one, in a single allocation. Raft's messages
// point to their fields, and idle groups send little else.
type beatMessage struct {
	pb.Message
	to, from, term, commit uint64
}

// Shared type values for beats. They are never written to.
var (
	heartbeat         = pb.MsgHeartbeat.Enum()
	heartbeatResponse = pb.MsgHeartbeatResp.Enum()
)

// decodeBeats calls each for every item until the header ends.
func decodeBeats(p []byte, each func(heartbeatItem)) error {
	r := &headerReader{p: p}
	if v := r.byte(); r.bad || v != messageVersion {
		return block.Errorf(block.Invalid, "heartbeats: unknown version")
	}
	for len(r.p) > 0 {
		flags := r.byte()
		group, to, from, term, commit, slowest := r.uvarint(), r.uvarint(), r.uvarint(), r.uvarint(), r.uvarint(),
			r.uvarint()
		var ctx []byte
		if flags&beatContext != 0 {
			ctx = r.bytes(8)
		}
		if r.bad || flags&^(beatResponse|beatContext) != 0 || to == 0 || from == 0 || term == 0 ||
			commit > block.MaxRaftIndex {
			return block.Errorf(block.Invalid, "heartbeats: an item that does not make sense")
		}
		m := &beatMessage{to: to, from: from, term: term, commit: commit}
		m.To, m.From, m.Term, m.Context = &m.to, &m.from, &m.term, ctx
		if flags&beatResponse != 0 {
			m.Type = heartbeatResponse
		} else {
			m.Type, m.Commit = heartbeat, &m.commit
		}
		each(heartbeatItem{group: block.GroupID(group), message: &m.Message, slowest: slowest})
	}
	return nil
}

// payloadBytes returns the length of an entry's payload, 0 if it has none.
func payloadBytes(e *pb.Entry) int {
	if e.GetType() != pb.EntryNormal {
		return 0
	}
	return wire.PayloadBytes(e.GetData())
}
