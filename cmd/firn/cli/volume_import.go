package cli

import (
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/units"
)

const importLong = `Make a new volume from a disk image: raw, qcow2, vmdk, vhdx, vhd or vdi. It is as
large as the disk in the image, rounded up to whole blocks. Zeros are not written, and
take no space. Everything but raw is read with QEMU (Debian's package qemu-utils).

Both the file's name and its first bytes must show the format. If they disagree, name
it with --format: the guest of a raw disk could have written the beginning of another
format. An image that refers to other files, such as a backing file, is refused, because
it could name any file of this machine. So is what is no disk: archives, packed files,
other formats. --format raw takes any file as it is.

The volume is called NAME.part until all data are durable, and then NAME. If the import
is interrupted, repeat the command with --resume: it continues with NAME.part, and writes
only blocks that differ. An existing volume is never overwritten.

With --template, the volume is read-only, and 'firn volume clone NAME NEW-NAME' makes
writable copies of it at once.

With - for FILE, a raw image is read from standard input; --size is its exact length.`

// VolumeImport returns `firn volume import`.
func VolumeImport(r *term.Remote) *cobra.Command {
	var volume Creation
	var input image.Input
	filling := image.Filling{What: "import"}
	cmd := &cobra.Command{
		Use: "import FILE NAME", Short: "Make a volume from a disk image", Args: cobra.ExactArgs(2), Long: importLong,
		Example: "  firn volume import debian-12.qcow2 vm1 --replicas 3\n  zstdcat old.raw.zst | firn volume import - old --size 10G",
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx, name := cmd.Context(), args[1]
			if err := filling.Check(name); err != nil {
				return err
			}
			input.Path, filling.From = args[0], args[0]
			if !r.InTerminal {
				input.Stdin = r.In
			}
			from, err := image.Open(ctx, r, input)
			if err != nil {
				return err
			}
			defer from.Close()
			req, err := volume.Request(cmd, name, from.Size())
			if err != nil {
				return err
			}
			made, err := filling.Run(ctx, cluster(r), from, req)
			if err != nil {
				return err
			}
			v, summary := made.Volume, filledSummary(r, made)
			return r.Print(JSON(v), func(w io.Writer) {
				fmt.Fprintf(w, "imported %s: %s\n", v.Name, summary)
				if v.Template {
					fmt.Fprintf(w, "it is a read-only template: `firn volume clone %s NAME` makes a writable copy\n",
						v.Name)
				}
			})
		},
	}
	volume.Register(cmd)
	cmd.Flags().StringVar(&input.Format, "format", "",
		"format of FILE: "+strings.Join(image.Formats(), ", ")+" (default: found by name and content)")
	cmd.Flags().Var((*units.Size)(&input.Size), "size", "exact length of standard input")
	cmd.Flags().BoolVar(&filling.Template, "template", false, "keep the volume read-only, for clones")
	FillFlags(cmd, &filling)
	term.FlagOnly(cmd, "format", "size", "template")
	return cmd
}

// filledSummary describes a volume that has been filled, and warns if it has a single replica.
func filledSummary(r *term.Remote, made *image.Result) string {
	v := made.Volume
	if made.Single {
		fmt.Fprintln(r.Err, OneReplica(v.Name))
	}
	return fmt.Sprintf("%s, of which %s were written, %s", units.FormatSize(v.SizeBytes),
		units.FormatSize(made.Written), counted(int(v.Replicas), "replica"))
}

// FillFlags adds the flags of a command that fills a new volume.
func FillFlags(cmd *cobra.Command, f *image.Filling) {
	cmd.Flags().BoolVar(&f.Resume, "resume", false, "continue an interrupted "+f.What)
	term.FlagOnly(cmd, "resume")
	ReachFlags(cmd, &f.Reach)
}

// ReachFlags adds the flags that say how to reach NBD.
func ReachFlags(cmd *cobra.Command, a *image.Reach) {
	cmd.Flags().StringVar(&a.Addr, "nbd", "", "NBD address of the gateway (default: the one that it reports)")
	cmd.Flags().StringVar(&a.TLS.CA, "nbd-tls-ca", "",
		"PEM authorities of the gateway's NBD certificate; makes TLS mandatory")
	cmd.Flags().StringVar(&a.TLS.Cert, "nbd-tls-cert", "", "PEM certificate to show over NBD; needs --nbd-tls-ca")
	cmd.Flags().StringVar(&a.TLS.Key, "nbd-tls-key", "", "PEM key of --nbd-tls-cert")
}
