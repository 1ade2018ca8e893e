package web

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

// nodeView is a storage node with its disks.
type nodeView struct {
	*api.Node
	Level, State string
	Drives       []diskView
}

type diskView struct {
	*api.Disk
	Level string
	Parts []barPart
	Fill  string
	// Text is the node's remark about the disk, or empty if the disk is healthy.
	Text string
}

// nodesOf returns the nodes by zone. Those in trouble come first.
func nodesOf(s *api.StatusResponse) (out []nodeView) {
	for _, n := range s.Nodes {
		v := nodeView{Node: n, Level: levelOK, State: fmt.Sprintf("up, %d %s", n.Replicas,
			textfmt.Plural(int(n.Replicas), "replica"))}
		switch {
		case !n.Alive:
			v.Level, v.State = levelError, "down"
		case !n.Answered:
			v.Level, v.State = levelWarning, "up, but does not answer"
		case n.MissingReplicas > 0:
			v.Level, v.State = levelError, fmt.Sprintf("%d of %d replicas are missing",
				n.MissingReplicas, n.GivenReplicas)
		}
		for _, d := range n.Disks {
			v.Drives = append(v.Drives, driveOf(d))
		}
		out = append(out, v)
	}
	slices.SortStableFunc(out, func(a, b nodeView) int {
		return cmp.Or(cmp.Compare(trouble(a.Level), trouble(b.Level)), cmp.Compare(a.Zone, b.Zone),
			cmp.Compare(a.Id, b.Id))
	})
	return out
}

func trouble(level string) int {
	return slices.Index([]string{levelError, levelWarning, levelOK}, level)
}

func driveOf(d *api.Disk) diskView {
	v := diskView{Disk: d, Level: levelOK, Fill: units.FormatSize(d.CapacityBytes)}
	if d.RoomBytes > 0 {
		v.Parts = barOf(d.RoomBytes, amount{"disk", d.TakenBytes})
		v.Fill = fmt.Sprintf("%.0f %% of %s", d.FillPercent(), units.FormatSize(d.RoomBytes))
	}
	switch {
	case d.Failed:
		v.Level, v.Text = levelError, cmp.Or(d.Reason, "failed")
	case d.State == "":
		v.Text = "fill not known"
	case d.State != "ok":
		v.Level, v.Text = levelWarning, cmp.Or(d.Reason, d.State)
	}
	return v
}

// fillMark is a fill level at which a node begins to treat its disks differently.
type fillMark struct {
	Percent int
	What    string
}

func marksOf(nodes []*api.Node) (out []fillMark) {
	if api.Tiered(nodes) {
		out = append(out, fillMark{api.TierPercent, "the oldest data moves to the object store"})
	}
	return append(out, fillMark{api.CollectPercent, "garbage is collected first"},
		fillMark{api.SlowPercent, "writes are slowed"}, fillMark{api.KeepPercent, "new data is refused"},
		fillMark{api.RefusePercent, "all writes are refused"})
}

// jobView is work that the cluster does by itself.
type jobView struct {
	What, State string
	Parts       []barPart // how much is done, if Known
	Known       bool
	Done, Left  string
}

func jobsOf(s *api.StatusResponse) (out []jobView) {
	var up, down, due uint64
	waiting := uint32(0)
	for _, n := range s.Nodes {
		up, down, waiting = up+n.Tier.GetUploadRate(), down+n.Tier.GetFetchRate(), waiting+n.Tier.GetWaitingReads()
	}
	for _, v := range s.Volumes {
		due += v.GetDueChunks()
	}
	if up > 0 || due > 0 {
		j := jobView{What: "Cold data to the object store", State: formatRate(float64(up)),
			Done: fmt.Sprintf("%d %s, of up to %s",
				due, textfmt.Plural(int(due), "chunk"), units.FormatSize(block.ChunkBytes))}
		if up == 0 {
			j.State = "due"
		} else {
			j.Left = "at most " + spell(time.Duration(float64(due)*block.ChunkBytes/float64(up))*time.Second) + " left"
		}
		out = append(out, j)
	}
	if down > 0 || waiting > 0 {
		out = append(out, jobView{What: "Data from the object store", State: formatRate(float64(down)),
			Done: fmt.Sprintf("%d %s for it", waiting, waitFor(waiting))})
	}
	if b := s.Backlog; b != nil {
		j := jobView{What: "All replicas still to move or add", State: fmt.Sprint(b.Replicas),
			Done: "about " + units.FormatSize(b.Bytes) + " to copy"}
		if b.LeftSeconds > 0 {
			j.Left = spell(time.Duration(b.LeftSeconds)*time.Second) + " left"
		}
		out = append(out, j)
	}
	repairs := slices.Clone(s.Repairs)
	slices.SortStableFunc(repairs, func(a, b *api.Repair) int { return cmp.Compare(b.DoneChunks, a.DoneChunks) })
	for _, r := range repairs {
		j := jobView{What: whatMoves(r), State: r.State}
		if r.FromNode != 0 {
			j.State += fmt.Sprintf(" from node %d", r.FromNode)
		}
		if r.TotalChunks > 0 {
			j.Known, j.Parts = true, barOf(int64(r.TotalChunks), amount{"done", int64(r.DoneChunks)})
			j.Done = units.FormatSize(r.Bytes) + " of " + units.FormatSize(r.TotalBytes)
		}
		if r.LeftSeconds > 0 {
			j.Left = spell(time.Duration(r.LeftSeconds)*time.Second) + " left"
		}
		out = append(out, j)
	}
	return out
}

