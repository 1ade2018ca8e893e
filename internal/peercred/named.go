package peercred

import (
	"os/user"
	"strconv"
	"strings"

	"firn.io/firn/internal/authz"
)

// Named returns the principal that user:NAME or user:NUMBER would have on this machine.
func (u Users) Named(who string) (authz.Principal, bool) {
	name, ok := strings.CutPrefix(who, authz.UserPrefix)
	if !ok {
		return authz.Principal{}, false
	}
	if account, err := user.Lookup(name); err == nil && !numeric(name) {
		name = account.Uid
	}
	uid, err := strconv.ParseUint(name, 10, 32)
	if err != nil {
		return authz.Principal{Names: []string{who}, Strict: u.Restricted()}, true
	}
	return u.ofUser(uint32(uid)), true
}
