// Package peercred finds out which user of this machine is at the other end of a connection, and turns that user
// into a principal.
//
// The user is whoever made the peer's socket. So the clients of a proxy on this machine count as the proxy's user.
package peercred

import (
	"net"
	"os"
	"os/user"
	"slices"
	"strconv"
	"strings"
	"unicode"

	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// All is the value of --local-users that restricts nobody.
const All = "all"

// Users is the value of --local-users. The zero value is All.
type Users struct {
	// listed has names of principals.
	listed []string
}

// Parse reads All, or a list of users and @groups, each by name or number. An empty list is All.
func Parse(entries []string) (u Users, err error) {
	if slices.Equal(entries, []string{All}) {
		return u, nil
	}
	odd := func(r rune) bool { return !unicode.IsPrint(r) || strings.ContainsRune(" :,*", r) }
	for _, entry := range entries {
		name, group := strings.CutPrefix(strings.TrimSpace(entry), "@")
		switch {
		case name == "" || name == All && !group || strings.ContainsFunc(name, odd):
			return Users{}, block.Errorf(block.Invalid,
				"--local-users %q: give either all, or users and groups such as root,firn,@firn", entry)
		case group:
			u.listed = append(u.listed, authz.GroupPrefix+name)
		default:
			u.listed = append(u.listed, authz.UserPrefix+name)
		}
	}
	return u, nil
}

// Restricted reports whether users that are not listed need grants.
func (u Users) Restricted() bool { return len(u.listed) > 0 }

// Unknown returns the listed names that this machine does not know.
func (u Users) Unknown() (names []string) {
	for _, entry := range u.listed {
		_, name, _ := strings.Cut(entry, ":")
		var err error
		switch {
		case numeric(name):
		case strings.HasPrefix(entry, authz.GroupPrefix):
			_, err = user.LookupGroup(name)
		default:
			_, err = user.Lookup(name)
		}
		if err != nil {
			names = append(names, entry)
		}
	}
	return names
}

// Of returns the principal of an accepted socket that is still open. A peer on another machine is anonymous. So is a
// local peer whose user cannot be found, and it counts as not listed.
func (u Users) Of(nc net.Conn) authz.Principal {
	var p authz.Principal
	if uid, ok := owner(nc); ok {
		p = u.ofUser(uid)
	} else {
		p.Strict = u.Restricted() && Local(nc)
	}
	if p.From = "unix"; nc.RemoteAddr() != nil && nc.RemoteAddr().Network() != "unix" {
		p.From = nc.RemoteAddr().String()
	}
	return p
}

func (u Users) ofUser(uid uint32) authz.Principal {
	p := authz.Principal{Names: namesOf(uid)}
	if uid == 0 || uid == uint32(os.Geteuid()) ||
		slices.ContainsFunc(p.Names, func(name string) bool { return slices.Contains(u.listed, name) }) {
		p.Builtin = authz.Admin
	} else {
		p.Strict = u.Restricted()
	}
	return p
}

// OwnNames returns the names that servers on this machine find for this process.
func OwnNames() []string { return namesOf(uint32(os.Geteuid())) }

// namesOf returns the names and numbers of a user and its groups. They are read anew each time, so that a new member
// of a group needs no restart of the server.
func namesOf(uid uint32) (names []string) {
	add := func(prefix, name, number string) {
		if !numeric(name) { // or it would pass for another one's number
			names = append(names, prefix+name)
		}
		names = append(names, prefix+number)
	}
	number := strconv.FormatUint(uint64(uid), 10)
	account, err := user.LookupId(number)
	if err != nil {
		return []string{authz.UserPrefix + number}
	}
	add(authz.UserPrefix, account.Username, number)
	groups, _ := account.GroupIds() // without them, the user only has fewer rights
	for _, gid := range groups {
		name := gid
		if g, err := user.LookupGroupId(gid); err == nil {
			name = g.Name
		}
		add(authz.GroupPrefix, name, gid)
	}
	return names
}

func numeric(name string) bool { return strings.Trim(name, "0123456789") == "" }
