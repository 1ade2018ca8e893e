package control

import (
	"firn.io/firn/api"
	"firn.io/firn/control/health"
	"firn.io/firn/internal/block"
)

// problemsOf checks c, after giving it a gateway and, if it has none, a node. The gateway reaches all nodes.
func problemsOf(c health.Cluster) []*api.Problem {
	c.Gateway, c.Gateways, c.Replicas = "gw", []*api.Gateway{{Id: "gw"}}, health.NewReplicas()
	if c.Nodes == nil {
		c.Nodes = []*api.Node{{Id: 1, Alive: true}}
	}
	for _, n := range c.Nodes {
		c.Replicas.Reachable[block.NodeID(n.Id)] = true
	}
	return health.Check(c)
}
