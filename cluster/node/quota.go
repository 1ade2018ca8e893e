package node

import (
	"encoding/binary"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

const (
	// quotaAge is the longest time that a group's changes wait for a checkpoint if the group holds a volume
	// that seems to have reached its quota. Only a checkpoint shows how much space overwrites and trims have
	// freed.
	quotaAge = 2 * time.Second
	// usageTurns is the number of calls of quotaGuard.count after which a leader resends a count that
	// has not changed.
	usageTurns = 20
	// maxUsages bounds the groups in one message.
	maxUsages = 1024
	// usageKept is how long the counts received for a volume are kept although this node knows no quota for
	// it. The sender may have learned of the quota before this node did.
	usageKept = time.Minute
)

// quotaGuard refuses writes that would take new space for a volume beyond its quota. The leader of each
// group counts the space that the group uses for the volume, and sends the count to all nodes.
// Counts are taken once per spaceInterval, so a volume can exceed its quota by the data written in that time.
//
// As with a full disk, a write is refused only before it is proposed, never when it is applied (S7).
type quotaGuard struct {
	node    *Node
	volumes map[block.VolumeID]*volumeUse
	over    []block.VolumeID // the volumes whose overFrom is set
	turn    int
}

// volumeUse is the space that one copy of a volume takes on the disks, in bytes.
type volumeUse struct {
	groups map[block.GroupID]groupUse
	total  usageBounds
	quota  int64 // as of the last count; 0 if no group is led here
	// admitted is how many bytes this node has admitted since the last count. All disks add to it.
	admitted atomic.Int64
	// fullFrom is when total.least reached the quota, and overFrom is when total.most did. Each is 0 while
	// its value is below the quota.
	fullFrom, overFrom clock.Instant
	heard              clock.Instant
}

// usageBounds holds a lower and an upper bound for the bytes that a volume will use after the next
// checkpoint (see index.Replica.UsageBounds).
type usageBounds struct{ least, most int64 }

// groupUse is the usage of a volume in one group, as last counted by the group's leader.
type groupUse struct {
	volume block.VolumeID
	group  block.GroupID
	usageBounds
}

func newQuotas(n *Node) *quotaGuard {
	return &quotaGuard{node: n, volumes: make(map[block.VolumeID]*volumeUse)}
}

// count counts the usage in the groups led here, and sends it to the other nodes.
func (q *quotaGuard) count() {
	n := q.node
	now := n.loop.Now()
	q.turn++
	for _, u := range q.volumes {
		u.quota = 0
		u.admitted.Store(0)
	}
	var tell []groupUse
	if c := n.catalog; len(c.policies) > 0 || !c.watchCache.Ready() {
		for _, rep := range n.sorted() {
			if !rep.leading() {
				continue
			}
			rep.state.EachVolume(func(rec *wire.VolumeRecord) {
				quota := n.catalog.policy(rep, rec.Volume).quota
				if quota == 0 || rec.Tombstone {
					return
				}
				g := groupUse{volume: rec.Volume, group: rep.key.Group}
				g.least, g.most = rep.state.UsageBounds(rec.Volume)
				if q.take(g) || (q.turn+int(g.group))%usageTurns == 0 {
					tell = append(tell, g)
				}
				q.volumes[rec.Volume].quota = quota
			})
		}
	}
	q.over = q.over[:0]
	for v, u := range q.volumes {
		if u.judge(now); u.overFrom != 0 {
			q.over = append(q.over, v)
		}
		if u.quota == 0 && now.Sub(u.heard) >= usageKept {
			delete(q.volumes, v)
		}
	}
	for len(tell) > 0 {
		part := tell[:min(len(tell), maxUsages)]
		tell = tell[len(part):]
		for _, p := range n.peers.listed() {
			p.Send(transport.Control, transport.Message{Type: transport.TypeUsage, Header: appendUsage(nil, part)})
		}
	}
}

// judge compares the volume's usage with its quota, and updates u.fullFrom and u.overFrom.
func (u *volumeUse) judge(now clock.Instant) {
	since := func(from *clock.Instant, bytes int64) {
		switch {
		case u.quota == 0 || bytes < u.quota:
			*from = 0
		case *from == 0:
			*from = now
		}
	}
	since(&u.fullFrom, u.total.least)
	since(&u.overFrom, u.total.most)
}

// take records a count, and reports whether it differs from the group's previous one.
func (q *quotaGuard) take(g groupUse) bool {
	u := q.volumes[g.volume]
	if u == nil {
		u = &volumeUse{groups: make(map[block.GroupID]groupUse)}
		q.volumes[g.volume] = u
	}
	u.heard = q.node.loop.Now()
	was, known := u.groups[g.group]
	u.groups[g.group] = g
	u.total.least += g.least - was.least
	u.total.most += g.most - was.most
	return !known || was != g
}

// receive handles the counts of another node.
func (q *quotaGuard) receive(header []byte) {
	groups, err := decodeUsage(header)
	if err != nil {
		return
	}
	for _, g := range groups {
		if rep := q.node.replicas[g.group]; rep == nil || !rep.leading() {
			q.take(g)
		}
	}
}

// refusal returns the status for a write that takes new space: 0 if the quota allows it, StatusBusy
// while a checkpoint may still show that there is room, and otherwise StatusNoSpace.
func (q *quotaGuard) refusal(rep *replica, v block.VolumeID) wire.Status {
	quota := q.node.catalog.policy(rep, v).quota
	if rec, known := rep.state.Record(v); quota == 0 || !known || rec.Tombstone {
		return 0
	}
	if u := q.volumes[v]; u == nil || u.quota != quota {
		q.node.onNodeLoop(func() { // the quota is new
			if u := q.volumes[v]; u == nil || u.quota != quota { // no other write has noticed it yet
				q.count()
			}
		})
	}
	u := q.volumes[v]
	if u == nil || u.quota != quota {
		return wire.StatusBusy
	}
	if u.total.most+u.admitted.Load() < quota {
		return 0
	}
	now := rep.disk.loop.Now()
	if u.fullFrom != 0 && now.Sub(u.fullFrom) >= refuseAfter ||
		u.overFrom != 0 && now.Sub(u.overFrom) >= refuseAfterLog {
		return wire.StatusNoSpace
	}
	return wire.StatusBusy
}

// reason returns a human-readable explanation of a refusal.
func (q *quotaGuard) reason(rep *replica, v block.VolumeID) string {
	return fmt.Sprintf("volume %q has reached its quota of %d MiB: trim or delete data in it, or raise it with `firn volume set`",
		q.node.catalog.known[v].Name, q.node.catalog.policy(rep, v).quota>>20)
}

// refusesRecall returns why the volume's cold data do not fit into its quota, or "". It counts only the groups on
// this node, and none with snapshots: their cold data may be outside the quota.
func (q *quotaGuard) refusesRecall(v block.VolumeID) string {
	quota, need := q.node.catalog.policies[v].quota, int64(0)
	for _, rep := range q.node.sorted() {
		if quota > 0 && !slices.ContainsFunc(rep.state.Views(v), func(g block.Generation) bool { return g > 0 }) {
			_, bytes := rep.state.ColdLeft(v, 0)
			need += bytes
		}
	}
	if need*100 <= quota*recallQuotaPercent {
		return ""
	}
	return fmt.Sprintf("at least %d MiB would come back, and a recall fills the volume's quota of %d MiB up to %d %%: raise it with `firn volume set`",
		(need+1<<20-1)>>20, quota>>20, recallQuotaPercent)
}

// admitted counts a write that is being proposed.
func (q *quotaGuard) admitted(v block.VolumeID, bytes int) {
	if u := q.volumes[v]; u != nil {
		u.admitted.Add(int64(bytes))
	}
}

// waits reports whether the replica leads its group, and the group holds part of a volume that
// seems to have reached its quota.
func (q *quotaGuard) waits(rep *replica) bool {
	return len(q.over) > 0 && rep.leading() &&
		slices.ContainsFunc(q.over, func(v block.VolumeID) bool {
			_, holds := rep.state.Record(v)
			return holds
		})
}

// The header of TypeUsage has a version, the number of groups (16 bits), and for each of them the
// volume, the group, and the minimum and maximum of the bytes that it holds. Numbers are
// little-endian.
const (
	usageVersion = 1
	usageHead    = 3
	usageGroup   = 16 + 8 + 8 + 8
)

func appendUsage(dst []byte, groups []groupUse) []byte {
	dst = append(dst, usageVersion)
	dst = binary.LittleEndian.AppendUint16(dst, uint16(len(groups)))
	for _, g := range groups {
		dst = append(dst, g.volume[:]...)
		dst = binary.LittleEndian.AppendUint64(dst, uint64(g.group))
		dst = binary.LittleEndian.AppendUint64(dst, uint64(g.least))
		dst = binary.LittleEndian.AppendUint64(dst, uint64(g.most))
	}
	return dst
}

func decodeUsage(p []byte) ([]groupUse, error) {
	if len(p) < usageHead || p[0] != usageVersion {
		return nil, block.Errorf(block.Unsupported, "usage report of an unknown version")
	}
	count := int(binary.LittleEndian.Uint16(p[1:]))
	p = p[usageHead:]
	if count > maxUsages || len(p) != count*usageGroup {
		return nil, block.Errorf(block.Invalid, "usage report of %d groups in %d bytes", count, len(p))
	}
	groups := make([]groupUse, count)
	for i := range groups {
		g := &groups[i]
		copy(g.volume[:], p)
		g.group = block.GroupID(binary.LittleEndian.Uint64(p[16:]))
		g.least = int64(binary.LittleEndian.Uint64(p[24:]))
		g.most = int64(binary.LittleEndian.Uint64(p[32:]))
		if g.least < 0 || g.most < g.least || g.most > 2*block.MaxVolumeBytes {
			return nil, block.Errorf(block.Invalid, "usage report of %d to %d bytes", g.least, g.most)
		}
		p = p[usageGroup:]
	}
	return groups, nil
}
