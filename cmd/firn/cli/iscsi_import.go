package cli

import (
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/gotgt"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

func iscsiImport(r *term.Remote) *cobra.Command {
	var pairs []string
	var dry bool
	cmd := &cobra.Command{
		Use: "import FILE", Short: "Import the targets of a gotgt configuration", Args: cobra.ExactArgs(1),
		Long: `Import the targets of a gotgt configuration (~/.gotgt/config.json): their names and
LUNs. gotgt has no access control, so the new targets allow any initiator; 'firn iscsi
acl' changes that. Data is not copied. Each LUN becomes an existing volume: the one with
the base name of its disk (without .img, .raw or .bin), or the one given by --map.
Settings that are not imported are listed.

If a target exists already or a volume is missing, nothing is changed.`,
		Example: "  firn iscsi import ~/.gotgt/config.json --dry-run\n  firn iscsi import config.json --map /var/tmp/disk.img=db",
		RunE: func(cmd *cobra.Command, args []string) error {
			volumes := map[string]string{}
			for _, pair := range pairs {
				where, volume, ok := cutLast(pair, "=")
				if !ok || where == "" || volume == "" {
					return block.Errorf(block.Invalid, "--map %q: write it as PATH=VOLUME", pair)
				}
				volumes[where] = volume
			}
			p, err := gotgt.Read(args[0], volumes)
			if err != nil {
				return err
			}
			err = r.Waiting(cmd.Context(), "importing", func(ctx context.Context) error {
				if err := p.Check(ctx, r.API()); err != nil || dry {
					return err
				}
				return p.Apply(ctx, r.API())
			})
			if err != nil {
				return err
			}
			v := iscsiImportView{dry, p}
			return r.Print(v, v.write)
		},
	}
	cmd.Flags().StringArrayVar(&pairs, "map", nil, "PATH=VOLUME: use VOLUME for the disk at PATH; may be repeated")
	cmd.Flags().BoolVar(&dry, "dry-run", false, "only check, and show what would be imported")
	term.FlagOnly(cmd, "map", "dry-run")
	return cmd
}

// cutLast is like strings.Cut, but cuts around the last sep.
func cutLast(s, sep string) (before, after string, ok bool) {
	i := strings.LastIndex(s, sep)
	if i < 0 {
		return s, "", false
	}
	return s[:i], s[i+len(sep):], true
}

// iscsiImportView is the result of `firn iscsi import`.
type iscsiImportView struct {
	DryRun bool `json:"dry_run"`
	*gotgt.Plan
}

func (p iscsiImportView) write(w io.Writer) {
	for _, t := range p.Targets {
		fmt.Fprintf(w, "%s\n", t.Name)
		for _, l := range t.LUNs {
			fmt.Fprintf(w, "  LUN %d: volume %s, in the place of %s\n", l.LUN, l.Volume, l.Path)
		}
	}
	for _, what := range p.Left {
		fmt.Fprintf(w, "left out: %s\n", what)
	}
	if n := len(p.Targets); p.DryRun {
		fmt.Fprintf(w, "%d %s would be made; nothing was changed\n", n, textfmt.Plural(n, "target"))
	} else {
		fmt.Fprintf(w, "%d %s made, open to any initiator: firn iscsi acl ls\n", n, textfmt.Plural(n, "target"))
	}
}
