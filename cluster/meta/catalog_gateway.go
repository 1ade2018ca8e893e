package meta

import (
	"context"

	"firn.io/firn/internal/block"
)

// knownGatewaysPrefix, followed by an id, has the GatewayMeta of a separate gateway without a lease, so that the
// gateway is missed when it stops. The gateway of `firn up` is missed with its server.
const knownGatewaysPrefix = Root + "known-gateways/"

// remember returns what records a separate gateway for good.
func (g GatewayMeta) remember() []Op {
	if g.Credentials == nil {
		return nil
	}
	return []Op{Put(knownGatewaysPrefix+g.ID, encode(GatewayMeta{V: Format, ID: g.ID, Addr: g.Addr}), 0)}
}

// ListKnownGateways returns the id and last address of each separate gateway that has run and was not removed.
func ListKnownGateways(ctx context.Context, s Store) ([]GatewayMeta, error) {
	return list(ctx, s, knownGatewaysPrefix, DecodeGateway)
}

// RemoveGateway forgets a gateway until it starts again. Kinds: Busy if it runs, NotFound.
func RemoveGateway(ctx context.Context, s Store, id string) error {
	if err := CheckGatewayID(id); err != nil {
		return err
	}
	known, err := s.Get(ctx, knownGatewaysPrefix+id)
	if err != nil {
		return err
	}
	r, err := s.Txn(ctx, Txn{If: []Cond{Absent(GatewayKey(id))}, Then: []Op{Delete(knownGatewaysPrefix + id)}})
	switch {
	case err != nil:
		return err
	case !r.Succeeded:
		return block.Errorf(block.Busy, "gateway %s is running: stop it first, and wait %v", id, OwnerTTL)
	case !known.Exists():
		return block.Errorf(block.NotFound, "there is no gateway %s; `firn health` names those that are down", id)
	}
	return nil
}
