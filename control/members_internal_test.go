package control

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
)

func TestEnforcingKeepsMembersWithoutTLS(t *testing.T) {
	as := func(uid int, exposed bool) runningMember {
		return runningMember{meta.Credentials{Names: []string{fmt.Sprint("user:", uid)}, UID: uid}, "node", exposed}
	}
	open := authz.NewPolicy(authz.Rules{Mode: authz.Open})
	closed := authz.NewPolicy(authz.Rules{Mode: authz.Enforce,
		Grants: []authz.Grant{{Who: "user:7", Role: authz.Member, Pattern: authz.All}}})
	for _, c := range []struct {
		all  []runningMember
		want string
	}{
		{[]runningMember{as(5, false), as(5, false)}, "<nil>"},
		{[]runningMember{as(0, false), as(7, false)}, "<nil>"},
		{[]runningMember{as(0, false), as(5, false)}, "user:5"},
		{[]runningMember{as(0, true)}, "has no TLS"},
	} {
		if err := checkMembers(c.all, open, closed, time.Now()); !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("%+v: %v", c.all, err)
		}
	}
}
