package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/apijson"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

func writeTier(w io.Writer, t *api.TierResponse) {
	fmt.Fprintf(w, "object store %s\n", cmp.Or(api.TierURL(t.Nodes), "none: nodes take one with --tier"))
	fmt.Fprintln(w, "\nVOLUME\tHOT\tCOLD\tDUE\tTIER")
	for i, vol := range slices.Concat(t.Volumes, t.Trash) {
		name, due := vol.Name, "-"
		if i >= len(t.Volumes) {
			name += " (in the trash)"
		}
		if vol.DueChunks != nil {
			due = fmt.Sprintf("%d %s", *vol.DueChunks, textfmt.Plural(int(*vol.DueChunks), "chunk"))
		}
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\n", name, sizeOrDash(vol.UsedBytes), sizeOrDash(vol.ColdBytes), due,
			apijson.Tier(vol.TierAfterSeconds))
	}
	if t.UnlistedColdBytes > 0 {
		fmt.Fprintf(w, "deleted volumes\t-\t%s\n", units.FormatSize(t.UnlistedColdBytes))
	}
	if hot, cold, known := t.Totals(); known {
		fmt.Fprintf(w, "all of them\t%s\t%s\n", units.FormatSize(hot), units.FormatSize(cold))
	} else {
		fmt.Fprint(w, "all of them\t-\t-\n\nthe sums are unknown, since not all groups have reported; `firn health` tells more\n")
	}
	var objects, bytes uint64
	for _, n := range t.Nodes {
		objects, bytes = objects+n.Tier.GetSpareObjects(), bytes+n.Tier.GetSpareBytes()
	}
	if objects > 0 {
		fmt.Fprintf(w, "\n%d %s of %s are no longer needed, and kept for the time of --tier-keep\n", objects,
			textfmt.Plural(int(objects), "object"), units.FormatSize(int64(bytes)))
	}
	gap := "\n"
	for _, n := range t.Nodes {
		if up, down := n.Tier.GetUploadRate(), n.Tier.GetFetchRate(); up+down > 0 {
			fmt.Fprintf(w, "%snode %d: %s/s to the store, %s/s from it\n", gap, n.Id,
				units.FormatSize(int64(up)), units.FormatSize(int64(down)))
			gap = ""
		}
	}
	fmt.Fprintln(w, "\nSINCE START OF NODE\tUPLOADED\tREAD BACK\tRECALLED\tDELETED\tERRORS\tREADS WAIT")
	for _, n := range t.Nodes {
		did := n.Tier
		if did == nil {
			fmt.Fprintf(w, "%d\t-\t-\t-\t-\t-\t-\n", n.Id)
			continue
		}
		fmt.Fprintf(w, "%d\t%d %s, %s\t%s\t%s\t%d %s\t%d\t%d\n", n.Id, did.UploadedChunks,
			textfmt.Plural(int(did.UploadedChunks), "chunk"), units.FormatSize(int64(did.UploadedBytes)),
			units.FormatSize(int64(did.FetchedBytes)), units.FormatSize(int64(did.RecalledBytes)),
			did.DeletedObjects, textfmt.Plural(int(did.DeletedObjects), "object"), did.Errors, did.WaitingReads)
	}
	if len(t.Problems) > 0 {
		fmt.Fprintln(w)
		writeProblems(w, t.Problems)
	}
}

func sizeOrDash(bytes *int64) string {
	if bytes == nil {
		return "-"
	}
	return units.FormatSize(*bytes)
}

// Tier returns `firn tier` with its subcommands.
func Tier(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{Use: "tier", Short: "Show cold data in the object store, and move data there and back"}
	r.Flags(cmd)
	cmd.AddCommand(tierStatus(r), tierNow(r), tierRecall(r), tierFsck(r), tierClaim(r))
	return cmd
}

func tierStatus(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "status", Short: "Show what is hot, what is cold, and the state of the object store", Args: cobra.NoArgs,
		Long: `Show what is hot, what is cold, and the state of the object store.

HOT is about what one copy takes on the disks of the nodes. COLD is what is in the
object store, before its compression. DUE is what is old enough to move there, in chunks
of up to 4 MiB, and TIER how old that is: see 'firn volume set'. The sums include the
trash and deleted volumes. A dash means that a group has not reported.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			return ask(cmd, r, "asking for cold data", r.API().Admin.Tier, &api.TierRequest{}, writeTier)
		},
	}
}

func tierNow(r *term.Remote) *cobra.Command {
	return jobCommand(r, &cobra.Command{
		Use: "now NAME", Short: "Move all data of a volume to the object store", Args: cobra.ExactArgs(1),
		Long: `Move all data of a volume to the object store, and return when the data is there and
no longer on the disks. The volume stays in use; data written after the command
starts stays on the disks. If it is stopped, what was moved stays in the store.`,
	}, api.JobOffload, func(ctx context.Context, j *api.Job, err error) error {
		if err != nil && ctx.Err() != nil {
			return block.Errorf(block.Canceled,
				"interrupted: what was moved stays in the object store, and nodes stop moving %s within 10 s", j.Volume)
		}
		if err != nil {
			return err
		}
		v := j.Result.Volumes[0]
		return r.Print(JSON(v), func(w io.Writer) {
			fmt.Fprintf(w, "%s: %s in the object store\n", v.Name, sizeOrDash(v.ColdBytes))
			if v.GetUsedBytes() > 0 {
				fmt.Fprintf(w, "%s stay on the disks, in chunks that were written meanwhile\n",
					units.FormatSize(*v.UsedBytes))
			}
		})
	})
}

func tierRecall(r *term.Remote) *cobra.Command {
	return jobCommand(r, &cobra.Command{
		Use: "recall NAME", Short: "Bring all data of a volume back from the object store",
		Args: cobra.ExactArgs(1),
		Long: `Bring all data of a volume back from the object store, and return when the disks
have all of it. That includes its snapshots, and all volumes that a clone reads from.
NAME may be in the trash. The volume stays in use. The objects are deleted about ten
minutes later: until then COLD in ` + "`firn tier status`" + ` still counts them. The data stays
on the disks for the time of --tier-after, unless the disks fill up. If it is stopped,
what came back stays on the disks.`,
	}, api.JobRecall, func(ctx context.Context, j *api.Job, err error) error {
		if err != nil && ctx.Err() != nil {
			return block.Errorf(block.Canceled,
				"interrupted: what was brought back stays on the disks, and nodes stop bringing back %s within 10 s",
				j.Volume)
		}
		if err != nil {
			return err
		}
		volumes := j.Result.Volumes
		return r.Print(JSON(volumes[0]), func(w io.Writer) {
			fmt.Fprintf(w, "%s: all of it is on the disks\n", volumes[0].Name)
			for _, p := range volumes[1:] {
				fmt.Fprintf(w, "so is %s, which it reads from\n", p.Name)
			}
			if _, cold := api.HotAndCold(volumes); cold > 0 {
				fmt.Fprintf(w, "its objects, of %s, are deleted in about ten minutes, or after --tier-keep\n",
					units.FormatSize(cold))
			}
		})
	})
}