// whatMoves says what a new copy is for.
func whatMoves(r *api.Repair) string {
	move := fmt.Sprintf("Move of group %d from node %d to node %d", r.Group, r.ReplacesNode, r.Node)
	switch r.Reason {
	case api.RepairDrain:
		return fmt.Sprintf("%s, for a drain on node %d", move, r.ReplacesNode)
	case api.RepairBalance:
		return move + ", to even out the disks"
	case api.RepairZone:
		return move + ", into another zone"
	case api.RepairAdded:
		return fmt.Sprintf("One more replica of group %d on node %d", r.Group, r.Node)
	}
	return fmt.Sprintf("Repair of group %d on node %d", r.Group, r.Node)
}

func waitFor(reads uint32) string {
	if reads == 1 {
		return "read waits"
	}
	return "reads wait"
}

// spell formats a time for people, in one unit.
func spell(d time.Duration) string {
	switch {
	case d >= 48*time.Hour:
		return fmt.Sprintf("%d days", d/(24*time.Hour))
	case d >= 2*time.Hour:
		return fmt.Sprintf("%d hours", d/time.Hour)
	case d >= 2*time.Minute:
		return fmt.Sprintf("%d min", d/time.Minute)
	}
	return fmt.Sprintf("%d s", max(0, d)/time.Second)
}

type gatewayView struct {
	*api.Gateway
	This    bool
	Volumes int // number of volumes attached to this gateway
}

func gatewaysOf(s *api.StatusResponse) (out []gatewayView) {
	volumes := map[string]int{}
	for _, v := range s.Volumes {
		volumes[v.AttachedTo]++
	}
	for _, g := range s.Gateways {
		out = append(out, gatewayView{g, g.Id == s.Gateway, volumes[g.Id]})
	}
	return out
}

// iscsiView is what is known of targets and sessions.
type iscsiView struct {
	Problem      string // why targets and sessions are unknown, or empty
	Targets      []targetView
	MoreTargets  int
	Automatic    bool
	Sessions     []sessionView
	MoreSessions int
	Silent       []string // gateways whose sessions are not known
}

type targetView struct {
	*api.ISCSITarget
	Access string
	Open   int    // sessions at all gateways
	Change string // a command
}

type sessionView struct {
	*api.ISCSISession
	Since string
	End   string // a command
}

// iscsiOf returns nil if nobody uses iSCSI, or etcd does not answer.
func iscsiOf(c *clusterState) *iscsiView {
	switch {
	case c.status.Partial:
		return nil
	case c.noISCSI != nil:
		return &iscsiView{Problem: c.noISCSI.Error()}
	case !c.targets.Serving && len(c.targets.Targets)+len(c.sessions.Sessions) == 0:
		return nil
	}
	v := &iscsiView{Automatic: c.targets.Automatic, Silent: c.sessions.Silent}
	open := map[string]int{}
	for _, s := range c.sessions.Sessions {
		open[s.Target]++
		v.Sessions = append(v.Sessions, sessionView{s, "for " + spell(c.at.Sub(time.Unix(s.SinceUnix, 0))),
			c.flags.line("iscsi", "session", "close", fmt.Sprintf("%s/%d", s.Gateway, s.Tsih))})
	}
	for _, t := range c.targets.Targets {
		access := fmt.Sprintf("%d %s", len(t.Rules), textfmt.Plural(len(t.Rules), "rule"))
		if t.Chap {
			access += ", CHAP"
		}
		v.Targets = append(v.Targets, targetView{t, access, open[t.Name],
			c.flags.line("iscsi", "lun", "add", t.Name, "VOLUME")})
	}
	v.Targets, v.MoreTargets = atMost(v.Targets, maxTargets)
	v.Sessions, v.MoreSessions = atMost(v.Sessions, maxSessions)
	return v
}
