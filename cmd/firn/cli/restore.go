package cli

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/backup"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
	store "firn.io/firn/tier/backup"
)

// Restore returns `firn restore`.
func Restore(r *term.Remote) *cobra.Command {
	var o backup.RestoreOptions
	filling := image.Filling{What: "restore"}
	cmd := &cobra.Command{
		Use: "restore URL VOLUME", Short: "Make a volume from a backup", Args: cobra.ExactArgs(2),
		Long: `Make a new volume from a backup: the newest one, or the newest by the date of --at. Any
cluster will do, also an empty one. With --to, write a raw disk image instead, which
needs no cluster; --to - writes it to standard output.

` + storeHelp + `

VOLUME is its name when the backup was made, its UUID, or a backup's id. The new one is
NAME.part until all data are durable, and then NAME. If the restore is interrupted,
repeat the command with --resume: it continues with NAME.part, and writes only blocks
that differ. An existing volume or file is never overwritten.

With --live, the volume can be used at once. Reads fetch what they need, and a job of the
cluster copies the rest. Until that is done, the volume needs the store.

With --all and without VOLUME, bring back a whole cluster. That can simply be repeated.

With --salvage, a damaged backup is restored as far as possible. What is lost reads as
zeros; those ranges are listed, and the exit status is 11.`,
		Example: "  firn restore s3://bucket/backups vm1\n  firn restore s3://bucket/backups vm1 --at '2026-12-24 03:00' --name vm1-old\n  firn restore file:///mnt/backups vm1 --to vm1.raw" +
			"\n  firn restore offsite vm1 --live\n  firn restore offsite --all",
		RunE: func(cmd *cobra.Command, args []string) error {
			frugal()
			o.Location, o.Volume, o.Resume, o.Reach = storeAt(cmd, args[0]), args[1], filling.Resume, filling.Reach
			if err := checkRestore(cmd, o); err != nil {
				return err
			}
			if swapped(o.URL, o.Volume) {
				return block.Errorf(block.Invalid, "the URL comes first: firn restore URL VOLUME")
			}
			reach := anyCluster
			switch o.File {
			case toPipe:
				o.File, o.Pipe = "", os.Stdout
			case "":
				reach = cluster
			}
			done, err := backup.Restore(cmd.Context(), reach(r), o)
			if err != nil {
				return err
			}
			return printRestored(cmd.Context(), r, o, done)
		},
	}
	r.Flags(cmd)
	cmd.Flags().StringVar(&o.At, "at", "", "take the newest backup by that `DATE`, such as 2026-12-24 or '2026-12-24 03:00', or the one with that id")
	cmd.Flags().StringVar(&o.AsOf, "as-of", "", "read a bucket with versioning as it was at that `DATE`")
	cmd.Flags().Uint32Var(&o.Replicas, "replicas", 0, "copies of the data: 1, 3 or 5 (default: as in the backup)")
	cmd.Flags().BoolVar(&o.Salvage, "salvage", false, "go past lost and damaged objects, and list the holes")
	cmd.Flags().StringVar(&o.Name, "name", "", "name of the new volume (default: that in the backup)")
	cmd.Flags().StringVar(&o.File, "to", "", "write a raw disk image to this `FILE` instead; - is standard output")
	cmd.Flags().BoolVar(&o.Live, "live", false, "make the volume usable at once, and copy its data in the background")
	StoreKeyFlag(cmd)
	FillFlags(cmd, &filling)
	term.FlagOnly(cmd, "at", "as-of", "name", "to", "replicas", "salvage", "live")
	return withRestoreAll(r, cmd, &o, &filling)
}

// toPipe is the value of --to for standard output.
const toPipe = "-"

