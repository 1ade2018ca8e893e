package health

import (
	"fmt"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/feature"
)

// CheckAccess reports gateways that are too old for the rules. Such a one cannot start, but it may have been cut off
// from etcd when the cluster was closed.
func CheckAccess(rules authz.Rules, gateways []meta.GatewayMeta) (out []*api.Problem) {
	for _, g := range gateways {
		if g.Level < feature.Access.CatalogLevel() && (rules.Mode == authz.Enforce || len(rules.Revoked) > 0) {
			out = append(out, &api.Problem{Code: api.ProblemGatewayIgnoresGrants, Severity: api.SeverityError,
				What:   fmt.Sprintf("gateway %s runs an older build, which ignores grants and revocations", g.ID),
				Remedy: "upgrade it, or stop it"})
		}
	}
	return out
}
