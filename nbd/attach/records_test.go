package attach

import (
	"bytes"
	"encoding/binary"
	"net"
	"testing"
)

// trickle is a connection that delivers data in pieces of at most step bytes.
type trickle struct {
	net.Conn
	data *bytes.Reader
	step int
}

func (c trickle) Read(p []byte) (int, error) { return c.data.Read(p[:min(len(p), c.step)]) }

// FuzzRecordConn checks that the stream is unchanged, and that no read goes beyond its record.
func FuzzRecordConn(f *testing.F) {
	for step := range uint8(12) {
		for _, room := range []uint8{0, 3, 200} {
			f.Add([]byte("\x17\x03\x03\x00\x03abc\x17\x03\x03\x00\x00\x17\x03\x03\x00\x09123456789\x17\x03"),
				step, room)
		}
	}
	f.Fuzz(func(t *testing.T, data []byte, step, room uint8) {
		c := byRecords(trickle{data: bytes.NewReader(data), step: int(step) + 1})
		p := make([]byte, int(room)+1)
		for len(data) >= recordHeaderLen {
			record := data[:min(len(data), recordHeaderLen+int(binary.BigEndian.Uint16(data[3:])))]
			for data = data[len(record):]; len(record) > 0; {
				n, err := c.Read(p)
				if err != nil || n == 0 || !bytes.HasPrefix(record, p[:n]) {
					t.Fatalf("read %q of %q: %v", p[:n], record, err)
				}
				record = record[n:]
			}
		}
		if n, err := c.Read(p); n != 0 || err == nil {
			t.Errorf("at the end: %d, %v", n, err)
		}
	})
}
