package tier

import (
	"encoding/binary"
	"fmt"
	"sync"

	"github.com/klauspost/compress/zstd"

	"firn.io/firn/internal/block"
)

// Codecs of frames. These numbers must never change, since the index of every replica holds them.
const (
	codecRaw  = 0
	codecZstd = 1
)

// CodecName returns the name of a frame's codec.
func CodecName(codec uint8) string {
	switch codec {
	case codecRaw:
		return "raw"
	case codecZstd:
		return "zstd"
	}
	return fmt.Sprintf("codec %d", codec)
}

const (
	frameHeadBytes = 8
	cellBytes      = block.MaxExtentBlocks * block.Size
	// maxFrameBytes is the size of the largest frame, including its head. Data that do not compress
	// are stored raw.
	maxFrameBytes = frameHeadBytes + cellBytes
)

// Only EncodeAll and DecodeAll are used. They run on the caller's goroutine and are deterministic,
// as the simulator requires.
var (
	encoder = sync.OnceValue(func() *zstd.Encoder {
		e, err := zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithWindowSize(cellBytes),
			zstd.WithEncoderCRC(false))
		if err != nil {
			panic(err) // the options are constant
		}
		return e
	})
	decoder = sync.OnceValue(func() *zstd.Decoder {
		d, err := zstd.NewReader(nil, zstd.WithDecoderConcurrency(0), zstd.WithDecodeAllCapLimit(true),
			zstd.WithDecoderMaxMemory(cellBytes), zstd.WithDecoderLowmem(true))
		if err != nil {
			panic(err)
		}
		return d
	})
)

// appendFrame appends a frame with the blocks in data to p. It returns p and the frame's codec.
func appendFrame(p []byte, part block.ColdCell, data []byte) ([]byte, uint8) {
	head := len(p)
	codec := uint8(codecZstd)
	p = append(p, 0, 0, 0, 0, uint8(part.Cell), codec, uint8(part.Count), 0)
	p = encoder().EncodeAll(data, p)
	// Store the data raw if compression saves less than a tenth: that is not worth decoding at each read.
	if stored := len(p) - head - frameHeadBytes; stored > len(data)-len(data)/10 {
		codec = codecRaw
		p[head+5] = codec
		p = append(p[:head+frameHeadBytes], data...)
	}
	binary.LittleEndian.PutUint32(p[head:], block.CRC(p[head+4:]))
	return p, codec
}

// cellOf returns the cell that a frame holds, according to its head.
func cellOf(frame []byte) block.ColdCell {
	return block.ColdCell{Cell: int(frame[4]), Count: int(frame[6])}
}

func corruptFrame(format string, args ...any) error {
	return block.Errorf(block.Corrupt, "the frame is not what was stored: "+format, args...)
}

// decodeFrame returns the blocks of frame p, which f describes. If the codec is raw, the result is a
// slice of p. Kinds of errors: Corrupt and Unsupported.
func decodeFrame(f block.ColdFrame, p []byte) ([]byte, error) {
	if f.Key != 0 {
		return nil, block.Errorf(block.Unsupported,
			"the frame is encrypted with key %d, which this build of Firn cannot read: use a newer one", f.Key)
	}
	if f.Codec > codecZstd {
		return nil, block.Errorf(block.Unsupported,
			"the frame has codec %d, which this build of Firn does not know: use a newer one", f.Codec)
	}
	if len(p) <= frameHeadBytes || len(p) > maxFrameBytes || len(p) != int(f.Stored) {
		return nil, corruptFrame("it has %d bytes, %d were expected", len(p), f.Stored)
	}
	if block.CRC(p[4:]) != binary.LittleEndian.Uint32(p) {
		return nil, corruptFrame("its checksum is wrong")
	}
	part := cellOf(p)
	if part.Cell >= cellsPerChunk || part.Count == 0 || part.Count > block.MaxExtentBlocks ||
		p[5] != f.Codec || p[7] != 0 {
		return nil, corruptFrame("its head is of another frame")
	}
	want := part.Count * block.Size
	data := p[frameHeadBytes:]
	if f.Codec == codecZstd {
		var err error
		// The capacity bounds what is decoded, whatever length the stream claims.
		if data, err = decoder().DecodeAll(data, make([]byte, 0, want)); err != nil {
			return nil, block.Wrap(block.Corrupt, err, "the frame is not what was stored")
		}
	}
	if len(data) != want {
		return nil, corruptFrame("it holds %d bytes, its head says %d blocks", len(data), part.Count)
	}
	return data, nil
}
