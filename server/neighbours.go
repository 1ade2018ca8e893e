package server

import (
	"context"

	"firn.io/firn/cluster"
	"firn.io/firn/gateway"
	"firn.io/firn/gateway/access"
	"firn.io/firn/gateway/peers"
	"firn.io/firn/internal/block"
)

// gatewayLinks connects the gateway core to the other gateways and to its own frontends. It implements
// gateway.Others.
type gatewayLinks struct {
	*peers.Others
	client *cluster.Client
	gate   *access.Gate // set before the gateway has a client
}

// Owner implements gateway.Others.
func (n *gatewayLinks) Owner(id block.VolumeID) string { return n.client.For(id).OtherOwner(id) }

// End implements gateway.Others.
func (n *gatewayLinks) End(ctx context.Context, id block.VolumeID, r gateway.Release) error {
	return n.gate.End(ctx, id, r)
}
