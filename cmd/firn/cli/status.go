package cli

import (
	"cmp"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

// unknown is the state of a disk whose node has not answered.
const unknown = "unknown"

// writeFree prints how much new data the disks have room for.
func writeFree(w io.Writer, s *api.StatusResponse) {
	text := api.RoomForNewData(s.Nodes, s.Volumes...)
	if text == "" {
		return
	}
	if s.GetTrashBytes() > 0 {
		text += fmt.Sprintf("; and the %s of the trash, which goes when room is needed",
			units.FormatSize(*s.TrashBytes))
	}
	fmt.Fprintln(w, text)
}

func writeGateways(w io.Writer, gs []*api.Gateway) {
	fmt.Fprintln(w, "GATEWAY\tAPI\tNBD\tISCSI")
	for _, g := range gs {
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", g.Id, g.ApiAddr, g.NbdAddr, textfmt.OrDash(g.IscsiAddr))
	}
}

func writeConnections(w io.Writer, ns []*api.Node) {
	head := "\nNODE\tPEER\tCONNECTIONS\tTRANSPORT\n"
	for _, n := range ns {
		for _, c := range n.Connections {
			fmt.Fprintf(w, "%s%d\t%s\t%d\t%s\n", head, n.Id, textfmt.Printable(c.Peer), c.Count,
				textfmt.Printable(strings.TrimSuffix(c.Transport+": "+c.Reason, ": ")))
			head = ""
		}
	}
}

func writeEtcd(w io.Writer, members []*api.EtcdMember) {
	fmt.Fprintln(w, "ETCD\tADDRESS\tROLE\tSTATE")
	for _, m := range members {
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", textfmt.Printable(m.Name), textfmt.Printable(m.Addr), m.Role(), m.State)
	}
}

func writeFileSystems(w io.Writer, all []*api.FileSystem) {
	fmt.Fprintln(w, "FILE SYSTEM\tSERVER\tSTANDBY\tFREE\tHOSTS\tOPEN FILES\tREAD\tWRITE")
	for _, f := range all {
		standby := textfmt.OrDash(textfmt.Printable(strings.Join(f.HostsIn(api.FilesStandby), ",")))
		s := f.Serving()
		if s == nil {
			fmt.Fprintf(w, "%s\t-\t%s\t-\t-\t-\t-\t-\n", f.Name, standby)
			continue
		}
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%d\t%d\t%s/s\t%s/s\n", f.Name, textfmt.Printable(s.Host), standby,
			units.FormatSize(s.FreeBytes), s.Hosts, s.OpenFiles, units.FormatSize(s.SentRate),
			units.FormatSize(s.ReceivedRate))
	}
}

func writeNodes(w io.Writer, ns []*api.Node) {
	fmt.Fprintln(w, "NODE\tADDRESS\tZONE\tSTATE\tDISKS\tCAPACITY\tREPLICAS\tLEADERS")
	for _, n := range ns {
		var capacity int64
		failed := 0
		for _, d := range n.Disks {
			capacity += d.CapacityBytes
			if d.Failed {
				failed++
			}
		}
		state := "down"
		if n.Alive {
			state = "up"
		}
		switch {
		case n.Draining && n.Answered && n.Replicas+n.RetiredReplicas+n.GivenReplicas == 0:
			state += ", empty"
		case n.Draining:
			state += ", draining"
		}
		disks := fmt.Sprint(len(n.Disks))
		if failed > 0 {
			disks += fmt.Sprintf(" (%d failed)", failed)
		}
		replicas := "-"
		switch {
		case !n.Answered:
		case n.MissingReplicas > 0:
			replicas = fmt.Sprintf("%d of %d are missing", n.MissingReplicas, n.GivenReplicas)
		default:
			replicas = fmt.Sprint(n.Replicas)
		}
		fmt.Fprintf(w, "%d\t%s\t%s\t%s\t%s\t%s\t%s\t%d\n", n.Id, n.Addr, textfmt.OrDash(n.Zone), state, disks,
			units.FormatSize(capacity), replicas, n.Leaders)
	}
}

