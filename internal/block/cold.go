package block

// ColdChunk is the content of a cold object: the blocks of one chunk as of Version.
type ColdChunk struct {
	Cluster ClusterID
	Volume  VolumeID
	Chunk   Chunk
	Version Version
	// Runs are in block order. No run crosses the boundary of a cell, which is MaxExtentBlocks
	// long.
	Runs []ColdRun
	CRCs []uint32 // one per block of Runs
	Data []byte   // the blocks of Runs, concatenated
}

// ColdRun is a run of blocks that one command wrote.
type ColdRun struct {
	Block      Index
	Count      uint8
	Generation Generation
	Written    Version
}

// ColdCell is the number of blocks that a ColdChunk has in one cell.
type ColdCell struct{ Cell, Count int }

// ColdCells returns the cells in which runs have blocks, and the total number of blocks. It returns an error of
// kind Invalid if there are no blocks, or if runs break the rules of ColdChunk.Runs.
func ColdCells(runs []ColdRun) (cells []ColdCell, blocks int, err error) {
	next := 0
	for _, r := range runs {
		first, count := int(r.Block), int(r.Count)
		cell := first / MaxExtentBlocks
		if count == 0 || first < next || first+count > BlocksPerChunk || (first+count-1)/MaxExtentBlocks != cell {
			return nil, 0, Errorf(Invalid,
				"the run of %d blocks from %d on is empty, out of order or in more than one cell", count, first)
		}
		next = first + count
		blocks += count
		if n := len(cells); n > 0 && cells[n-1].Cell == cell {
			cells[n-1].Count += count
		} else {
			cells = append(cells, ColdCell{cell, count})
		}
	}
	if blocks == 0 {
		return nil, 0, Errorf(Invalid, "there are no blocks")
	}
	return cells, blocks, nil
}

// ColdFrame locates one cell's blocks in a cold object. A frame is decoded as a whole. An object's
// frames are in cell order.
type ColdFrame struct {
	Offset, Stored uint32 // bytes
	Codec          uint8  // 0: uncompressed; package tier defines the others
	Key            KeyID
}
