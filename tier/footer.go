package tier

import (
	"encoding/binary"
	"slices"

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

// Footer is an Object without its Data. It is enough to find and check single frames.
type Footer struct {
	Object
	// Cells has the cell of each frame.
	Cells []block.ColdCell
}

// DecodeFooter decodes the footer of an object of that size. It needs only the object's last MaxFooterBytes, and checks
// nothing before the footer. The error is of kind Corrupt.
func DecodeFooter(end []byte, size int) (*Footer, error) {
	le := binary.LittleEndian
	p, err := footerOf(end, size)
	if err != nil {
		return nil, err
	}
	begin, tail := uint32(size-len(p)), p[len(p)-tailBytes:]
	runs, blocks, frames := le.Uint32(tail[44:]), le.Uint32(tail[48:]), le.Uint32(tail[52:])
	if le.Uint16(tail[64:]) != objectVersion || !zeros(tail[66:68]) {
		return nil, corruptObject("its format version is wrong")
	}
	f := &Footer{Object: Object{ColdChunk: block.ColdChunk{
		Cluster: block.ClusterID(tail[:16]), Volume: block.VolumeID(tail[16:32]),
		Version: block.Version(le.Uint64(tail[32:])), Chunk: block.Chunk(le.Uint32(tail[40:])),
		Runs: make([]block.ColdRun, runs), CRCs: make([]uint32, blocks),
	}, Frames: make([]block.ColdFrame, frames)}}
	for i := range f.Runs {
		f.Runs[i] = block.ColdRun{Block: block.Index(le.Uint16(p)), Count: p[2],
			Generation: block.Generation(le.Uint32(p[4:])), Written: block.Version(le.Uint64(p[8:]))}
		if p[3] != 0 {
			return nil, corruptObject("run %d has a flag that nobody knows", i)
		}
		p = p[runBytes:]
	}
	var have int
	if f.Cells, have, err = block.ColdCells(f.Runs); err != nil {
		return nil, block.Wrap(block.Corrupt, err, "this is no whole cold object")
	}
	if have != int(blocks) || len(f.Cells) != int(frames) {
		return nil, corruptObject("its runs have %d blocks in %d cells, its footer says %d in %d",
			have, len(f.Cells), blocks, frames)
	}
	for i := range f.CRCs {
		f.CRCs[i], p = le.Uint32(p), p[4:]
	}
	at := uint32(headBytes)
	for i, cell := range f.Cells {
		frame := block.ColdFrame{Offset: le.Uint32(p), Stored: le.Uint32(p[4:]), Key: block.KeyID(le.Uint32(p[8:])),
			Codec: p[12]}
		if frame.Offset != at || frame.Stored > begin-at ||
			!slices.Equal(p[13:16], []byte{uint8(cell.Cell), uint8(cell.Count), 0}) {
			return nil, corruptObject("frame %d is not where the one before it ends, or of another cell", i)
		}
		f.Frames[i], at, p = frame, at+frame.Stored, p[frameInfoBytes:]
	}
	if at != begin {
		return nil, corruptObject("%d bytes between its frames and its footer are nobody's", begin-at)
	}
	return f, nil
}

// DecodeFrame returns the blocks of frame i, whose stored bytes are p, and checks each of them. The result may be a
// slice of p. Kinds of errors: Corrupt and Unsupported.
func (f *Footer) DecodeFrame(i int, p []byte) ([]byte, error) {
	data, err := decodeFrame(f.Frames[i], p)
	if err != nil {
		return nil, err
	}
	cell := f.Cells[i]
	if got := cellOf(p); got != cell {
		return nil, corruptObject("frame %d holds %d blocks of cell %d, its footer says %d of %d",
			i, got.Count, got.Cell, cell.Count, cell.Cell)
	}
	first := 0
	for _, before := range f.Cells[:i] {
		first += before.Count
	}
	if bad := block.FirstBadCRC(f.CRCs[first:first+cell.Count], data); bad >= 0 {
		return nil, corruptObject("block %d of %d is not what its checksum says", first+bad, len(f.CRCs))
	}
	return data, nil
}

// DecodeRuns is like DecodeFooter, and returns only which blocks the object holds.
func DecodeRuns(end []byte, size int) ([]block.ColdRun, error) {
	f, err := DecodeFooter(end, size)
	if err != nil {
		return nil, err
	}
	return f.Runs, nil
}