// writeDisks lists the disks and how full they are.
func writeDisks(w io.Writer, ns []*api.Node) {
	fmt.Fprintln(w, "DISK\tNODE\tSTATE\tFILL\tLIVE\tLOG\tROOM")
	for _, n := range ns {
		for _, d := range n.Disks {
			state := cmp.Or(d.State, unknown)
			if d.Draining {
				state += ", draining"
			}
			if d.State == "" || d.RoomBytes == 0 {
				fmt.Fprintf(w, "%s\t%d\t%s\t-\t-\t-\t-\n", d.Id, n.Id, state)
				continue
			}
			fmt.Fprintf(w, "%s\t%d\t%s\t%.0f%%\t%s\t%s\t%s\n", d.Id, n.Id, state, d.FillPercent(),
				units.FormatSize(d.LiveBytes), units.FormatSize(d.LogBytes), units.FormatSize(d.FreeBytes()))
		}
	}
	fmt.Fprintln(w, watermarks)
}

// writePromised prints a note if the disks are overcommitted: the volumes could grow beyond the size of the
// disks. Volumes take space only as they are written, so nothing else would warn of this in advance.
func writePromised(w io.Writer, s *api.StatusResponse) {
	const most = 1 << 62 // leaves room to add one more volume without an overflow
	var promised, room int64
	for _, vol := range s.Volumes {
		promised = min(promised+vol.SizeBytes*int64(vol.Replicas), most)
	}
	for _, n := range s.Nodes {
		for _, d := range n.Disks {
			if d.State == "" {
				return // the available space is unknown
			}
			room += d.TakenBytes + d.FreeBytes()
		}
	}
	if promised > room {
		fmt.Fprintf(w, "volumes may grow to %s with all replicas, the disks have room for %s\n",
			units.FormatSize(promised), units.FormatSize(room))
	}
}

func writeProblems(w io.Writer, ps []*api.Problem) {
	for _, p := range ps {
		fmt.Fprintf(w, "%s: %s\n", p.Severity, p.What)
		if p.Remedy != "" {
			fmt.Fprintf(w, "  %s\n", p.Remedy)
		}
	}
}

// NodeLs returns `firn node ls`, without the flags that select a gateway.
func NodeLs(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{
		Use: "ls", Short: "List the storage nodes", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			answer, err := call(cmd.Context(), r, "listing nodes", r.API().Admin.ListNodes, &api.ListNodesRequest{})
			if err != nil {
				return err
			}
			return r.Print(listOf(answer.Nodes), func(w io.Writer) { writeNodes(w, answer.Nodes) })
		},
	}
	return cmd
}

