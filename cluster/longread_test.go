package cluster

import (
	"bytes"
	"errors"
	"slices"
	"testing"

	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// longRead is a number of blocks that are not checked on the loop.
const longRead = 2 * loop.InlineSum / block.Size

func longResponse(v byte) []byte { return bytes.Repeat([]byte{v}, longRead) }

// TestDamagedLongAnswer checks that another replica is asked if one block of a long answer is bad.
func TestDamagedLongAnswer(t *testing.T) {
	s := newScripted(t, 1<<30)
	a := s.attach()
	times := 0
	s.script = func(q requested) bool {
		times++
		b := filled(longResponse(7)...)
		r := wire.Response{Status: wire.StatusOK, Applied: block.MakeVersion(0, 1),
			CRCs: block.AppendCRCs(nil, b.Bytes()),
			Runs: []wire.Run{{Chunk: q.req.Chunk, Block: q.req.Block, Count: longRead, State: block.Data}}}
		if times == 1 {
			b.Bytes()[b.Len()-1]++
		}
		q.reply(r, b)
		return true
	}
	r := s.read(t.Context(), a, 0, 0, longRead)
	s.until("the read", func() bool { return r.ended })
	if r.err != nil || !bytes.Equal(r.data, bytes.Repeat([]byte{7}, longRead*block.Size)) {
		t.Errorf("the wrong bytes, or %v", r.err)
	}
	if bad := s.client.Counters().BadReads; times != 2 || bad != 1 {
		t.Errorf("%d nodes were asked, %d answers were bad", times, bad)
	}
}

// TestEndDuringACheck ends the attachment while a long answer is checked. The answer must not reach
// a later read that uses the same memory for its state.
func TestEndDuringACheck(t *testing.T) {
	s := newScripted(t, 1<<30)
	a := s.attach()
	value := byte(1)
	s.script = func(q requested) bool {
		if q.req.Kind != wire.ReqRead {
			return false
		}
		responseBlocks(q, 1, filled(longResponse(value)...))
		return true
	}
	r := s.read(t.Context(), a, 0, 0, longRead)
	s.until("a check", func() bool { return a.queries.first != nil && a.queries.first.checking != nil })
	q := a.queries.first
	s.loop.Post(func() { a.Close(func(error) {}) })
	s.until("the read", func() bool { return r.ended })
	if !errors.Is(r.err, block.Canceled) || !slices.Contains(s.client.freeQueries, q) {
		t.Fatalf("%v", r.err)
	}
	value = 2
	b := s.attach()
	again := s.read(t.Context(), b, 0, 0, longRead)
	s.until("another read", func() bool { return again.ended })
	if again.err != nil || !bytes.Equal(again.data, bytes.Repeat([]byte{2}, longRead*block.Size)) {
		t.Errorf("the wrong bytes, or %v", again.err)
	}
}
