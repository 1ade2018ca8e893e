package health

import (
	"fmt"
	"maps"
	"slices"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
)

// closedTargets reports targets that admit nobody. c may be nil.
func closedTargets(c *meta.ISCSIConfig) (out []*api.Problem) {
	if c == nil {
		return nil
	}
	warn := func(code, remedy, what string, args ...any) {
		out = append(out, &api.Problem{Code: code, Severity: api.SeverityWarning, What: fmt.Sprintf(what, args...),
			Remedy: remedy})
	}
	for _, name := range slices.Sorted(maps.Keys(c.Targets)) {
		t := c.Targets[name]
		if len(t.Rules) == 0 {
			warn(api.ProblemISCSITargetWithoutACL,
				fmt.Sprintf("`firn iscsi acl add %s --initiator NAME`, or --any", name),
				"iSCSI target %s lets nobody in: it has no acl", name)
		}
		if t.CHAP && len(t.Accounts) == 0 {
			warn(api.ProblemISCSITargetWithoutAccount,
				fmt.Sprintf("`firn iscsi account assign NAME %s`, or `firn iscsi target set %s chap=off`", name, name),
				"iSCSI target %s lets nobody in: it needs CHAP and has no account", name)
		}
	}
	if c.Discovery.CHAP && len(c.Discovery.Accounts) == 0 {
		warn(api.ProblemISCSIDiscoveryWithoutAccount,
			"`firn iscsi account assign NAME discovery`, or `firn iscsi target set discovery chap=off`",
			"iSCSI discovery answers nobody: it needs CHAP and has no account")
	}
	return out
}
