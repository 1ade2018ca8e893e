package cli

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/progress"
	"firn.io/firn/internal/units"
)

func snapshotDiff(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "diff VOLUME@OLDER VOLUME@NEWER", Short: "List what has changed between two snapshots",
		Args: cobra.ExactArgs(2),
		Long: `List the ranges of a volume that were written or trimmed between two snapshots, in bytes.
Whoever has a copy of the older one can copy these ranges to get the newer one.

--timeout bounds each request, not the whole command.`,
		Example: "  firn snapshot diff vm1@sunday vm1@monday",
		RunE: func(cmd *cobra.Command, args []string) error {
			d := diffPrinter{Remote: r, out: bufio.NewWriter(r.Out), begun: time.Now()}
			err := d.run(cmd.Context(), args[0], args[1])
			r.Progress("")
			return errors.Join(err, d.out.Flush())
		},
	}
}

// diffPrinter prints changes as they arrive, because there may be more than memory can hold.
type diffPrinter struct {
	*term.Remote
	out   *bufio.Writer
	begun time.Time
	// last is the pending change. It is not printed yet, because the next answer may extend it.
	last       *api.ChangedRange
	printed    bool
	data, zero int64
}

func (d *diffPrinter) run(ctx context.Context, older, newer string) error {
	next, stop := iter.Pull2(d.API().Diff(ctx, older, newer))
	defer stop()
	for {
		var part *api.DiffSnapshotsResponse
		err := d.Waiting(ctx, "comparing "+older+" with "+newer, func(context.Context) (err error) {
			part, err, _ = next()
			return err
		})
		if err != nil {
			return err
		}
		d.Progress("")
		for _, c := range part.Changes {
			if err := d.add(c); err != nil {
				return err
			}
		}
		size := part.Newer.SizeBytes
		if part.Next >= size {
			return d.end(part.Older.SizeBytes, size)
		}
		if err := d.out.Flush(); err != nil {
			return err
		}
		d.Progress(fmt.Sprintf("compared %s of %s, %s left", units.FormatSize(part.Next), units.FormatSize(size),
			progress.Left(time.Since(d.begun), part.Next, size)))
	}
}

// add merges c into the pending change if they are adjacent and of the same kind. Otherwise it prints the
// pending change, and c takes its place.
func (d *diffPrinter) add(c *api.ChangedRange) error {
	if c.Zero {
		d.zero += c.Length
	} else {
		d.data += c.Length
	}
	if d.last.GetLength() > 0 && d.last.Offset+d.last.Length == c.Offset && d.last.Zero == c.Zero {
		d.last.Length += c.Length
		return nil
	}
	err := d.print()
	d.last = c
	return err
}

// print prints the last change.
func (d *diffPrinter) print() error {
	c := d.last
	if c.GetLength() == 0 {
		return nil
	}
	first := !d.printed
	d.printed = true
	if !d.JSON {
		if first {
			fmt.Fprintf(d.out, "%15s %15s  NOW\n", "OFFSET", "LENGTH")
		}
		_, err := fmt.Fprintf(d.out, "%15d %15d  %s\n", c.Offset, c.Length, stateNow(c.Zero))
		return err
	}
	line, err := json.Marshal(JSON(c))
	if err != nil {
		return err
	}
	before := ",\n  "
	if first {
		before = "[\n  "
	}
	_, err = fmt.Fprintf(d.out, "%s%s", before, line)
	return err
}

func stateNow(zero bool) string {
	if zero {
		return "zeros"
	}
	return "data"
}

// end prints the last change and the totals. Until then the JSON is incomplete, so partial output cannot be
// mistaken for the whole list.
func (d *diffPrinter) end(older, newer int64) error {
	if err := d.print(); err != nil {
		return err
	}
	if d.JSON {
		end := "\n]\n"
		if !d.printed {
			end = "[]\n"
		}
		_, err := io.WriteString(d.out, end)
		return err
	}
	if !d.printed && older == newer {
		fmt.Fprintln(d.out, "nothing has changed")
		return nil
	}
	fmt.Fprintf(d.out, "%s of %s changed: %s of data, %s of zeros\n", units.FormatSize(d.data+d.zero),
		units.FormatSize(newer), units.FormatSize(d.data), units.FormatSize(d.zero))
	if older != newer {
		fmt.Fprintf(d.out, "the size changed from %s to %s\n", units.FormatSize(older), units.FormatSize(newer))
	}
	return nil
}
