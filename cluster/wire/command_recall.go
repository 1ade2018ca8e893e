package wire

import (
	"firn.io/firn/internal/block"
)

// Recall lists the blocks in the payload of a CmdRecall: those of Runs, one after the other.
type Recall struct {
	// Version is the version of the chunk at which the runs were looked up.
	Version block.Version
	Runs    []block.ColdRun
}

// appendRecall appends the fields that a CmdRecall has in addition to those of a CmdWrite.
func appendRecall(dst []byte, c *Recall) []byte {
	return appendRuns(appendU64(dst, uint64(c.Version)), c.Runs)
}

func (c *Command) decodeRecall(r *fieldReader, crcs []uint32) error {
	if err := c.decodeWrite(r, crcs); err != nil {
		return err
	}
	c.Recall = &Recall{Version: block.Version(r.u64()), Runs: r.coldRuns()}
	if r.short {
		return nil // the caller's end check reports it
	}
	_, blocks, err := block.ColdCells(c.Recall.Runs)
	if err == nil && (blocks != int(c.Count) || c.Recall.Runs[0].Block != c.Block) {
		err = block.Errorf(block.Invalid, "runs of %d blocks from block %d on, for a payload of %d from %d on", blocks,
			c.Recall.Runs[0].Block, c.Count, c.Block)
	}
	return err
}

func appendRuns(dst []byte, runs []block.ColdRun) []byte {
	dst = appendU16(dst, uint16(len(runs)))
	for _, r := range runs {
		dst = append(appendU16(dst, uint16(r.Block)), r.Count)
		dst = appendU32(dst, uint32(r.Generation))
		dst = appendU64(dst, uint64(r.Written))
	}
	return dst
}

// coldRuns decodes what appendRuns encoded. The caller must check the runs.
func (r *fieldReader) coldRuns() (runs []block.ColdRun) {
	for n := int(r.u16()); n > 0 && !r.short; n-- {
		runs = append(runs, block.ColdRun{Block: block.Index(r.u16()), Count: r.u8(),
			Generation: block.Generation(r.u32()), Written: block.Version(r.u64())})
	}
	return runs
}
