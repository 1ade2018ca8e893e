package node

import "firn.io/firn/cluster/leaders"

// findings answers an inquiry from memory. q may be nil.
func (n *Node) findings(q *leaders.Inquiry) *leaders.Findings {
	if q == nil || n.stopping {
		return nil
	}
	f := &leaders.Findings{}
	for _, d := range n.disks {
		if d.failed == nil {
			f.Disks = append(f.Disks,
				leaders.DiskReport{Disk: d.id, Writes: d.log.Stats().Latency.Total, Reads: d.latency.reads.Total})
		}
	}
	if q.RegionChunks == 0 || q.Regions < 1 || q.Regions > leaders.MaxRegions {
		return f
	}
	f.Hot, f.Cold = make([]int64, q.Regions), make([]int64, q.Regions)
	for _, rep := range n.sorted() {
		// A new leader may be behind.
		if rep.leading() && rep.group.Applied().Term == rep.group.Term() && len(f.Led) < leaders.MaxGroups {
			f.Led = append(f.Led, rep.key.Group)
			rep.state.AddRegions(q.Volume, q.RegionChunks, f.Hot, f.Cold)
		}
	}
	return f
}
