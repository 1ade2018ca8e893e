package meta

import (
	"bytes"
	"encoding/json"
	"slices"
	"strconv"
	"strings"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// Format is the version of the values that this build writes, in their field "v". Values with a
// higher version are refused with kind Unsupported, except those of a feature.Feature's RecordVersion.
const Format = 1

// ClusterMeta describes the whole cluster. Only its version ever changes: see Access.clusterVersion.
type ClusterMeta struct {
	V  int             `json:"v"`
	ID block.ClusterID `json:"id"`
}

// VolumeState is a stage in the life of a volume.
type VolumeState string

const (
	// Creating: the volume waits for the coordinator to assign its groups.
	Creating VolumeState = "creating"
	// Ready: the volume can be attached.
	Ready VolumeState = "ready"
	// Deleting: the name is free again, and the coordinator is deleting the data in the groups.
	Deleting VolumeState = "deleting"
)

// WaitsForGroups is the value of VolumeMeta.Waiting while nodes create the volume's groups, which
// takes a moment.
const WaitsForGroups = "the nodes create its groups"

// VolumeMeta is one volume. Groups keep a copy of its encoding (S8).
type VolumeMeta struct {
	V    int            `json:"v"`
	ID   block.VolumeID `json:"id"`
	Name string         `json:"name"`
	// SizeBytes is the size that clients see, a multiple of BlockSize.
	SizeBytes int64 `json:"size"`
	// WantBytes, if above SizeBytes, is the size that the volume is growing to. The coordinator
	// appends the spans for it, then the owner sets SizeBytes.
	WantBytes int64 `json:"want,omitempty"`
	// BlockSize is the size of a logical block, 512 or 4096.
	BlockSize int  `json:"block"`
	Replicas  int  `json:"replicas"`
	ReadOnly  bool `json:"ro,omitempty"`
	// QuotaBytes is how much one copy of the data may take on the disks. 0 means no limit. Nodes
	// learn of it from their mirror of this value, so it does not raise Settings.
	QuotaBytes int64 `json:"quota,omitempty"`
	// TierAfter is how many seconds data must go unwritten to become cold. 0 means the default of
	// the nodes; TierNever means never.
	TierAfter int64 `json:"tier_after,omitempty"`
	// Limits are enforced by the owner, which learns of them from its mirror of this value.
	Limits block.Limits `json:"limits,omitzero"`

	Generation block.Generation      `json:"gen"`
	Epoch      block.Epoch           `json:"epoch"`
	Settings   block.SettingsCounter `json:"settings"`

	State VolumeState `json:"state"`
	// Waiting is a human-readable reason why the volume is not ready yet.
	Waiting string `json:"waiting,omitempty"`
	// Holder is the nonce of the last owner, until that owner releases the volume or another gateway
	// takes it. It outlasts the owner key: after its lease expires, the owner may write the key again,
	// and its clients may still be using the volume. 0 means nobody.
	Holder block.Nonce `json:"holder,omitempty,string"`
	// HolderGateway and HolderDir are that owner's OwnerMeta.Gateway and OwnerMeta.Dir.
	HolderGateway string `json:"holder_gateway,omitempty"`
	HolderDir     string `json:"holder_folder,omitempty"`
	// Unfinished is set by an import or a restore that creates the volume, and cleared by the next rename.
	Unfinished bool `json:"unfinished,omitempty"`
	// Trash is set while the volume is in the trash.
	Trash *TrashMeta `json:"trash,omitempty"`
	// Forced is set when an owner was removed by force. It is cleared when a later owner has waited
	// for the length of a lease before its export (F3).
	Forced bool `json:"forced,omitempty"`
	// Admission says which hosts may use the volume.
	Admission Admission `json:"admission,omitzero"`
	// Closed means that the volume has no automatic iSCSI target: it has been in a target, or is a copy of a
	// closed volume. It is never cleared. ISCSIConfig.Closed tells whether a volume is closed now.
	Closed bool `json:"closed,omitempty"`
	// Parent is set if the volume is a clone.
	Parent *ParentMeta `json:"parent,omitempty"`
	// Source is set while the volume or one of its snapshots reads from a backup.
	Source *SourceMeta `json:"source,omitempty"`
	// Revert is set from before the first write of a revert until after the last. Starting or ending a
	// revert raises Settings.
	Revert *RevertMeta `json:"revert,omitempty"`
	// LastRevert is the last revert that was finished, and not abandoned or replaced.
	LastRevert *RevertMeta `json:"last_revert,omitempty"`
	// Site is set if the volume is a standby, or was one.
	Site *SiteMeta `json:"site,omitempty"`
	// Pending is not in effect. It stays until Settings rises.
	Pending *PendingPolicy `json:"pending,omitempty"`

	// Spans lists the groups of each span. Chunk i, counted from the start of the volume, is in
	// group Spans[s][i mod len(Spans[s])] of its span s.
	Spans [][]block.GroupID `json:"spans,omitempty"`
	// Layout rises with each change of Spans. The members of groups have a version of their own,
	// GroupMeta.ConfVersion.
	Layout block.LayoutVersion `json:"layout"`

	// unknown holds the fields that newer builds have added. Copies of the struct share this map.
	unknown unknownFields
}

// TierNever is the value of VolumeMeta.TierAfter that keeps a volume's data from ever becoming cold.
const TierNever = -1

// MaxTierAfter is the largest VolumeMeta.TierAfter, in seconds: 100 years.
const MaxTierAfter = 100 * 365 * 86400

// Limits of a volume.
const (
	// MaxSpans keeps an encoded volume with 32 groups per span below wire.MaxVolumeValueBytes.
	MaxSpans = 512
	// MaxVolumeBytes is the largest size of a volume.
	MaxVolumeBytes = MaxSpans * block.SpanBytes
	// MaxWidth is the largest number of groups in a span.
	MaxWidth = 32
	// MaxReplicas is the largest number of replicas in a group.
	MaxReplicas = 5
)

// SpansFor returns the number of spans of a volume with the given size.
func SpansFor(sizeBytes int64) int {
	return int((sizeBytes + block.SpanBytes - 1) / block.SpanBytes)
}

// hold records o as the holder of the volume. A zero o means nobody.
func (v *VolumeMeta) hold(o OwnerMeta) {
	v.Holder, v.HolderGateway, v.HolderDir = o.Nonce, o.Gateway, o.Dir
}

// HeldBy reports whether the volume's last owner has not released it, and had the given gateway id and data folder.
func (v *VolumeMeta) HeldBy(gateway, folder string) bool {
	return v.Holder != 0 && v.HolderGateway == gateway && v.HolderDir == folder && folder != ""
}

// CheckGivenBack returns an error of kind Busy if a gateway may still have clients on the volume.
// That is possible even without an owner key, since a gateway without access to etcd goes on
// serving (F4).
func (v *VolumeMeta) CheckGivenBack() error {
	if v.Holder == 0 || v.HolderGateway == "" {
		return nil
	}
	return block.Errorf(block.Busy,
		"volume %q was not given back by gateway %q, and may still be used by its clients: bring that gateway back or, if it is gone for good, run `firn detach %s --force`",
		v.Name, v.HolderGateway, v.Name)
}

// Geometry returns the geometry that the volume has before it is attached.
func (v *VolumeMeta) Geometry() block.Geometry {
	return block.Geometry{Name: v.Name, ID: v.ID, SizeBytes: v.SizeBytes, LogicalBlockBytes: v.BlockSize,
		PreferredBytes: block.Size, MaxBytes: block.MaxEntryBytes, ReadOnly: v.ReadOnly}
}

// Group returns the group that holds chunk c, or false if the volume has no span there.
func (v *VolumeMeta) Group(c block.Chunk) (block.GroupID, bool) {
	s := int(c.Span())
	if s >= len(v.Spans) || len(v.Spans[s]) == 0 {
		return 0, false
	}
	return v.Spans[s][int(c)%len(v.Spans[s])], true
}

// Groups returns each group of the volume once, in order of first use.
func (v *VolumeMeta) Groups() []block.GroupID {
	var out []block.GroupID
	seen := map[block.GroupID]bool{}
	for _, span := range v.Spans {
		for _, g := range span {
			if !seen[g] {
				seen[g] = true
				out = append(out, g)
			}
		}
	}
	return out
}

// MemberMeta identifies a replica of a group, and the disk that it was created on.
type MemberMeta struct {
	Replica block.ReplicaID `json:"replica"`
	Node    block.NodeID    `json:"node"`
	Disk    block.DiskID    `json:"disk"`
}

// ReplicaMeta is one replica of a group.
type ReplicaMeta struct {
	Node    block.NodeID    `json:"node"`
	Disk    block.DiskID    `json:"disk"`
	Replica block.ReplicaID `json:"replica"`
	// Created: the replica is durable on its node. If the node later does not find it on that disk,
	// it is lost and must never be created again (C1).
	Created bool `json:"created,omitempty"`
	// Lost: the node did not find the replica on its disk. The replica no longer votes.
	Lost bool `json:"lost,omitempty"`
	// Damaged: the replica's data cannot be trusted (L4). The replica no longer votes.
	Damaged bool `json:"damaged,omitempty"`
	// Joining: the group's leader is making this replica a member, in place of those that are
	// Leaving (see ReplaceReplica). GivenUp: the leader ensures that it is not a member and never
	// will be (see AbandonReplacement).
	Joining bool `json:"joining,omitempty"`
	Leaving bool `json:"leaving,omitempty"`
	GivenUp bool `json:"given_up,omitempty"`
	// Balance: nothing is wrong with this replica. It is Leaving only to even out the disks or the zones.
	Balance bool `json:"balance,omitempty"`
}

// settle removes the marks of a replacement that has ended.
func (r *ReplicaMeta) settle() {
	r.Joining, r.Leaving, r.GivenUp, r.Balance = false, false, false, false
}

// Member returns the identity of the replica.
func (r *ReplicaMeta) Member() MemberMeta {
	return MemberMeta{Replica: r.Replica, Node: r.Node, Disk: r.Disk}
}

// Dead reports whether the replica can never take part in its group again under this id.
func (r *ReplicaMeta) Dead() bool { return r.Lost || r.Damaged }

// GroupMeta is one Raft group.
type GroupMeta struct {
	V        int           `json:"v"`
	ID       block.GroupID `json:"id"`
	Era      uint16        `json:"era"`
	Replicas []ReplicaMeta `json:"replicas"`
	// ConfVersion is the Raft index of the entry that decided on these members (C2). It is 0 for
	// the group's first members.
	ConfVersion uint64 `json:"conf"`
	// LastReplica is the highest replica id given out, if it is above all those in Replicas (C1).
	LastReplica block.ReplicaID `json:"last,omitempty"`
	// Born lists the group's first members. It is set once the members have changed. A new replica also
	// starts with these first members, and learns of the changes from the log.
	Born []MemberMeta `json:"born,omitempty"`
	// Removed lists the replicas whose data are to be deleted, because the group's leader has reported that
	// they will never be members again. An entry stays until its node confirms that the data are gone. A
	// node does not delete a replica merely because the catalog does not list it (S8).
	Removed []ReplicaMeta `json:"removed,omitempty"`
	// Surplus lists members that the group's leader is to remove without a replacement (see ShrinkGroup).
	Surplus []block.ReplicaID `json:"surplus,omitempty"`
	// Unused is set while no volume uses the group. It holds the term (Guard.Term) of the coordinator
	// that set it. That coordinator assigns no volume to the group while the mark is set.
	Unused Revision `json:"unused,omitempty"`
	// Ended: the group holds nothing, and its replicas are being removed. Replicas lists those that
	// are left.
	Ended bool `json:"ended,omitempty"`
}

// MaxRemoved bounds GroupMeta.Removed. Beyond it, the oldest entries are dropped, and their data stays
// on the disks.
const MaxRemoved = 16

// BirthMembers returns the group's first members.
func (g *GroupMeta) BirthMembers() []MemberMeta {
	if len(g.Born) > 0 {
		return g.Born
	}
	var members []MemberMeta
	for i := range g.Replicas {
		members = append(members, g.Replicas[i].Member())
	}
	return members
}

// Joining reports whether members are being replaced.
func (g *GroupMeta) Joining() bool {
	return slices.ContainsFunc(g.Replicas, func(r ReplicaMeta) bool { return r.Joining })
}

// Complete reports whether every member is created and alive, and none is being replaced.
func (g *GroupMeta) Complete() bool {
	for i := range g.Replicas {
		if r := &g.Replicas[i]; r.Dead() || r.Joining || r.Leaving || !r.Created {
			return false
		}
	}
	return true
}

// Well returns the number of members that are not Dead, and the total number of members.
func (g *GroupMeta) Well() (well, members int) {
	for i := range g.Replicas {
		if r := &g.Replicas[i]; !r.Joining {
			members++
			if !r.Dead() {
				well++
			}
		}
	}
	return well, members
}

// Created reports whether the nodes have confirmed all replicas that are not joining.
func (g *GroupMeta) Created() bool {
	for _, r := range g.Replicas {
		if !r.Created && !r.Joining {
			return false
		}
	}
	return true
}

// Formed reports whether the nodes have confirmed most members, so that the group may hold data (C7).
func (g *GroupMeta) Formed() bool {
	created := 0
	for _, r := range g.Replicas {
		if r.Created && !r.Joining {
			created++
		}
	}
	return 2*created > g.Members()
}

// DiskMeta is one disk of a node.
type DiskMeta struct {
	ID            block.DiskID `json:"id"`
	CapacityBytes int64        `json:"capacity"`
	// Failed is permanent (L8).
	Failed bool `json:"failed,omitempty"`
	// Absent: the disk was known before, but the node started without it, or the disk hangs now.
	Absent bool `json:"absent,omitempty"`
	// Suspended means that other programs have filled its file system. It gets no new replicas (S7).
	Suspended bool `json:"suspended,omitempty"`
}

// NodeMeta is one storage node, as of its last registration.
type NodeMeta struct {
	V     int          `json:"v"`
	ID    block.NodeID `json:"id"`
	Addr  string       `json:"addr"`
	Zone  string       `json:"zone,omitempty"`
	Disks []DiskMeta   `json:"disks"`
	// Level is the highest feature level of groups that the node supports. 0 means 1.
	Level uint32 `json:"level,omitempty"`
	// Store is the id that the node last read from its object store for cold data. It is zero if
	// the node never had one.
	Store block.StoreID `json:"store,omitzero"`
	// Catalog is the node's level of catalog features. RegisterNode sets it.
	Catalog feature.CatalogLevel `json:"catalog,omitempty"`
}

// LiveMeta is the value of a node's liveness key.
type LiveMeta struct {
	V int `json:"v"`
	// Incarnation is a random number, new at each start of the process.
	Incarnation uint64 `json:"incarnation,string"`
	// Boot is the machine's boot id. A new process that has the same boot id and holds the locks of the
	// same disks knows that the old process is dead, so it may replace this key.
	Boot  string         `json:"boot"`
	Addr  string         `json:"addr"`
	Disks []block.DiskID `json:"disks,omitempty"`
	// Credentials is nil in `firn up`.
	Credentials *Credentials `json:"credentials,omitempty"`
}

// OwnerMeta is the attachment of a volume. Its key is bound to the gateway's lease.
type OwnerMeta struct {
	V       int         `json:"v"`
	Gateway string      `json:"gateway"`
	Nonce   block.Nonce `json:"nonce,string"`
	Epoch   block.Epoch `json:"epoch"`
	// Addr is where clients of that volume reach the gateway, for error messages and for peers.
	Addr string `json:"addr"`
	// Boot is the machine's boot id, and Folder is the id of the data folder that the gateway has locked.
	// If both match, a restarted gateway knows that this key is from its own dead process and may replace
	// it (F3). An empty Folder never matches.
	Boot string `json:"boot,omitempty"`
	Dir  string `json:"folder,omitempty"`
	// Reverts means that the attachment has no clients, and is for a revert of the volume.
	Reverts bool `json:"reverts,omitempty"`
	// Follows means that the attachment has no clients, and is for the follower of a standby.
	Follows bool `json:"follows,omitempty"`
}

// GatewayMeta is one live gateway.
type GatewayMeta struct {
	V           int    `json:"v"`
	ID          string `json:"id"`
	Incarnation uint64 `json:"incarnation,string"`
	Addr        string `json:"addr"` // for gRPC
	NBD         string `json:"nbd,omitempty"`
	ISCSI       string `json:"iscsi,omitempty"` // portal
	// Tag is the target portal group tag of the portal in the field ISCSI. 0 means that the gateway
	// does not serve iSCSI.
	Tag  uint16 `json:"tag,omitempty"`
	Boot string `json:"boot,omitempty"`
	Dir  string `json:"folder,omitempty"`
	// Credentials is nil in `firn up`.
	Credentials *Credentials `json:"credentials,omitempty"`
	// Level says which features the gateway knows. RegisterGateway sets it.
	Level feature.CatalogLevel `json:"level,omitempty"`
}

// Leader is the value of the election key.
type Leader struct {
	V     int          `json:"v"`
	Node  block.NodeID `json:"node"`
	Nonce uint64       `json:"nonce,string"`
}

func encode(v any) []byte {
	b, err := json.Marshal(v)
	if err != nil {
		panic("meta: a catalog value does not encode: " + err.Error()) // no type here can fail
	}
	return b
}

// decode decodes the value of kv into the given struct and checks its format version. The last argument
// must point to that struct's version field.
func decode(kv KV, into any, at *int) error { return decodeUpTo(Format, kv, into, at) }

// decodeUpTo is like decode, but accepts format versions up to format, which may be higher than Format.
func decodeUpTo(format int, kv KV, into any, at *int) error {
	if string(kv.Value) == damagedValue {
		return errDamaged(kv.Key, wrongSum)
	}
	if len(kv.Value) > MaxValueBytes {
		return block.Errorf(block.Corrupt, "key %q: a value of %d bytes", kv.Key, len(kv.Value))
	}
	if err := json.NewDecoder(bytes.NewReader(kv.Value)).Decode(into); err != nil {
		return errDamaged(kv.Key, "it does not decode: "+err.Error())
	}
	if *at > format {
		return block.Errorf(block.Unsupported, "key %q has format %d, this build knows up to %d: upgrade it",
			kv.Key, *at, format)
	}
	if *at < 1 {
		return errDamaged(kv.Key, "it has no format version")
	}
	return nil
}

// EncodeVolume returns the stored form of v.
func EncodeVolume(v VolumeMeta) []byte {
	if v.V = Format; len(v.Admission.Hosts) > 0 {
		v.V = feature.Exclusive.RecordVersion()
	}
	if v.Parent != nil {
		v.V = feature.Clones.RecordVersion()
	}
	if v.Revert != nil {
		v.V = feature.Revert.RecordVersion()
	}
	if v.Source != nil {
		v.V = feature.LiveRestore.RecordVersion()
	}
	if v.Site != nil {
		v.V = feature.Standby.RecordVersion()
	}
	return encode(v)
}

// DecodeVolume decodes a volume and checks that it is valid.
func DecodeVolume(kv KV) (v VolumeMeta, err error) {
	if err = decodeUpTo(feature.CurrentRecordVersion(), kv, &v, &v.V); err != nil {
		return VolumeMeta{}, err
	}
	bad := func(why string) (VolumeMeta, error) {
		return VolumeMeta{}, errDamaged(kv.Key, why)
	}
	switch {
	case v.ID.IsZero():
		return bad("a volume without an id")
	case strings.HasPrefix(kv.Key, VolumesPrefix) && kv.Key != VolumeKey(v.ID):
		return bad("a volume with another id")
	case v.SizeBytes <= 0 || v.SizeBytes > MaxVolumeBytes || v.WantBytes < 0 || v.WantBytes > MaxVolumeBytes:
		return bad("a volume of an impossible size")
	case v.TierAfter < TierNever || v.TierAfter > MaxTierAfter:
		return bad("a volume with an impossible time for its tier")
	case v.Limits.IOPS < 0 || v.Limits.Bandwidth < 0:
		return bad("a volume with a limit below 0")
	case v.QuotaBytes < 0:
		return bad("a volume with a quota below 0")
	case v.BlockSize != 512 && v.BlockSize != 4096:
		return bad("a volume of an unknown block size")
	case v.Replicas < 1 || v.Replicas > MaxReplicas:
		return bad("a volume of an impossible number of replicas")
	case v.State != Creating && v.State != Ready && v.State != Deleting:
		return bad("a volume in an unknown state")
	case v.Parent != nil && (v.Parent.Volume.IsZero() || v.Parent.Volume == v.ID || v.Parent.Generation == 0 ||
		v.Parent.SizeBytes <= 0 || v.Parent.SizeBytes > v.SizeBytes):
		return bad("a clone of an impossible snapshot")
	case !v.possibleSource():
		return bad("a live restore of an impossible backup")
	case v.Revert != nil && (v.Revert.To == 0 || v.Revert.DoneBytes < 0 || v.Revert.DoneBytes%block.Size != 0 ||
		v.Revert.TrimmedBytes < 0 || v.Revert.TrimmedBytes%block.Size != 0):
		return bad("an impossible revert")
	case len(v.Admission.Hosts) > MaxAdmitted:
		return bad("a volume with too many hosts")
	case len(v.Spans) > MaxSpans || v.State == Ready && len(v.Spans) < SpansFor(v.SizeBytes):
		return bad("the spans do not fit the size")
	}
	for _, span := range v.Spans {
		if len(span) == 0 || len(span) > MaxWidth {
			return bad("a span of an impossible width")
		}
		for _, g := range span {
			if g == 0 {
				return bad("a span names group 0")
			}
		}
	}
	return v, nil
}

// EncodeGroup returns the stored form of g.
func EncodeGroup(g GroupMeta) []byte { g.V = Format; return encode(g) }

// DecodeGroup decodes a group and checks that it is valid.
func DecodeGroup(kv KV) (g GroupMeta, err error) {
	if err = decode(kv, &g, &g.V); err != nil {
		return GroupMeta{}, err
	}
	bad := func(why string) (GroupMeta, error) {
		return GroupMeta{}, errDamaged(kv.Key, why)
	}
	if g.ID == 0 || len(g.Replicas) == 0 || len(g.Replicas) > 4*MaxReplicas {
		return bad("a group without an id, or with an impossible number of replicas")
	}
	if strings.HasPrefix(kv.Key, GroupsPrefix) && kv.Key != GroupKey(g.ID) {
		return bad("a group with another id")
	}
	seen := map[block.ReplicaID]bool{}
	for _, r := range g.Replicas {
		if r.Replica == 0 || r.Node == 0 || r.Disk.IsZero() || seen[r.Replica] {
			return bad("a replica without an id, a node or a disk, or named twice")
		}
		seen[r.Replica] = true
	}
	if len(g.Removed) > MaxRemoved {
		return bad("too many removed replicas")
	}
	for _, r := range g.Removed {
		is := func(m ReplicaMeta) bool { return m.Replica == r.Replica && m.Disk == r.Disk }
		if r.Replica == 0 || slices.ContainsFunc(g.Replicas, is) {
			return bad("a removed replica without an id, or that is a member")
		}
	}
	if len(g.Born) > 4*MaxReplicas {
		return bad("an impossible number of replicas at its birth")
	}
	return g, nil
}

// EncodeNode returns the stored form of n.
func EncodeNode(n NodeMeta) []byte { n.V = Format; return encode(n) }

// DecodeNode decodes a node and checks that it is valid.
func DecodeNode(kv KV) (n NodeMeta, err error) {
	if err = decode(kv, &n, &n.V); err != nil {
		return NodeMeta{}, err
	}
	if n.ID == 0 || n.ID > MaxNodeID {
		return NodeMeta{}, errDamaged(kv.Key, "a node without a legal id")
	}
	for _, d := range n.Disks {
		if d.ID.IsZero() || d.CapacityBytes < 0 {
			return NodeMeta{}, errDamaged(kv.Key, "a disk without an id, or of an impossible size")
		}
	}
	return n, nil
}

// DecodeLive decodes the value of a liveness key.
func DecodeLive(kv KV) (l LiveMeta, err error) {
	err = decode(kv, &l, &l.V)
	return l, err
}

// DecodeOwner decodes an owner.
func DecodeOwner(kv KV) (o OwnerMeta, err error) {
	err = decode(kv, &o, &o.V)
	return o, err
}

// DecodeGateway decodes a gateway.
func DecodeGateway(kv KV) (g GatewayMeta, err error) {
	err = decode(kv, &g, &g.V)
	return g, err
}

// DecodeCluster decodes the cluster's value.
func DecodeCluster(kv KV) (c ClusterMeta, err error) {
	if err = decodeUpTo(feature.Access.RecordVersion(), kv, &c, &c.V); err == nil && c.ID.IsZero() {
		err = errDamaged(kv.Key, "a cluster without an id")
	}
	return c, err
}

// DecodeLeader decodes the value of the election key.
func DecodeLeader(kv KV) (l Leader, err error) {
	err = decode(kv, &l, &l.V)
	return l, err
}

// DecodeCounter decodes the counter of group ids. It returns 0 if there is no counter yet.
func DecodeCounter(kv KV) (uint64, error) {
	if !kv.Exists() {
		return 0, nil
	}
	n, err := strconv.ParseUint(string(kv.Value), 10, 64)
	if err != nil {
		return 0, errDamaged(kv.Key, "it is not a number")
	}
	return n, nil
}

func encodeCounter(n uint64) []byte { return strconv.AppendUint(nil, n, 10) }
