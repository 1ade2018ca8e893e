package link

import (
	"bufio"
	"encoding/binary"
	"io"
	"slices"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

// A frame is a head, a table with one row per message, the messages' headers, then all payloads,
// without padding. Little-endian.
//
//	 0  magic "FRN1"
//	 4  bytes of table and headers
//	 8  bytes of payloads
//	12  CRC32C of the first 12 bytes, the table and the headers
//	16  table: per message  type 1, zero 1, payloads 2, header bytes 4, then
//	    4 bytes of length per payload; a row of type 0 ends the table
//
// Payloads have no checksum in the frame. Each block has its own, computed at the gateway. Every
// replica that stores the bytes checks it, and so does every reader.
const (
	// Magic is how every frame begins.
	Magic     = "FRN1"
	headBytes = 16
	rowBytes  = 8

	// maxMessageBytes bounds one message: an answer or an entry of 1 MiB, its header, and
	// alignment.
	maxMessageBytes = transport.MaxHeaderBytes + 2<<20
	// MaxFrameBytes bounds a frame. A frame is closed once it holds transport.MaxFrameBytes, so it
	// has at most that plus one message.
	MaxFrameBytes = transport.MaxFrameBytes + maxMessageBytes + 64<<10
	// maxMeta bounds a frame's table and headers.
	maxMeta = transport.MaxFrameBytes + 2*transport.MaxHeaderBytes
	// maxMessages and maxPayloads bound the messages and payloads in a frame. Even the shortest
	// payload takes a 4 KiB buffer at the receiver.
	maxMessages = 8192
	maxPayloads = 4 * transport.MaxPayloads
)

// Limits bound what ReadFrame accepts.
type Limits struct{ Bytes, Payloads int }

// FullLimits holds the full frame limits, which apply once a connection's greeting has been accepted.
var FullLimits = Limits{Bytes: MaxFrameBytes, Payloads: maxPayloads}

// AppendHead appends a frame of ms, without its payloads. They follow it in order.
func AppendHead(dst []byte, ms []transport.Message) []byte {
	start, bytes := len(dst), 0
	dst = append(dst, Magic...)
	dst = append(dst, make([]byte, headBytes-len(Magic))...)
	for i := range ms {
		m := &ms[i]
		dst = append(dst, byte(m.Type), 0)
		dst = binary.LittleEndian.AppendUint16(dst, uint16(len(m.Payloads)))
		dst = binary.LittleEndian.AppendUint32(dst, uint32(len(m.Header)))
		for _, p := range m.Payloads {
			dst = binary.LittleEndian.AppendUint32(dst, uint32(p.Len()))
			bytes += p.Len()
		}
	}
	dst = append(dst, 0, 0, 0, 0, 0, 0, 0, 0)
	for i := range ms {
		dst = append(dst, ms[i].Header...)
	}
	b := dst[start:]
	binary.LittleEndian.PutUint32(b[4:], uint32(len(b)-headBytes))
	binary.LittleEndian.PutUint32(b[8:], uint32(bytes))
	binary.LittleEndian.PutUint32(b[12:], frameCRC(b, b[headBytes:]))
	return dst
}

// frameCRC returns the checksum of a frame with that head, table and headers.
func frameCRC(head, meta []byte) uint32 {
	return block.UpdateCRC(block.CRC(head[:12]), meta)
}

func badFrame(what string) error { return block.Errorf(block.Invalid, "frame: %s", what) }

// ReadFrame reads a single frame, like Frames.Append.
func ReadFrame(r io.Reader, l Limits) ([]transport.Message, error) {
	return new(Frames).Append(nil, r, l)
}

// Frames reads one frame after another. The zero value is ready for use.
type Frames struct {
	head    [headBytes]byte
	headers transport.Headers
}

// Append reads a frame and appends its messages to dst. Every length is checked before it is used for an
// allocation. The headers share one array. Each payload is read into its own buffer. After an error, Append
// returns dst as it was. The error is io.EOF if r ends before the frame begins.
func (f *Frames) Append(dst []transport.Message, r io.Reader, l Limits) ([]transport.Message, error) {
	head := f.head[:]
	if _, err := io.ReadFull(r, head); err != nil {
		return dst, err
	}
	if string(head[:len(Magic)]) != Magic {
		return dst, badFrame("unknown magic")
	}
	meta, bytes := binary.LittleEndian.Uint32(head[4:]), binary.LittleEndian.Uint32(head[8:])
	if meta < rowBytes || meta > maxMeta || uint64(meta)+uint64(bytes)+headBytes > uint64(l.Bytes) {
		return dst, badFrame("size out of bounds")
	}
	b := f.headers.New(int(meta))[:meta]
	if err := fill(r, b); err != nil {
		return dst, err
	}
	if frameCRC(head, b) != binary.LittleEndian.Uint32(head[12:]) {
		return dst, badFrame("checksum of the headers is wrong")
	}
	rows, count, headers, err := checkTable(b, bytes, l.Payloads)
	if err != nil {
		return dst, err
	}
	all := slices.Grow(dst, rows)[:len(dst)+rows]
	ms, bufs := all[len(dst):], make([]*payload.Buf, count)
	clear(ms)
	table := b
	for i := range ms {
		m := &ms[i]
		n, h := int(binary.LittleEndian.Uint16(table[2:])), binary.LittleEndian.Uint32(table[4:])
		m.Type = transport.Type(table[0])
		m.Header, headers = headers[:h:h], headers[h:]
		table = table[rowBytes:]
		if n > 0 {
			m.Payloads, bufs = bufs[:0:n], bufs[n:]
		}
		for range n {
			p := payload.New(int(binary.LittleEndian.Uint32(table)))
			table = table[4:]
			m.Payloads = append(m.Payloads, p)
			if err := fill(r, p.Bytes()); err != nil {
				Release(ms)
				return dst, err
			}
		}
	}
	return all, nil
}

// HoldsFrame reports whether the next frame is in the buffer of r, so that reading it would not wait.
func HoldsFrame(r *bufio.Reader) bool {
	if r.Buffered() < headBytes {
		return false
	}
	head, _ := r.Peek(headBytes)
	meta, bytes := binary.LittleEndian.Uint32(head[4:]), binary.LittleEndian.Uint32(head[8:])
	return headBytes+uint64(meta)+uint64(bytes) <= uint64(r.Buffered())
}

// fill reads all of p. The end of r is an error, since the frame's head has announced these bytes.
func fill(r io.Reader, p []byte) error {
	_, err := io.ReadFull(r, p)
	if err == io.EOF {
		return io.ErrUnexpectedEOF
	}
	return err
}

// checkTable verifies that the table and the headers fill b, that the payload sizes add up, and
// that there are no more payloads than allowed, before anything is allocated for them.
func checkTable(b []byte, payloads uint32, most int) (rows, count int, headers []byte, err error) {
	var header, sum uint64
	t := b
	for {
		if len(t) < rowBytes {
			return 0, 0, nil, badFrame("table without an end")
		}
		kind, n, h := t[0], int(binary.LittleEndian.Uint16(t[2:])), binary.LittleEndian.Uint32(t[4:])
		t = t[rowBytes:]
		if kind == 0 {
			break
		}
		count += n
		if rows++; rows > maxMessages || count > most || n > transport.MaxPayloads ||
			h > transport.MaxHeaderBytes || len(t) < 4*n {
			return 0, 0, nil, badFrame("a message out of bounds")
		}
		header += uint64(h)
		for range n {
			sum += uint64(binary.LittleEndian.Uint32(t))
			t = t[4:]
		}
	}
	if header != uint64(len(t)) || sum != uint64(payloads) {
		return 0, 0, nil, badFrame("messages do not add up")
	}
	return rows, count, t, nil
}

// pack returns how many messages go into the next frame, and their size.
func pack(ms []transport.Message) (n, bytes int) {
	size, payloads := 0, 0
	for n < len(ms) && n < maxMessages {
		b := ms[n].Bytes()
		size += b + rowBytes + 4*len(ms[n].Payloads)
		payloads += len(ms[n].Payloads)
		if n > 0 && (size > transport.MaxFrameBytes || payloads > maxPayloads) {
			break
		}
		bytes += b
		n++
	}
	return n, bytes
}

// Release releases the payloads of messages.
func Release(ms []transport.Message) {
	for i := range ms {
		ms[i].Release()
	}
}
