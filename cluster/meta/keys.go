package meta

import (
	"fmt"
	"strconv"
	"strings"

	"firn.io/firn/internal/block"
)

// The keys. Numbers are decimal, and UUIDs have the 8-4-4-4-12 form.
const (
	// Root is the prefix of all Firn keys.
	Root = "/firn/v1/"
	// ClusterKey holds ClusterMeta.
	ClusterKey = Root + "cluster"
	// ElectionKey names the elected coordinator and is attached to that coordinator's lease.
	ElectionKey = Root + "election"
	// CountersPrefix has the values that never fall. Nodes raise them again in a restored store.
	CountersPrefix = Root + "counter/"
	// ServersKey lists the servers of a cluster that was formed by invitations.
	ServersKey = Root + "servers"
	// GroupCounterKey holds the highest group id ever assigned.
	GroupCounterKey = CountersPrefix + "group"

	NodesPrefix    = Root + "nodes/"    // <node id>: NodeMeta
	LivePrefix     = Root + "live/"     // <node id>: LiveMeta, leased
	GroupsPrefix   = Root + "groups/"   // <group id>: GroupMeta
	DrainsPrefix   = Root + "drain/"    // <node id> or <disk id>: exists while it is being drained
	VolumesPrefix  = Root + "vol/"      // <volume id>: VolumeMeta
	NamesPrefix    = Root + "name/"     // <volume name in lower case>: the volume's id
	OwnersPrefix   = Root + "owner/"    // <volume id>: OwnerMeta, leased
	GatewaysPrefix = Root + "gateways/" // <gateway id>: GatewayMeta, leased

	ReservationsPrefix = Root + "reservations/" // <volume id>: persistent reservations
	SnapshotsPrefix    = Root + "snapshots/"    // <volume id>: SnapshotsMeta

	ISCSIPrefix         = Root + "iscsi/"
	ISCSITargetsPrefix  = ISCSIPrefix + "target/"  // <iSCSI name>: ISCSITarget
	ISCSIAccountsPrefix = ISCSIPrefix + "account/" // <name>: ISCSIAccount
	ISCSIUsesPrefix     = ISCSIPrefix + "volume/"  // <volume id>: ISCSIUses
	// ISCSINBDRulesPrefix, followed by a gateway's id, exists if that gateway last started with --nbd-allow.
	ISCSINBDRulesPrefix = ISCSIPrefix + "nbd-rules/"
	// ISCSIDiscoveryKey holds how initiators authenticate for discovery.
	ISCSIDiscoveryKey = ISCSIPrefix + "discovery"
)

// NodeKey returns the key of a node's NodeMeta.
func NodeKey(id block.NodeID) string { return NodesPrefix + strconv.FormatUint(uint64(id), 10) }

// LiveKey returns the key that exists while a node is alive.
func LiveKey(id block.NodeID) string { return LivePrefix + strconv.FormatUint(uint64(id), 10) }

// GroupKey returns the key of a group's GroupMeta.
func GroupKey(id block.GroupID) string { return GroupsPrefix + strconv.FormatUint(uint64(id), 10) }

// VolumeKey returns the key of a volume's VolumeMeta.
func VolumeKey(id block.VolumeID) string { return VolumesPrefix + id.String() }

// NameKey returns the key that reserves a volume's name. It ignores case, since iSCSI names have no
// upper case.
func NameKey(name string) string { return NamesPrefix + strings.ToLower(name) }

// OwnerKey returns the key that exists while a volume is attached.
func OwnerKey(id block.VolumeID) string { return OwnersPrefix + id.String() }

// ReservationsKey returns the key of a volume's persistent reservations.
func ReservationsKey(id block.VolumeID) string { return ReservationsPrefix + id.String() }

// GatewayKey returns the key that exists while a gateway is alive.
func GatewayKey(id string) string { return GatewaysPrefix + id }

// ParseNodeKey returns the node id in a NodeKey or LiveKey.
func ParseNodeKey(key string) (block.NodeID, error) {
	s := strings.TrimPrefix(strings.TrimPrefix(key, NodesPrefix), LivePrefix)
	n, err := strconv.ParseUint(s, 10, 31)
	if err != nil || n == 0 {
		return 0, block.Errorf(block.Corrupt, "key %q names no node", key)
	}
	return block.NodeID(n), nil
}

// ParseGroupKey returns the group id in a GroupKey.
func ParseGroupKey(key string) (block.GroupID, error) {
	n, err := strconv.ParseUint(strings.TrimPrefix(key, GroupsPrefix), 10, 64)
	if err != nil || n == 0 {
		return 0, block.Errorf(block.Corrupt, "key %q names no group", key)
	}
	return block.GroupID(n), nil
}

// ParseVolumeKey returns the volume id in a VolumeKey or OwnerKey.
func ParseVolumeKey(key string) (block.VolumeID, error) {
	id, err := block.ParseUUID(strings.TrimPrefix(strings.TrimPrefix(key, VolumesPrefix), OwnersPrefix))
	if err != nil {
		return block.VolumeID{}, block.Wrap(block.Corrupt, err, "key %q names no volume", key)
	}
	return id, nil
}

// Limits of names and ids.
const (
	// MaxVolumeName bounds a volume's name in bytes, so that it fits a DNS label and, after the
	// prefix iqn.2026-11.io.firn:, an iSCSI name.
	MaxVolumeName = 63
	// MaxGatewayID bounds a gateway's id in bytes.
	MaxGatewayID = 63
	// MaxNodeID is the highest node id.
	MaxNodeID = 1<<31 - 1
)

// CheckVolumeName returns an error of kind Invalid if name is not a legal volume name: 1 to 63
// letters (a-z, A-Z), digits, '-', '_' and '.', with a letter or a digit at both ends and on both
// sides of each '.'. Every such name is also a valid NBD export name, a valid file name and, in lower
// case, a valid suffix of an iSCSI name. Names that differ only in case are the same name.
func CheckVolumeName(name string) error { return checkName("volume name", name, MaxVolumeName) }

// CheckGatewayID returns an error of kind Invalid if id is not a legal gateway id. The rules are
// those of volume names.
func CheckGatewayID(id string) error { return checkName("gateway id", id, MaxGatewayID) }

func checkName(what, name string, limit int) error {
	bad := func(why string, args ...any) error {
		return block.Errorf(block.Invalid, "%s %.80q: %s; use 1 to %d letters (a to z), digits, '-', '_' and '.'",
			what, name, fmt.Sprintf(why, args...), limit)
	}
	if name == "" {
		return bad("it is empty")
	}
	if len(name) > limit {
		return bad("it has %d characters", len(name))
	}
	alnum := func(c byte) bool { return c >= 'a' && c <= 'z' || c >= 'A' && c <= 'Z' || c >= '0' && c <= '9' }
	for i, letter := range name {
		c := name[i]
		switch {
		case alnum(c):
		case c != '-' && c != '.' && c != '_':
			return bad("%q is not allowed", letter)
		case i == 0 || i == len(name)-1:
			return bad("it must begin and end with a letter or a digit")
		case c == '.' && !(alnum(name[i-1]) && alnum(name[i+1])):
			return bad("a '.' must stand between letters or digits")
		}
	}
	return nil
}
