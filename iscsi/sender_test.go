package iscsi

import (
	"bytes"
	"encoding/binary"
	"io"
	"net"
	"sync"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/iscsi/pdu"
)

// TestDataOfSeveralPDUs checks a read that is answered by several PDUs, of which the last is short.
// Its buffer must not be reused while the first ones still wait to be written.
func TestDataOfSeveralPDUs(t *testing.T) {
	t.Parallel()
	ours, theirs := net.Pipe()
	defer theirs.Close()
	opt := (&Options{}).withDefaults()
	o := newSender(ours, &opt)
	var writer sync.WaitGroup
	defer writer.Wait()
	writer.Go(func() { o.send(new(pdu.Header), nil, takesStatSN, nil) })
	got := make([]byte, 3*pdu.HeaderLen+64<<10+512)
	if _, err := io.ReadFull(theirs, got[:1]); err != nil { // the write has begun
		t.Fatal(err)
	}
	data := bytes.Repeat([]byte{1}, 64<<10+512)
	want := bytes.Clone(data[:64<<10])
	o.send(new(pdu.Header), data[:64<<10], later, nil)
	o.send(new(pdu.Header), data[64<<10:], takesStatSN, func() { clear(data) })
	if _, err := io.ReadFull(theirs, got[1:]); err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(got[2*pdu.HeaderLen:][:len(want)], want) {
		t.Error("the buffer was given back before its data was written")
	}
}

// lent counts its releases.
type lent struct {
	p        []byte
	released int
}

func (l *lent) Bytes() []byte { return l.p }
func (l *lent) Release()      { l.released++ }

// TestLentPartsAreOneSegment checks that data lent in several parts, copied or not, has a single
// digest.
func TestLentPartsAreOneSegment(t *testing.T) {
	t.Parallel()
	ours, theirs := net.Pipe()
	defer theirs.Close()
	opt := (&Options{}).withDefaults()
	o := newSender(ours, &opt)
	o.p = &sessionParams{headerDigest: true, dataDigest: true}
	data := make([]byte, 8<<10)
	for i := range data {
		data[i] = byte(i % 251)
	}
	parts := []*lent{{p: data[:512]}, {p: data[512:]}}
	o.lend(new(pdu.Header), []block.Lent{parts[0], parts[1]}, len(data))
	var writer sync.WaitGroup
	writer.Go(func() {
		if err := o.flush(); err != nil {
			t.Error(err)
		}
	})
	got := make([]byte, pdu.HeaderLen+pdu.DigestLen+len(data)+pdu.DigestLen)
	if _, err := io.ReadFull(theirs, got); err != nil {
		t.Fatal(err)
	}
	writer.Wait()
	head, body := got[:pdu.HeaderLen+pdu.DigestLen], got[pdu.HeaderLen+pdu.DigestLen:]
	for _, p := range [][]byte{head, body} {
		end := len(p) - pdu.DigestLen
		if sum := binary.LittleEndian.Uint32(p[end:]); sum != block.CRC(p[:end]) {
			t.Errorf("the digest of %d bytes is wrong", end)
		}
	}
	if !bytes.Equal(body[:len(data)], data) || parts[0].released != 1 || parts[1].released != 1 {
		t.Errorf("the data is wrong, or not released once: %d and %d times", parts[0].released, parts[1].released)
	}
}
