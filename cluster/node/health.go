package node

import (
	"cmp"
	"fmt"

	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// health returns the answer to a gateway's question about the health of this node.
func (n *Node) health() wire.NodeHealth {
	var h wire.NodeHealth
	for _, d := range n.disks {
		h.Disks = append(h.Disks, d.health())
	}
	for _, rep := range n.sorted() {
		h.Replicas++
		if err := rep.trouble(); err != nil {
			h.Halted++
			if h.HaltedReason == "" {
				h.HaltedReason = fmt.Sprintf("group %d replica %d: %v", rep.key.Group, rep.key.Replica, err)
			}
		}
	}
	h.Retired = uint32(len(n.retired))
	n.reportDiverged(&h)
	h.Copies = n.receiver.Health()
	n.served(&h)
	return h
}

// fill reports how full this node is, in answer to a request from the coordinator.
func (n *Node) fill() (f wire.FillReport) {
	for _, d := range n.disks {
		if d.failed == nil {
			f.Disks = append(f.Disks,
				wire.DiskFill{Disk: d.id, FreeBytes: max(0, d.freeSpace()), TakenBytes: max(0, d.taken())})
		}
	}
	for _, rep := range n.sorted() {
		if rep.group == nil || rep.trouble() != nil {
			continue // a replica that is being filled does not have all data yet
		}
		g := wire.GroupFill{Group: rep.key.Group}
		rep.state.EachVolume(func(v *wire.VolumeRecord) { g.Bytes += rep.state.Usage(v.Volume) })
		f.Groups = append(f.Groups, g)
	}
	return f
}

// served adds three things to h: the replicas that take part in their groups; the numbers of assigned
// and of missing replicas; and the space that volumes use in the groups that this node leads.
func (n *Node) served(h *wire.NodeHealth) {
	given, missing := n.tasks.given()
	h.Given, h.Missing = uint32(given), uint32(missing)
	used := map[block.VolumeID]int{}
	for _, rep := range n.sorted() {
		if rep.group == nil || rep.trouble() != nil {
			continue
		}
		leader, _, known := rep.group.Leader()
		h.Served = append(h.Served, wire.ServedReplica{Group: rep.key.Group, Replica: rep.key.Replica,
			Follows: (known && leader != 0 || rep.group.AwaitsLeader()) && !rep.group.Hangs(),
			Leads:   rep.group.Leading()})
		if !rep.group.Leading() {
			continue
		}
		for _, v := range rep.state.Volumes() {
			i, ok := used[v]
			if !ok {
				i = len(h.Used)
				used[v], h.Used = i, append(h.Used, wire.VolumeUsage{Volume: v})
			}
			h.Used[i].Bytes += rep.state.Usage(v)
		}
	}
}

func (d *disk) health() wire.DiskHealth {
	h := wire.DiskHealth{Disk: d.id, State: wire.DiskOK, Corrupt: d.corrupt,
		Lost: uint32(d.blockRepairer.Lost()) + d.unsearched}
	if d.failed != nil {
		h.State, h.Reason = wire.DiskFailed, d.failed.Error()
		return h
	}
	sp := d.log.Space()
	h.FreeBytes, h.TakenBytes = max(0, d.freeSpace()), max(0, d.taken())
	h.LiveBytes, h.LogBytes = sp.LiveBytes, sp.ClaimedBytes
	_, full := d.node.space.fullFrom[watermark{d.id, keepPercent}]
	marks := fmt.Sprintf("%.0f %% full: writes are slowed from %d %%, refused at %d %%, and overwrites at %d %%",
		h.Percent(), slowPercent, keepPercent, refusePercent)
	switch fill := h.Percent(); {
	case d.hang.out:
		h.State, h.Reason = wire.DiskFailed,
			fmt.Sprintf("it hangs: a write has not returned for more than %v. Until it does, its replicas get no new data; after a minute they are recreated on other disks", hangAfter)
	case d.suspension.on:
		h.State, h.Reason = wire.DiskFull, wire.Suspended+d.cfg.Dir
		return h
	case d.reserve.Short() && d.device.fs != nil:
		h.State, h.Reason = wire.DiskFull,
			"full: the index waits for room: writes are refused, reads go on. Drain the disk, or grow "+d.location()
	case d.reserve.Short():
		h.State, h.Reason = wire.DiskFull,
			"full: others have filled its file system, and the index waits for room: writes are refused, reads go on. Make room in "+d.cfg.Dir
	case d.log.Roomless():
		h.State, h.Reason = wire.DiskFull,
			fmt.Sprintf("the file system of %s has no room even for overwriting files: writes wait. Make room where it gets its space from (thin provisioning, copy on write)", d.cfg.Dir)
	case (full || fill >= keepPercent) && (h.FreeBytes == 0 || d.deprived()):
		h.State, h.Reason = wire.DiskFull,
			"full: its file system has no room left: writes are refused, reads go on. Make room in "+d.cfg.Dir
		return h
	case full || fill >= keepPercent:
		h.State, h.Reason = wire.DiskFull, marks
	case d.log.Stalled(refuseAfter): // shorter waits are normal while overwrites outrun collection
		h.State, h.Reason = wire.DiskFull, fmt.Sprintf("%.0f %% full: writes wait for a free segment of the log", fill)
	case fill >= slowPercent:
		h.State, h.Reason = wire.DiskSlow, marks
	case fill >= collectPercent:
		h.State, h.Reason = wire.DiskFilling, marks
	}
	if sp.Refused {
		h.State = max(h.State, wire.DiskSlow)
		h.Reason = cmp.Or(h.Reason, "short of room") + "; its file system has no room for another segment of the log"
	}
	d.notifyLess(&h)
	if h.State == wire.DiskOK && h.Reason == "" && d.keeps {
		h.Reason = wire.KeepsOverwritten
	}
	return h
}

// notifyLess lowers h.RoomBytes if the file system has less space left than the disk's capacity assumes. The
// watermarks do not show such a shortage, because they ignore other users of the file system. If the disk is
// otherwise healthy, notifyLess also sets h.Reason to a warning, provided that the operator configured the
// capacity or that little room is left.
func (d *disk) notifyLess(h *wire.DiskHealth) {
	sp := d.log.Space()
	there := sp.FileBytes + d.free
	if there >= sp.TotalBytes {
		return
	}
	h.FreeBytes = max(h.TakenBytes, min(h.FreeBytes, there-reserveSegments*d.sb.SegmentBytes))
	if h.State == wire.DiskOK && (d.promised || h.Percent() >= collectPercent) {
		h.Reason = fmt.Sprintf("it may use %d MiB, and its file system has room for %d of them: it may fill up before anything warns of that",
			sp.TotalBytes>>20, there>>20)
	}
}
