package transport

import (
	"encoding/binary"

	"firn.io/firn/internal/block"
)

// Hello is the first message of every connection, sent by the dialling side. The listening side
// refuses the connection or passes the Hello to its Handler as the first message.
type Hello struct {
	// Cluster keeps nodes of different clusters apart when one is given another's address.
	Cluster block.ClusterID
	// Node is the dialling node, 0 for a gateway.
	Node block.NodeID
	// Session distinguishes the connections of one process from those of others, including earlier
	// processes of the same node.
	Session uint64
}

// Identity is how a process identifies itself.
type Identity struct {
	Hello Hello
}

// Check refuses a connection from another cluster, or one meant for another node. After several nodes
// restart, a name or address may lead to the wrong node, and without this check the dialler would
// stay connected to it. If node is 0, the dialler accepts any node.
func (id *Identity) Check(h Hello, node block.NodeID) error {
	if h.Cluster != id.Hello.Cluster {
		return block.Errorf(block.Denied,
			"a peer of cluster %v connected to cluster %v: check the addresses in both configurations", h.Cluster,
			id.Hello.Cluster)
	}
	if node != 0 && node != id.Hello.Node {
		return block.Errorf(block.Denied,
			"node %d answers there, not node %d: the address or name is wrong or out of date; it is looked up again",
			id.Hello.Node, node)
	}
	return nil
}

const (
	helloVersion = 1
	// HelloBytes is the length of an encoded Hello.
	HelloBytes = 1 + 16 + 4 + 8
)

// AppendHello appends the encoding of h: version, cluster, node, session. It is the header of a
// TypeHello message.
func AppendHello(dst []byte, h Hello) []byte {
	dst = append(dst, helloVersion)
	dst = append(dst, h.Cluster[:]...)
	dst = binary.LittleEndian.AppendUint32(dst, uint32(h.Node))
	return binary.LittleEndian.AppendUint64(dst, h.Session)
}

// DecodeHello is the inverse of AppendHello. Its errors are of kind Invalid or Unsupported.
func DecodeHello(p []byte) (Hello, error) {
	var h Hello
	if len(p) < 1 || p[0] != helloVersion {
		return h, block.Errorf(block.Unsupported, "hello of an unknown version")
	}
	if len(p) != HelloBytes {
		return h, block.Errorf(block.Invalid, "hello of %d bytes", len(p))
	}
	copy(h.Cluster[:], p[1:])
	h.Node = block.NodeID(binary.LittleEndian.Uint32(p[17:]))
	h.Session = binary.LittleEndian.Uint64(p[21:])
	return h, nil
}
