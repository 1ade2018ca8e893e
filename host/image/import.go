// Package image implements `firn volume import`, which creates a volume from a disk image. `firn restore`
// uses the same code to create volumes and files from backups.
package image

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/cli"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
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

// importFlags are the flags of `firn volume import`.
type importFlags struct {
	volume cli.Creation
	format string
	size   units.Size
	Filling
}

// Import returns `firn volume import`.
func Import(r *console.Remote) *cobra.Command {
	f := importFlags{Filling: Filling{What: "import"}}
	cmd := &cobra.Command{
		Use: "import FILE NAME", Short: "Make a volume from a disk image", Args: cobra.ExactArgs(2), Long: importLong,
		Example: "  firn volume import debian-12.qcow2 vm1 --replicas 3\n  zstdcat old.raw.zst | firn volume import - old --size 10G",
		RunE: func(cmd *cobra.Command, args []string) error {
			return f.run(cmd, r, args[0], args[1])
		},
	}
	f.volume.Register(cmd)
	cmd.Flags().StringVar(&f.format, "format", "",
		"format of FILE: "+strings.Join(formats, ", ")+" (default: found by name and content)")
	cmd.Flags().Var(&f.size, "size", "exact length of standard input")
	cmd.Flags().BoolVar(&f.Template, "template", false, "keep the volume read-only, for clones")
	f.Register(cmd)
	console.FlagOnly(cmd, "format", "size", "template")
	return cmd
}

// open opens the image at path.
func (f *importFlags) open(ctx context.Context, r *console.Remote, path string) (Source, error) {
	if path == "-" {
		switch {
		case f.format != "" && f.format != raw:
			return nil, block.Errorf(block.Invalid,
				"only raw images can be read from standard input: write this one to a file")
		case r.InTerminal:
			return nil, block.Errorf(block.Invalid,
				"standard input is a terminal: pipe an image to this command, or name a file")
		case f.size == 0:
			return nil, block.Errorf(block.Invalid,
				"give the exact length of standard input as --size, so that an image that breaks off is noticed")
		}
		in := &stream{Reader: r.In, bytes: int64(f.size), anything: f.format == raw}
		return in, r.Waiting(ctx, "waiting for standard input", in.check)
	}
	if f.size != 0 {
		return nil, block.Errorf(block.Invalid,
			"--size is for standard input; the volume gets the size of the image, and `firn volume resize` makes it larger")
	}
	in, err := os.Open(path)
	if err != nil {
		return nil, block.Wrap(block.Invalid, err, "image")
	}
	if st, err := in.Stat(); err == nil && !st.Mode().IsRegular() && st.Mode()&os.ModeDevice == 0 {
		return nil, errors.Join(block.Errorf(block.Invalid,
			"%s is neither a file nor a block device; `-` reads standard input", path), in.Close())
	}
	look, err := lookAt(in, path)
	if err != nil {
		return nil, errors.Join(err, in.Close())
	}
	format, err := look.format(f.format)
	if err == nil && format == raw {
		return OpenRaw(in)
	}
	if err := errors.Join(err, in.Close()); err != nil {
		return nil, err
	}
	var s *served
	err = r.Waiting(ctx, "opening "+path, func(ctx context.Context) (err error) {
		s, err = openQEMU(ctx, look, format)
		return err
	})
	if err != nil {
		return nil, err
	}
	return s, nil
}

func (f *importFlags) run(cmd *cobra.Command, r *console.Remote, path, name string) error {
	ctx := cmd.Context()
	if err := f.Check(name); err != nil {
		return err
	}
	from, err := f.open(ctx, r, path)
	if err != nil {
		return err
	}
	defer from.Close()
	req, err := f.volume.Request(cmd, name, from.Size())
	if err != nil {
		return err
	}
	v, written, err := f.Run(ctx, r, from, req)
	if err != nil {
		return err
	}
	return r.Print(cli.JSON(v), func(w io.Writer) {
		fmt.Fprintf(w, "imported %s: %s, of which %s were written, %d %s\n", v.Name, units.FormatSize(v.SizeBytes),
			units.FormatSize(written), v.Replicas, textfmt.Plural(int(v.Replicas), "replica"))
		if v.Template {
			fmt.Fprintf(w, "it is a read-only template: `firn volume clone %s NAME` makes a writable copy\n", v.Name)
		}
	})
}
