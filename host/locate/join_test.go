package locate

import (
	"testing"

	"firn.io/firn/internal/enroll"
)

func TestJoinClaimsNoGrant(t *testing.T) {
	for role, want := range map[enroll.Role]string{enroll.RoleAdmin: "admin", enroll.RoleAttach: "attach",
		enroll.RoleGranted: "with only the roles that an admin gives it"} {
		if got := (Enrolled{Role: role}).Rights(); got != want {
			t.Errorf("%s: %q", role, got)
		}
	}
}
