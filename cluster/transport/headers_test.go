package transport_test

import (
	"bytes"
	"testing"

	"firn.io/firn/cluster/transport"
)

// No header overwrites another, not even one that outgrows its room.
func TestHeadersStayApart(t *testing.T) {
	var h transport.Headers
	var got, want [][]byte
	for i := range 2000 {
		room := i * 37 % 1200
		b := h.New(room)
		if len(b) != 0 || cap(b) != room {
			t.Fatalf("asked for %d bytes: length %d, capacity %d", room, len(b), cap(b))
		}
		got, want = append(got, b), append(want, bytes.Repeat([]byte{byte(i)}, room+i%2))
	}
	for i := len(got) - 1; i >= 0; i-- {
		got[i] = append(got[i], want[i]...)
	}
	for i := range got {
		if !bytes.Equal(got[i], want[i]) {
			t.Fatalf("header %d was overwritten", i)
		}
	}
}
