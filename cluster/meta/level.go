package meta

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
)

// Level says which features a gateway or a node supports. Each level includes all lower ones. Each
// process registers its level. Call RequireLevel before using a feature that older builds would ignore.
//
// A process of an older build may still start later. So a volume that such a process must not touch
// also needs a higher format version: see EncodeVolume.
type Level uint32

const (
	// LevelKeepsFields: the process preserves unknown fields of a volume's record. Processes of older
	// builds drop them, and have level 0. Nodes of this level also remove the replicas of groups that
	// have ended, and can raise a group's replica count.
	LevelKeepsFields Level = 1
	// LevelExclusive: the process knows VolumeMeta.Admission.
	LevelExclusive Level = 2
	// LevelClones: the process knows VolumeMeta.Parent.
	LevelClones Level = 3
	// LevelBalances: the node knows ReplicaMeta.Balance, and reports how full its disks are.
	// Coordinators of older builds would cancel orders marked Balance.
	LevelBalances Level = 4
	// LevelReverts: the process knows VolumeMeta.Revert.
	LevelReverts Level = 5
	// LevelShrinks: the node knows GroupMeta.Surplus, and the change of members that carries it out.
	LevelShrinks Level = 6
	// CurrentLevel is the level of this build.
	CurrentLevel = LevelShrinks
)

// RequireLevel returns an error of kind Unsupported if any live gateways or nodes have a lower level. The
// error names them. Nodes are checked because any node may become the coordinator, which also writes volume
// records. The argument feature names the feature in the error text, such as "a snapshot".
func RequireLevel(ctx context.Context, s Store, level Level, feature string) error {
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
		if g.Level < level {
			older = append(older, fmt.Sprintf("gateway %q", g.ID))
		}
	}
	for _, n := range nodes {
		if _, alive := live[n.ID]; alive && n.Catalog < level {
			older = append(older, fmt.Sprintf("node %d", n.ID))
		}
	}
	if len(older) == 0 {
		return nil
	}
	return block.Errorf(block.Unsupported, "%s needs a newer build everywhere: first upgrade %s", feature,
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
