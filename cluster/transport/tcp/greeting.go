package tcp

import (
	"encoding/binary"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/transport/link"
	"firn.io/firn/internal/block"
)

// A connection begins with one frame from each side. Each frame has one message of TypeHello and no
// payload. The dialler's message has this header (sizes in bytes):
//
//	the hello (29 bytes, transport.AppendHello)
//	class 1
//	node that the dialler wants 4; 0: any
//	length of the session's id 1, the id
//
// The header of the answer is a code (1 byte) and a text. Later builds may append to a greeting: any
// bytes after the id are ignored.

// greetingLimits bound the first frames. A larger frame does not come from Firn.
var greetingLimits = link.Limits{Bytes: 512}

// maxRefusal bounds the text of an answer.
const maxRefusal = 384

// The codes of an answer.
const (
	accepted    = 0
	denied      = 1 // the dialler has reached the wrong cluster or node
	unavailable = 2 // the dialler may try again
)

func appendGreeting(dst []byte, g *link.Greeting) []byte {
	dst = transport.AppendHello(dst, g.From)
	dst = append(dst, byte(g.Class))
	dst = binary.LittleEndian.AppendUint32(dst, uint32(g.To))
	dst = append(dst, byte(len(g.Session)))
	return append(dst, g.Session...)
}

func decodeGreeting(ms []transport.Message) (*link.Greeting, error) {
	bad := func() (*link.Greeting, error) { return nil, block.Errorf(block.Invalid, "not a greeting") }
	const fixed = transport.HelloBytes + 1 + 4 + 1
	if len(ms) != 1 || ms[0].Type != transport.TypeHello || len(ms[0].Header) < fixed {
		return bad()
	}
	p := ms[0].Header
	from, err := transport.DecodeHello(p[:transport.HelloBytes])
	if err != nil {
		return nil, err
	}
	p = p[transport.HelloBytes:]
	g := &link.Greeting{From: from, Class: transport.Class(p[0]), To: block.NodeID(binary.LittleEndian.Uint32(p[1:]))}
	n := int(p[5])
	if p = p[6:]; g.Class > transport.Data || n == 0 || n > link.MaxSessionID || n > len(p) {
		return bad()
	}
	g.Session = string(p[:n])
	return g, nil
}

// appendResponse appends the answer to a greeting, which was refused unless err is nil.
func appendResponse(dst []byte, err error) []byte {
	if err == nil {
		return append(dst, accepted)
	}
	code, text := byte(unavailable), err.Error()
	if block.KindOf(err) == block.Denied {
		code = denied
	}
	return append(append(dst, code), text[:min(len(text), maxRefusal)]...)
}

// decodeResponse returns nil if the greeting was accepted.
func decodeResponse(ms []transport.Message) error {
	if len(ms) != 1 || ms[0].Type != transport.TypeHello || len(ms[0].Header) == 0 {
		return noResponse(block.Errorf(block.Invalid, "not an answer"))
	}
	switch code, text := ms[0].Header[0], ms[0].Header[1:]; code {
	case accepted:
		return nil
	case denied:
		return block.Errorf(block.Denied, "%s", text)
	default:
		return block.Errorf(block.Unavailable, "connection refused by the other side: %s", text)
	}
}
