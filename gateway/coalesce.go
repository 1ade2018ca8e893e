package gateway

import "firn.io/firn/internal/block"

// maxCoalesced bounds the writes that join one write of a block.
const maxCoalesced = 64

// partOfOneBlock reports whether c is a write that lies within one block and does not fill it.
func (c *changeOp) partOfOneBlock() bool {
	return !c.zeros && c.n < block.Size && c.mark.to-c.mark.from == 1
}

// coalesce copies the writes that wait directly behind c for the same block into c's buffer, in order. Sectors
// that are written in sequence thus share one read-modify-write. c holds its claim, and has read the block.
//
// The others keep their places in the queue of claims, so nothing overtakes them (W2). If c fails, it has had
// no effect (W4), and they go on by themselves.
func (c *changeOp) coalesce() {
	if !c.partOfOneBlock() {
		return
	}
	p := &c.pieces[0]
	// A claim on one block has at most one successor.
	for m := &c.mark; len(m.after) > 0 && len(c.coalesced) < maxCoalesced; m = m.after[0] {
		next := m.after[0].change
		if next == nil || !next.partOfOneBlock() || next.check() != nil {
			break
		}
		at := next.off % block.Size
		copy(p.buf.Bytes()[at:], next.pieces[0].buf.Bytes()[at:at+next.n])
		c.coalesced = append(c.coalesced, next)
	}
	if len(c.coalesced) > 0 {
		p.crcs[0] = block.CRC(p.buf.Bytes())
	}
}

// endCoalesced passes c's result to the writes that joined it. Call it before c releases its claim.
func (c *changeOp) endCoalesced() {
	for _, next := range c.coalesced {
		next.written = c.err == nil
	}
	clear(c.coalesced)
	c.coalesced = c.coalesced[:0]
}
