package seglog

import (
	"firn.io/firn/internal/block"
)

// MaxStoreBlocks bounds the blocks in one Store call.
const MaxStoreBlocks = moveBlocks

// Store writes blocks that came from another replica. moves describes them, and bytes holds their
// payloads, concatenated, in memory of a payload.Buf. They are written in the same format as blocks
// that collection moves.
//
// placed is called on the Loop for each durable batch, with To set in its records. It must update the index at
// once, because only references from the index keep the new blocks' segment from being reused. The callback done is
// called after the last batch, or with an error, which is final for the disk. Until then the log owns moves and
// bytes.
//
// The caller makes sure that there is room. These blocks may use every free segment except one,
// which votes and truncations need.
func (l *Log) Store(moves []Move, bytes []byte, placed func([]Move), done func(error)) {
	if l.refused(done) {
		return
	}
	blocks := 0
	for i := range moves {
		blocks += len(moves[i].CRCs)
	}
	if blocks == 0 || blocks > MaxStoreBlocks || blocks*block.Size != len(bytes) {
		panic("seglog: what is to be stored is not what its records say")
	}
	l.w.moves = append(l.w.moves, &moveBatch{moves: moves, payload: bytes, placed: placed, done: done})
	l.pumpLater()
}