// Status returns `firn status`.
func Status(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{
		Use: "status", Short: "Show the cluster: nodes, gateways, volumes, what is wrong", Args: cobra.NoArgs,
		Long: `Show the cluster: nodes, gateways, volumes, what is wrong.

The last line is the verdict of 'firn health'. The exit status is 0 if there was an
answer, whatever the verdict; that of 'firn health' depends on the verdict.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			return ask(cmd, r, "asking for the status", r.API().Admin.Status, &api.StatusRequest{}, writeStatus)
		},
	}
	r.Flags(cmd)
	return cmd
}

func writeStatus(w io.Writer, s *api.StatusResponse) {
	fmt.Fprintf(w, "cluster %s, firn %s\n", cmp.Or(s.ClusterId, "not known yet"), s.Version)
	fmt.Fprintf(w, "gateway %s serves NBD on %s\n", s.Gateway, s.NbdAddr)
	if s.Cache != nil {
		fmt.Fprintln(w, cacheLine(s.Cache))
	}
	if s.Partial {
		fmt.Fprintf(w, "nodes, groups and other gateways: unknown, etcd does not answer; %d %s attached here\n",
			len(s.Volumes), textfmt.Plural(len(s.Volumes), "volume"))
	} else {
		up := 0
		for _, n := range s.Nodes {
			if n.Alive {
				up++
			}
		}
		fmt.Fprintf(w, "%d of %d %s up, %d %s, %d %s\n", up, len(s.Nodes), textfmt.Plural(len(s.Nodes), "node"),
			s.Groups, textfmt.Plural(int(s.Groups), "group"), len(s.Volumes), textfmt.Plural(len(s.Volumes), "volume"))
		if store := api.TierURL(s.Nodes); store != "" {
			cold := "an unknown amount"
			if s.ColdBytes != nil {
				cold = units.FormatSize(*s.ColdBytes)
			}
			fmt.Fprintf(w, "%s cold, in %s; `firn tier status` tells more\n", cold, store)
		}
		fmt.Fprintln(w)
		writeNodes(w, s.Nodes)
		fmt.Fprintln(w)
		writeDisks(w, s.Nodes)
		writeFree(w, s)
		fmt.Fprintln(w)
		writeGateways(w, s.Gateways)
		writeConnections(w, s.Nodes)
	}
	if len(s.EtcdMembers) > 0 {
		fmt.Fprintln(w)
		writeEtcd(w, s.EtcdMembers)
	}
	if len(s.Volumes) > 0 {
		fmt.Fprintln(w)
		writeVolumes(w, s.Volumes)
		if !s.Partial {
			writePromised(w, s)
		}
	}
	if len(s.FileSystems) > 0 {
		fmt.Fprintln(w)
		writeFileSystems(w, s.FileSystems)
	}
	if s.TrashVolumes > 0 {
		fmt.Fprintln(w)
		fmt.Fprintf(w, "trash: %d %s, USED %s; `firn trash ls` lists them, `firn trash empty` frees their space, and cannot be undone\n",
			s.TrashVolumes, textfmt.Plural(int(s.TrashVolumes), "volume"), sizeOrDash(s.TrashBytes))
	}
	if len(s.Repairs) > 0 {
		fmt.Fprintln(w)
		writeRepairs(w, s.Repairs)
	}
	if s.Backlog != nil {
		fmt.Fprintln(w)
		fmt.Fprintln(w, backlogLine(s.Backlog))
	}
	fmt.Fprintln(w)
	writeHealth(w, s.Problems)
}

// writeHealth prints the problems, then the verdict.
func writeHealth(w io.Writer, ps []*api.Problem) {
	writeProblems(w, ps)
	warnings := 0
	for _, p := range ps {
		if p.Severity != api.SeverityError {
			warnings++
		}
	}
	fmt.Fprintln(w, api.Verdict(len(ps)-warnings, warnings))
}

// Health returns `firn health`.
func Health(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{
		Use: "health", Short: "Succeed if all is well, else say what is wrong", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			h, err := call(cmd.Context(), r, "asking for the health", r.API().Admin.Health, &api.HealthRequest{})
			if err != nil {
				return err
			}
			err = r.Print(JSON(h), func(w io.Writer) {
				if len(h.EtcdMembers) > 1 {
					writeEtcd(w, h.EtcdMembers)
					fmt.Fprintln(w)
				}
				writeHealth(w, h.Problems)
			})
			for _, text := range h.Advice {
				if h.Healthy && !r.JSON { // scripts compare standard output
					r.Warn(text)
				}
			}
			if err == nil && !h.Healthy {
				err = term.Shown(block.Errorf(block.Internal, "not healthy"))
			}
			return err
		},
	}
	r.Flags(cmd)
	return cmd
}

// watermarks explains what happens as a disk fills up.
var watermarks = fmt.Sprintf("fill: garbage is collected first from %d%%, writes are slowed from %d%%, refused from %d%%, and overwrites from %d%%; reads and trims go on",
	api.CollectPercent, api.SlowPercent, api.KeepPercent, api.RefusePercent)
