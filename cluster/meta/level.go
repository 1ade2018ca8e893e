package meta

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// Require returns an error of kind Unsupported unless all live gateways and nodes know the feature. The error
// names those to upgrade. Nodes that are down are ignored, since they may be gone for good. If one of them
// comes back with an older build, it refuses the records of the feature, and its replicas halt with a message.
func Require(ctx context.Context, s Store, f feature.Feature) error {
	if f.CatalogLevel() > 0 {
		if err := requireCatalogLevel(ctx, s, f); err != nil {
			return err
		}
	}
	if f.GroupLevel() > 0 {
		return requireGroupLevel(ctx, s, f)
	}
	return nil
}

func requireGroupLevel(ctx context.Context, s Store, f feature.Feature) error {
	nodes, err := ListNodes(ctx, s)
	if err != nil {
		return err
	}
	live, err := ListLive(ctx, s)
	for _, n := range nodes {
		if _, alive := live[n.ID]; alive && n.Level < f.GroupLevel() {
			return block.Errorf(block.Unsupported,
				"node %d runs an older build, which does not know %s: upgrade it first", n.ID, f)
		}
	}
	return err
}

// requireCatalogLevel checks nodes too, because any node may become the coordinator, which writes volume records.
func requireCatalogLevel(ctx context.Context, s Store, f feature.Feature) error {
	gateways, err := ListGateways(ctx, s)
	if err != nil {
		return err
	}
	nodes, err := ListNodes(ctx, s)
	if err != nil {
		return err
	}
	live, err := ListLive(ctx, s)
	if err != nil {
		return err
	}
	var older []string
	for _, g := range gateways {
		if g.Level < f.CatalogLevel() {
			older = append(older, fmt.Sprintf("gateway %q", g.ID))
		}
	}
	for _, n := range nodes {
		if _, alive := live[n.ID]; alive && n.Catalog < f.CatalogLevel() {
			older = append(older, fmt.Sprintf("node %d", n.ID))
		}
	}
	if len(older) == 0 {
		return nil
	}
	return block.Errorf(block.Unsupported, "%s needs a newer build everywhere: first upgrade %s", f,
		strings.Join(firstFew(older), ", "))
}

// firstFew shortens a list for an error message.
func firstFew(all []string) []string {
	const most = 5
	if more := len(all) - most; more > 1 {
		return append(slices.Clip(all[:most]), fmt.Sprintf("%d more", more))
	}
	return all
}
