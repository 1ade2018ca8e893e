package rdma

import (
	"encoding/binary"
	"errors"
	"strings"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/transport/link"
	"firn.io/firn/internal/payload"
)

// A note is a message of TypeHello after the greeting. Its header is noteVersion, a kind, and a body. Notes of
// other versions are ignored, so the connection then stays on TCP.
const noteVersion = 'U'

// Kinds of notes.
const (
	noteName    = 1 + iota // the sender has RDMA; the body is its name
	noteTrial              // the dialler begins a trial
	noteProbe              // the same, in drivers that end with the trial
	noteOK                 // a step of the trial has succeeded; the body is its result
	noteFailure            // the body says why it has not
	noteParts              // lists the payloads of this frame that come over the fabric
)

type note struct {
	kind byte
	body []byte
}

func (n note) message() transport.Message {
	return transport.Message{Type: transport.TypeHello, Header: append([]byte{noteVersion, n.kind}, n.body...)}
}

func noteOf(m *transport.Message) (note, bool) {
	if m.Type != transport.TypeHello || len(m.Header) < 2 || m.Header[0] != noteVersion {
		return note{}, false
	}
	return note{m.Header[1], m.Header[2:]}, true
}

// maxText bounds names and reasons.
const maxText = 400

// plain makes a text fit for tables and labels.
func plain(text string) string {
	return strings.Map(func(r rune) rune {
		if r < ' ' || r > '~' {
			return '?'
		}
		return r
	}, text[:min(len(text), maxText)])
}

var errProtocol = errors.New("the other side does not follow the protocol of RDMA")

// A row of noteParts has the message, counted from the one after the note (2 bytes), the place among its payloads
// (2) and the length (4). Rows ascend.
const partRowBytes = 8

// maxAwaitedBytes is more than a sender can announce before the receiver asks for any of it.
const maxAwaitedBytes = windowBytes + link.MaxFrameBytes + pacedEvery*eagerBytes

// part is a payload that a message still lacks.
type part struct {
	message       *transport.Message
	index, length int
}

func appendPartRow(dst []byte, message, index, length int) []byte {
	dst = binary.LittleEndian.AppendUint16(dst, uint16(message))
	dst = binary.LittleEndian.AppendUint16(dst, uint16(index))
	return binary.LittleEndian.AppendUint32(dst, uint32(length))
}

// missingParts returns the parts that the notes among ms announce. They can be inserted in that order.
func missingParts(ms []transport.Message) ([]part, error) {
	var parts []part
	last, payloads, bytes := -1, 0, 0
	for i := range ms {
		n, ok := noteOf(&ms[i])
		if !ok || n.kind != noteParts {
			continue
		}
		if len(n.body)%partRowBytes != 0 || len(parts)+len(n.body)/partRowBytes > maxParts {
			return nil, errProtocol
		}
		for row := n.body; len(row) > 0; row = row[partRowBytes:] {
			at, index := i+1+int(binary.LittleEndian.Uint16(row)), int(binary.LittleEndian.Uint16(row[2:]))
			length := binary.LittleEndian.Uint32(row[4:])
			if at < last || at >= len(ms) || length == 0 || length > payload.SlabBytes {
				return nil, errProtocol
			}
			if at > last {
				last, payloads = at, len(ms[at].Payloads)
			}
			payloads, bytes = payloads+1, bytes+int(length)
			if index >= payloads || payloads > transport.MaxPayloads || bytes > maxAwaitedBytes {
				return nil, errProtocol
			}
			parts = append(parts, part{&ms[at], index, int(length)})
		}
	}
	return parts, nil
}