// checkRestore returns an error if the flags do not go together.
func checkRestore(cmd *cobra.Command, o backup.RestoreOptions) error {
	given := cmd.Flags().Changed
	switch {
	case given("to") && o.File == "":
		return block.Errorf(block.Invalid, "--to needs the name of a file, or - for standard output")
	case o.File != "" && o.Name != "":
		return block.Errorf(block.Invalid, "--to writes a file, and --name names a volume: give one of them")
	case o.File != "" && given("replicas"):
		return block.Errorf(block.Invalid, "--to writes a file, and --replicas is for a volume: give one of them")
	case given("replicas") && o.Replicas != 1 && o.Replicas != 3 && o.Replicas != 5:
		return block.Errorf(block.Invalid, "--replicas %d: use 1, 3 or 5", o.Replicas)
	case o.File == toPipe && o.Resume:
		return block.Errorf(block.Invalid, "standard output cannot be resumed: leave --resume out, or name a file")
	case o.File == toPipe && term.IsTerminal(os.Stdout):
		return block.Errorf(block.Invalid, "standard output is a terminal: pipe the image to a program, or name a file")
	}
	return image.CheckFileName(o.File)
}

func printRestored(ctx context.Context, r *term.Remote, o backup.RestoreOptions, done *backup.Restored) error {
	m, out := done.Backup, *r.Console
	taken, size := m.Taken.Local().Format(store.DateFormat), units.FormatSize(m.SizeBytes)
	var result any = viewBackup(m)
	var summary string
	switch {
	case o.Live:
		if SayClosed(ctx, r, done.Volume); done.Single {
			fmt.Fprintln(r.Err, OneReplica(done.Volume.Name))
		}
		rest := "its data is copied after that of other volumes: see `firn job ls`"
		if done.Job != "" {
			rest = fmt.Sprintf("`firn job wait %.8s` follows the copy of its data", done.Job)
		}
		return r.Print(JSON(done.Volume), func(w io.Writer) {
			fmt.Fprintf(w, "%s of %s can be used now: %s; %s\n", done.Volume.Name, taken, size, rest)
		})
	case o.Pipe != nil:
		out.Out, summary = r.Err, fmt.Sprintf("%s of %s to standard output: %s", m.Name, taken, size)
	case o.File != "":
		summary = fmt.Sprintf("%s of %s to %s: %s, of which %s were written", m.Name, taken, o.File, size,
			units.FormatSize(done.Written))
	default:
		result = JSON(done.Volume)
		summary = fmt.Sprintf("%s of %s: %s", done.Volume.Name, taken, filledSummary(r, &done.Result))
		SayClosed(ctx, r, done.Volume)
	}
	return concludeRestore(&out, o.Salvage, result, summary, done.Holes)
}

// holeView is a range that `firn restore --salvage` has filled with zeros, as --json shows it.
type holeView struct {
	OffsetBytes int64  `json:"offset_bytes"`
	LengthBytes int64  `json:"length_bytes"`
	Error       string `json:"error"`
}

// withHoles returns the JSON object result with one more field, which lists the holes.
func withHoles(result any, holes []store.Hole) (any, error) {
	views := make([]holeView, len(holes))
	for i, h := range holes {
		views[i] = holeView{h.Offset, h.Bytes, h.Why}
	}
	var fields map[string]json.RawMessage
	p, err := json.Marshal(result)
	if err == nil {
		err = json.Unmarshal(p, &fields)
	}
	if err == nil {
		fields["holes"], err = json.Marshal(views)
	}
	return fields, err
}

// concludeRestore prints the result of a restore, which summary describes. If there are holes, it lists them, and
// returns an error of kind Corrupt (O3).
func concludeRestore(c *term.Console, salvage bool, result any, summary string, holes []store.Hole) (err error) {
	if salvage {
		if result, err = withHoles(result, holes); err != nil {
			return err
		}
	}
	err = c.Print(result, func(w io.Writer) {
		if len(holes) == 0 {
			fmt.Fprintln(w, "restored", summary)
			return
		}
		fmt.Fprintln(w, "salvaged", summary)
		fmt.Fprintln(w, "OFFSET\tBYTES\tLOST WITH")
		for _, h := range holes {
			fmt.Fprintf(w, "%d\t%d\t%s\n", h.Offset, h.Bytes, textfmt.Printable(h.Why))
		}
	})
	if err != nil || len(holes) == 0 {
		return err
	}
	var lost int64
	for _, h := range holes {
		lost += h.Bytes
	}
	return block.Errorf(block.Corrupt,
		"%s in %d %s could not be restored, and read as zeros: check the file system on the disk before you use it",
		units.FormatSize(lost), len(holes), textfmt.Plural(len(holes), "hole"))
}
