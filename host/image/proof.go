package image

import (
	"bytes"
	"context"
	"errors"

	"firn.io/firn/internal/block"
)

// maxGaps is how many pieces may be incomplete below the last data of a volume that an interrupted copy has left.
// Those are the pieces that were in flight.
const maxGaps = 4 * writers

var errForeign = errors.New("the volume is no part of this image")

// resumeProof tells what an import of an older release has left from a user's volume, since neither is marked as
// unfinished. A pipe can be read only once, so the pieces that the volume lacks wait in memory.
type resumeProof struct {
	there [pieceBytes]byte
	gaps  []copyPiece
}

// prove compares the next piece with the volume. It writes nothing until all data of the volume has matched.
func (c *imageCopy) prove(ctx context.Context, p copyPiece) error {
	proof := c.unproven
	there := proof.there[:len(p.data)]
	if err := c.to.Read(ctx, there, p.off); err != nil {
		return err
	}
	if !bytes.Equal(there, p.data) {
		if !isPartOf(there, p.data) || len(proof.gaps) == maxGaps {
			return errForeign
		}
		proof.gaps = append(proof.gaps, copyPiece{bytes.Clone(p.data), p.off})
	}
	if end := p.off + int64(len(p.data)); end < c.size {
		if err := c.inTarget.advance(ctx, c.to.held, end, c.size); err != nil || c.inTarget.from < c.size {
			return err
		}
	}
	c.unproven = nil
	for _, gap := range proof.gaps {
		if err := c.write(ctx, gap, nil); err != nil {
			return err
		}
	}
	return nil
}

// isPartOf reports whether each block of part is zero, or as in whole.
func isPartOf(part, whole []byte) bool {
	for from := 0; from < len(part); from += block.Size {
		to := min(from+block.Size, len(part))
		if !isZero(part[from:to]) && !bytes.Equal(part[from:to], whole[from:to]) {
			return false
		}
	}
	return true
}
