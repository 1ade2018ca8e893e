package tier

import (
	"encoding/binary"

	"firn.io/firn/internal/block"
)

// MaxFooterBytes is the size of the longest footer of an object.
const MaxFooterBytes = block.BlocksPerChunk*(runBytes+4) + cellsPerChunk*frameInfoBytes + tailBytes

// footerOf returns the footer at the end of p, once its checksum has been found right. The argument size is that of
// the whole object.
func footerOf(p []byte, size int) ([]byte, error) {
	le := binary.LittleEndian
	if len(p) < tailBytes {
		return nil, corruptObject("its end is missing")
	}
	tail := p[len(p)-tailBytes:]
	if le.Uint32(tail[60:]) != footerMagic || le.Uint32(tail[56:]) != uint32(size) {
		return nil, corruptObject("its end is missing")
	}
	runs, blocks, frames := le.Uint32(tail[44:]), le.Uint32(tail[48:]), le.Uint32(tail[52:])
	if runs > block.BlocksPerChunk || blocks > block.BlocksPerChunk || frames > cellsPerChunk {
		return nil, corruptObject("a chunk has less than its %d runs, %d blocks or %d frames", runs, blocks, frames)
	}
	n := int(runs*runBytes + blocks*4 + frames*frameInfoBytes + tailBytes)
	if n > min(len(p), size-headBytes) {
		return nil, corruptObject("its footer is longer than itself")
	}
	footer := p[len(p)-n:]
	if crc := n - 4; block.CRC(footer[:crc]) != le.Uint32(footer[crc:]) {
		return nil, corruptObject("the checksum of its footer is wrong")
	}
	return footer, nil
}

// DecodeRuns returns which blocks an object of that size holds, without their versions. It needs only the object's
// last MaxFooterBytes, and checks nothing before the footer. The error is of kind Corrupt.
func DecodeRuns(end []byte, size int) ([]block.ColdRun, error) {
	le := binary.LittleEndian
	footer, err := footerOf(end, size)
	if err != nil {
		return nil, err
	}
	runs := make([]block.ColdRun, le.Uint32(footer[len(footer)-tailBytes+44:]))
	for i := range runs {
		runs[i] = block.ColdRun{Block: block.Index(le.Uint16(footer[i*runBytes:])), Count: footer[i*runBytes+2]}
	}
	if _, _, err := block.ColdCells(runs); err != nil {
		return nil, block.Wrap(block.Corrupt, err, "this is no whole cold object")
	}
	return runs, nil
}
