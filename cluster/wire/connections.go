package wire

import "firn.io/firn/internal/block"

// ReqConnections asks a node what its data connections use. It concerns no group. The answer is in Response.Health,
// and is empty if the node has no RDMA.
const ReqConnections RequestKind = 21

// maxConnectionsBytes is the size at which an answer takes no more connections.
const maxConnectionsBytes = 128 << 10

// Connection describes the data connections with one peer that are in the same state.
type Connection struct {
	Peer, Transport, Reason string
	Count                   int
}

// EncodeConnections returns the answer to ReqConnections: for each element, three texts and the count.
func EncodeConnections(all []Connection) (data []byte) {
	for _, c := range all {
		if len(data) >= maxConnectionsBytes {
			break
		}
		data = appendU16(appendText(appendText(appendText(data, c.Peer), c.Transport), c.Reason), uint16(c.Count))
	}
	return data
}

// DecodeConnections is the inverse of EncodeConnections.
func DecodeConnections(data []byte) (all []Connection, err error) {
	for r := (fieldReader{p: data}); len(r.p) > 0; {
		if all = append(all, Connection{r.text(), r.text(), r.text(), int(r.u16())}); r.short {
			return nil, block.Errorf(block.Invalid, "list of connections is cut short")
		}
	}
	return all, nil
}
