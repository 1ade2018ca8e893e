package authz

import "slices"

// Role is a set of rights. The names are stored. A role that this build does not know has no rights.
type Role string

// The roles.
const (
	Viewer Role = "viewer"
	Reader Role = "read"
	User   Role = "use"
	Backup Role = "backup"
	Owner  Role = "owner"
	Admin  Role = "admin"
	Member Role = "member"
)

// Roles lists all roles, the weakest first.
var Roles = []Role{Viewer, Reader, User, Backup, Owner, Admin, Member}

// Right is what a door asks for.
type Right string

// Rights to a volume. They include its snapshots, and the volume in the trash.
const (
	See    Right = "see"    // find it in lists, and show it
	Read   Right = "read"   // read its data, or clone it
	Write  Right = "write"  // attach it for writing
	BackUp Right = "backup" // take and remove the snapshots of backups, and report backups
	Manage Right = "manage" // create, change, snapshot and trash it
)

// Rights to the cluster. Only a grant for all volumes gives them.
const (
	Monitor    Right = "monitor"    // status, health, nodes and servers
	Administer Right = "administer" // all else that commands do, such as deleting for good
	Replicate  Right = "replicate"  // the nodes' port, and calls between gateways
)

var rights = map[Role][]Right{
	Viewer: {See, Monitor},
	Reader: {See, Read},
	User:   {See, Read, Write},
	Backup: {See, Read, BackUp},
	Owner:  {See, Read, Write, BackUp, Manage},
	Admin:  {See, Read, Write, BackUp, Manage, Monitor, Administer},
	Member: {See, Read, Write, BackUp, Manage, Monitor, Administer, Replicate},
}

// Has reports whether the role includes a right.
func (r Role) Has(right Right) bool { return slices.Contains(rights[r], right) }

// OfCluster reports whether the right concerns the cluster, not a volume.
func (r Right) OfCluster() bool { return r == Monitor || r == Administer || r == Replicate }

// Weakest returns the weakest role that has the right, or "".
func (r Right) Weakest() Role {
	for _, role := range Roles {
		if role.Has(r) {
			return role
		}
	}
	return ""
}
