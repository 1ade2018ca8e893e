package control

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
)

// iscsiProblems reports targets that admit nobody.
func (s *Server) iscsiProblems(ctx context.Context) ([]*api.Problem, error) {
	c, err := meta.LoadISCSI(ctx, s.store)
	if err != nil {
		return nil, err
	}
	return closedTargets(c), nil
}

func closedTargets(c *meta.ISCSIConfig) (out []*api.Problem) {
	warn := func(remedy, what string, args ...any) {
		out = append(out, &api.Problem{Severity: api.SeverityWarning, What: fmt.Sprintf(what, args...),
			Remedy: remedy})
	}
	for _, name := range slices.Sorted(maps.Keys(c.Targets)) {
		t := c.Targets[name]
		if len(t.Rules) == 0 {
			warn(fmt.Sprintf("`firn iscsi acl add %s --initiator NAME`, or --any", name),
				"iSCSI target %s lets nobody in: it has no acl", name)
		}
		if t.CHAP && len(t.Accounts) == 0 {
			warn(fmt.Sprintf("`firn iscsi account assign NAME %s`, or `firn iscsi target set %s chap=off`", name, name),
				"iSCSI target %s lets nobody in: it needs CHAP and has no account", name)
		}
	}
	if c.Discovery.CHAP && len(c.Discovery.Accounts) == 0 {
		warn("`firn iscsi account assign NAME discovery`, or `firn iscsi target set discovery chap=off`",
			"iSCSI discovery answers nobody: it needs CHAP and has no account")
	}
	return out
}
