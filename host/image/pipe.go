package image

import (
	"context"
	"io"

	"firn.io/firn/internal/block"
)

// ToPipe writes all of a source to out, as a raw image.
func ToPipe(ctx context.Context, r Remote, from Source, out io.Writer) error {
	defer r.Progress("")
	buffer, report := make([]byte, pieceBytes), r.Meter("standard output")
	var data dataExtent
	for off, size := int64(0), from.Size(); off < size; {
		err := data.advance(ctx, from.Next, off, size)
		p := zeros[:min(pieceBytes, max(0, data.from-off))]
		if err == nil && len(p) == 0 {
			p = buffer[:min(pieceBytes, data.to-off)]
			err = from.Load(ctx, p, off)
		}
		if err == nil {
			err = within(ctx, func() error { _, err := out.Write(p); return err })
		}
		if err != nil {
			kind, err := fileProblem(ctx, err)
			return block.Errorf(kind, "%v. The output is incomplete: it ends after %d of %d bytes", err, off, size)
		}
		off += int64(len(p))
		report(off, size)
	}
	return nil
}
