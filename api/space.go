package api

import (
	"maps"
	"slices"
)

// Watermarks, in percent of a disk's usable space. At each one, the node changes how it treats the
// disk. The values duplicate those in cluster/node, which this package cannot import.
const (
	TierPercent    = 65 // with a tier, the oldest data becomes cold
	CollectPercent = 75 // garbage collection takes precedence
	SlowPercent    = 85 // writes are slowed
	KeepPercent    = 90 // new data is refused
	RefusePercent  = 93 // overwrites are refused too
)

// warnPercent is how much of its quota, in percent, a volume may use without a warning.
const warnPercent = 90

// NearQuota reports whether to warn that the volume will soon accept no new data.
func (v *Volume) NearQuota() bool {
	return v.QuotaBytes > 0 && v.UsedBytes != nil && v.OwnBytes() >= v.QuotaBytes/100*warnPercent
}

// OwnBytes is the usage that counts against the quota: data on disks, except data that only snapshots hold.
func (v *Volume) OwnBytes() int64 { return max(0, v.GetUsedBytes()-v.GetSnapshotBytes()) }

// HotAndCold returns how much data the volumes have on the disks and in the object store, as far as
// known.
func HotAndCold(volumes []*Volume) (hot, cold int64) {
	for _, v := range volumes {
		hot, cold = hot+v.GetUsedBytes(), cold+v.GetColdBytes()
	}
	return hot, cold
}

// Totals returns the data on the disks and in the object store, with the trash and deleted volumes. known is
// false if the cold data of some group is not counted.
func (t *TierResponse) Totals() (hot, cold int64, known bool) {
	all := slices.Concat(t.Volumes, t.Trash)
	hot, cold = HotAndCold(all)
	return hot, cold + t.UnlistedColdBytes, t.SilentGroups == 0 &&
		!slices.ContainsFunc(all, func(v *Volume) bool { return len(v.Groups) > 0 && v.ColdBytes == nil })
}

// FillPercent is how full the disk is, or 0 if that is unknown.
func (d *Disk) FillPercent() float64 {
	if d.RoomBytes <= 0 {
		return 0
	}
	return 100 * float64(d.TakenBytes) / float64(d.RoomBytes)
}

// FreeBytes is how much more data the disk accepts before it refuses writes.
func (d *Disk) FreeBytes() int64 { return max(0, d.dataRoom()-d.TakenBytes) }

func (d *Disk) dataRoom() int64 {
	if d.Failed {
		return 0
	}
	return d.RoomBytes / 100 * KeepPercent
}

// FreeForData returns how much new data fits onto the nodes, with the given number of replicas,
// each on a different node. While too few nodes work, it is what fits onto a majority. known is false if a running
// node did not answer.
func FreeForData(nodes []*Node, replicas int) (bytes int64, known bool) {
	return fits(nodes, replicas, (*Disk).FreeBytes)
}

// Free is how much new data fits onto the nodes at a given replica count.
type Free struct {
	Replicas int   `json:"replicas"`
	Bytes    int64 `json:"bytes"`
}

// FreeByReplicas returns FreeForData for each replica count for which there are enough nodes, or which one of the
// volumes has. It returns nothing if the free space is unknown.
func FreeByReplicas(nodes []*Node, volumes ...*Volume) (out []Free) {
	nodes = slices.Clone(nodes)
	for _, v := range volumes {
		for len(nodes) < int(v.Replicas) {
			nodes = append(nodes, &Node{}) // one that was removed, and awaits its replacement
		}
	}
	for _, replicas := range []int{1, 3, 5} {
		if bytes, known := FreeForData(nodes, replicas); known && replicas <= len(nodes) {
			out = append(out, Free{replicas, bytes})
		}
	}
	return out
}

// RoomForData is what FreeForData would return if the nodes were empty.
func RoomForData(nodes []*Node, replicas int) (bytes int64, known bool) {
	return fits(nodes, replicas, (*Disk).dataRoom)
}

// Tiered reports whether the nodes move unused data to an object store.
func Tiered(nodes []*Node) bool { return TierURL(nodes) != "" }

// TierURL returns the object store of the first node that has one, or "".
func TierURL(nodes []*Node) string {
	for _, n := range nodes {
		if url := n.Tier.GetUrl(); url != "" {
			return url
		}
	}
	return ""
}

func fits(nodes []*Node, replicas int, room func(*Disk) int64) (bytes int64, known bool) {
	var per []int64
	var rest int64
	zones, byZone := map[string]bool{}, map[string]int64{}
	for _, n := range nodes {
		if n.Alive && !n.Answered {
			return 0, false
		}
		zones[n.Zone] = true
		if !n.Alive || !slices.ContainsFunc(n.Disks, func(d *Disk) bool { return !d.Failed }) {
			continue
		}
		var all int64
		for _, d := range n.Disks {
			all += room(d)
		}
		per, rest = append(per, all), rest+all
		byZone[n.Zone] += all
	}
	if len(zones) >= replicas && 2*len(byZone) > replicas { // a zone then holds one replica, like a node
		per = slices.Collect(maps.Values(byZone))
	}
	if replicas < 1 || replicas > len(nodes) || 2*len(per) <= replicas {
		return 0, true
	}
	replicas = min(replicas, len(per))
	// However large a node is, it holds at most one replica of each piece of data. The other nodes
	// must have room for the other replicas.
	slices.Sort(per)
	bytes = rest
	for left := replicas; left > 0; left-- {
		bytes = min(bytes, rest/int64(left))
		largest := len(per) - 1
		per, rest = per[:largest], rest-per[largest]
	}
	return bytes, true
}
