package cli

import (
	"fmt"
	"io"
	"strconv"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

func nodeID(text string) (uint32, error) {
	n, err := strconv.ParseUint(text, 10, 31)
	if err != nil || n == 0 {
		return 0, block.Errorf(block.Invalid, "node %q: give its number; `firn node ls` lists them", text)
	}
	return uint32(n), nil
}

type drainView struct {
	Node     uint32 `json:"node"`
	Disk     string `json:"disk,omitzero"` // empty if the whole node is drained
	Replicas uint32 `json:"replicas"`      // how many replicas have to move
	Bytes    int64  `json:"bytes"`         // 0 if the node does not answer
	Draining bool   `json:"draining"`
}

// NodeDrain returns `firn node drain`, without the flags that select a gateway.
func NodeDrain(r *term.Remote) *cobra.Command {
	req := &api.DrainRequest{}
	return drain(r, req, &cobra.Command{
		Use: "drain ID", Short: "Move all replicas of a node to others", Args: cobra.ExactArgs(1),
		Long: `Move all replicas of a node to others, while volumes are in use.

The command returns at once. 'firn status' shows what moves and how long it takes, and
'firn node ls' when the node is empty. The move goes on after any restart. Replicas of a
node that is down are made anew from the others.`,
		PreRunE: func(_ *cobra.Command, args []string) (err error) {
			req.Node, err = nodeID(args[0])
			return err
		},
	})
}

// Disk returns `firn disk` with its subcommands.
func Disk(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{Use: "disk", Short: "Scrub, empty, remove, inspect and wipe disks"}
	r.Flags(cmd)
	cmd.AddCommand(diskScrub(r))
	req := &api.DrainRequest{}
	cmd.AddCommand(drain(r, req, &cobra.Command{
		Use: "drain ID", Short: "Move all replicas of a disk to other nodes", Args: cobra.ExactArgs(1),
		Long: `Move all replicas of a disk to other nodes, while volumes are in use.

Nothing moves to another disk of the same node. The command returns at once; 'firn
status' shows what moves and how long it takes.`,
		PreRunE: func(_ *cobra.Command, args []string) error {
			req.Disk = args[0]
			return nil
		},
	}), diskRm(r))
	return cmd
}

func diskRm(r *term.Remote) *cobra.Command {
	req := &api.RemoveDiskRequest{}
	var consent term.Consent
	cmd := &cobra.Command{
		Use: "rm ID", Short: "Forget a disk that will never return", Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if req.Disk = args[0]; req.Force {
				if err := confirmDiskLoss(cmd.Context(), r, consent, req); err != nil {
					return err
				}
			}
			_, err := call(cmd.Context(), r, "removing the disk", r.API().Admin.RemoveDisk, req)
			if err != nil {
				return err
			}
			return r.Print(struct {
				Disk string `json:"disk"`
			}{req.Disk}, func(w io.Writer) { fmt.Fprintf(w, "disk %s is removed\n", req.Disk) })
		},
	}
	cmd.Flags().BoolVar(&req.Force, "force", false, "also if volumes lose data for good")
	consent.Register(cmd)
	return cmd
}

// drain adds to cmd the behavior and flags that `node drain` and `disk drain` share. cmd's PreRunE
// completes req.
func drain(r *term.Remote, req *api.DrainRequest, cmd *cobra.Command) *cobra.Command {
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		answer, err := call(cmd.Context(), r, "asking the cluster", r.API().Admin.Drain, req)
		if err != nil {
			return err
		}
		v := drainView{answer.Node, req.Disk, answer.Replicas, answer.Bytes, !req.Undo && !req.DryRun}
		return r.Print(v, func(w io.Writer) { v.write(w, req) })
	}
	cmd.Flags().BoolVar(&req.Undo, "undo", false, "keep what is still there, and take replicas again")
	cmd.Flags().BoolVar(&req.DryRun, "dry-run", false, "only show what would move, or why it cannot")
	return cmd
}

func (v drainView) write(w io.Writer, req *api.DrainRequest) {
	what := fmt.Sprintf("%d %s with %s", v.Replicas, textfmt.Plural(int(v.Replicas), "replica"),
		units.FormatSize(v.Bytes))
	from := fmt.Sprintf("node %d", v.Node)
	if v.Disk != "" {
		from = "disk " + v.Disk
	}
	switch {
	case req.Undo:
		fmt.Fprintf(w, "%s keeps its replicas and takes new ones\n", from)
	case req.DryRun:
		fmt.Fprintf(w, "%s: %s would move to other nodes\n", from, what)
	default:
		fmt.Fprintf(w, "%s: moving %s to other nodes; `firn status` shows how far it is\n", from, what)
	}
}

// NodeRm returns `firn node rm`, without the flags that select a gateway.
func NodeRm(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "rm ID", Short: "Forget a node that is stopped and empty", Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			id, err := nodeID(args[0])
			if err != nil {
				return err
			}
			_, err = call(cmd.Context(), r, "removing the node", r.API().Admin.RemoveNode,
				&api.RemoveNodeRequest{Node: id})
			if err != nil {
				return err
			}
			return r.Print(struct {
				Node uint32 `json:"node"`
			}{id}, func(w io.Writer) { fmt.Fprintf(w, "node %d is removed\n", id) })
		},
	}
}

// GatewayRm returns `firn gateway rm`, without the flags that select a gateway.
func GatewayRm(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "rm ID", Short: "Forget a gateway that is stopped for good", Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			_, err := call(cmd.Context(), r, "removing the gateway", r.API().Admin.RemoveGateway,
				&api.RemoveGatewayRequest{Gateway: args[0]})
			if err != nil {
				return err
			}
			return r.Print(struct {
				Gateway string `json:"gateway"`
			}{args[0]}, func(w io.Writer) { fmt.Fprintf(w, "gateway %s is removed\n", args[0]) })
		},
	}
}
