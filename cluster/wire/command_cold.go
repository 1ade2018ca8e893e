package wire

import (
	"firn.io/firn/internal/block"
)

func appendCold(dst []byte, c *ColdCommit) []byte {
	dst = appendU64(dst, uint64(c.Version))
	dst = appendU64(dst, c.Bytes)
	dst = append(append(dst, byte(len(c.Name))), c.Name...)
	dst = append(dst, byte(len(c.Frames)))
	for _, f := range c.Frames {
		dst = appendU32(dst, f.Offset)
		dst = appendU32(dst, f.Stored)
		dst = appendU32(append(dst, f.Codec), uint32(f.Key))
	}
	return appendCRCs(appendRuns(dst, c.Runs), c.CRCs)
}

// cold decodes what appendCold encoded. It checks the runs, and that there is one frame for each of
// their cells.
func (r *fieldReader) cold() (*ColdCommit, error) {
	c := &ColdCommit{Version: block.Version(r.u64()), Bytes: r.u64()}
	c.Name = string(r.take(int(r.u8())))
	frames := int(r.u8())
	for range frames {
		f := block.ColdFrame{Offset: r.u32(), Stored: r.u32(), Codec: r.u8(), Key: block.KeyID(r.u32())}
		if r.short {
			return c, nil
		}
		c.Frames = append(c.Frames, f)
	}
	if c.Runs = r.coldRuns(); r.short {
		return c, nil
	}
	cells, blocks, err := block.ColdCells(c.Runs)
	if err != nil {
		return c, err
	}
	if c.Name == "" || len(cells) != frames {
		return c, block.Errorf(block.Invalid, "cold object %q with %d frames for %d blocks in %d cells",
			c.Name, frames, blocks, len(cells))
	}
	c.CRCs = r.crcs(nil, blocks)
	return c, nil
}
