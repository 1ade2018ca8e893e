package control

import (
	"context"
	"slices"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
)

// addConnections adds what the nodes say about their connections. Older builds refuse the question.
func (s *Server) addConnections(ctx context.Context, nodes []*api.Node) {
	nodes = slices.DeleteFunc(slices.Clone(nodes), func(n *api.Node) bool { return !n.Answered })
	var ids []block.NodeID
	for _, n := range nodes {
		ids = append(ids, block.NodeID(n.Id))
	}
	for i, a := range queryAll(ctx, s, ids, s.catalog.client.NodeConnections) {
		for _, c := range a.said {
			nodes[i].Connections = append(nodes[i].Connections,
				&api.NodeConnection{Peer: c.Peer, Transport: c.Transport, Reason: c.Reason, Count: uint32(c.Count)})
		}
	}
}
