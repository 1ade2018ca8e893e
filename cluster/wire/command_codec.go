package wire

import (
	"encoding/binary"

	"firn.io/firn/internal/block"
)

// Offsets in an encoded command. The head is the same for all types. What follows depends on the
// type.
const (
	commandHeadBytes = 80
	// MaxWriteBlocks bounds the blocks of one CmdWrite and of one ReqRead.
	MaxWriteBlocks = block.MaxEntryBytes / block.Size
	// The remaining constants apply to CmdWrite and CmdRecall. Earlier builds wrote a payload id into
	// the unused bytes, but no build ever read it.
	unusedBytes    = 24
	payloadBytesAt = commandHeadBytes + 8 + unusedBytes
	writeBytes     = payloadBytesAt + 12
)

// knownFlags are the flags that this build understands. Others are refused, since a flag may change
// what apply must do.
const knownFlags = FlagReadOnlyVolume | flagView

// AppendCommand appends the encoded command to dst. It leaves out fields that the type does not
// use. len(c.CRCs) must match PayloadBytes.
func AppendCommand(dst []byte, c *Command) []byte {
	dst = append(dst, EnvelopeVersion, byte(c.Type))
	dst = appendU16(dst, c.Flags)
	dst = appendU32(dst, uint32(c.Generation))
	dst = append(dst, c.Cluster[:]...)
	dst = append(dst, c.Volume[:]...)
	dst = appendU64(dst, uint64(c.Epoch))
	dst = appendU64(dst, uint64(c.Nonce))
	dst = appendU64(dst, uint64(c.Layout))
	dst = appendU64(dst, uint64(c.OpSeq))
	dst = appendU64(dst, uint64(c.Floor))
	switch c.Type {
	case CmdWrite, CmdRecall:
		dst = appendLocation(dst, c)
		dst = append(dst, make([]byte, unusedBytes)...)
		dst = appendU32(dst, c.PayloadBytes)
		dst = appendU32(dst, uint32(c.KeyID))
		dst = append(dst, c.Codec, 0, 0, 0)
		dst = appendCRCs(dst, c.CRCs)
		if c.Type == CmdRecall {
			dst = appendRecall(dst, c.Recall)
		}
	case CmdZero:
		dst = appendLocation(dst, c)
	case CmdMark:
		dst = appendU32(dst, uint32(c.Chunk))
		dst = appendU32(dst, uint32(c.ToChunk))
	case CmdFence, CmdResize:
		dst = appendU64(dst, uint64(c.Size))
		dst = appendU64(dst, uint64(c.Settings))
		dst = appendU32(dst, uint32(len(c.VolumeValue)))
		dst = append(dst, c.VolumeValue...)
	case CmdFeature:
		dst = appendU32(dst, c.Feature)
	case CmdCold:
		dst = appendCold(appendU32(dst, uint32(c.Chunk)), c.Cold)
	case CmdForget:
		dst = appendU32(dst, uint32(c.Chunk))
		dst = append(dst, byte(len(c.Objects)))
		for _, n := range c.Objects {
			dst = appendU32(dst, n)
		}
	}
	return dst
}

func appendLocation(dst []byte, c *Command) []byte {
	dst = appendU32(dst, uint32(c.Chunk))
	dst = appendU16(dst, uint16(c.Block))
	return appendU16(dst, c.Count)
}

// DecodeCommand decodes data into c, and sets all of its fields. c shares no memory with data. The
// capacity of c.CRCs is reused, so a caller that keeps the checksums must clear the field before
// the next decode into c.
//
// A type, version, flag or codec unknown to this build is an error of kind Unsupported, at which a
// replica halts (S6). Content that no build writes is of kind Invalid. A decoded command is
// consistent: its blocks lie within their chunk, and the length and checksums of its payload match
// its count.
func DecodeCommand(data []byte, c *Command) error {
	crcs := c.CRCs[:0]
	*c = Command{}
	r := fieldReader{p: data}
	version := r.u8()
	c.Type = CommandType(r.u8())
	c.Flags = r.u16()
	c.Generation = block.Generation(r.u32())
	c.Cluster = r.uuid()
	c.Volume = r.uuid()
	c.Epoch = block.Epoch(r.u64())
	c.Nonce = block.Nonce(r.u64())
	c.Layout = block.LayoutVersion(r.u64())
	c.OpSeq = block.OpSeq(r.u64())
	c.Floor = block.OpSeq(r.u64())
	switch {
	case r.short:
		return block.Errorf(block.Invalid, "command of %d bytes is cut short", len(data))
	case version != EnvelopeVersion:
		return block.Errorf(block.Unsupported, "command format %d, this build knows %d", version, EnvelopeVersion)
	case c.Flags&^knownFlags != 0:
		return block.Errorf(block.Unsupported, "command flags %#x are not known to this build", c.Flags&^knownFlags)
	}
	var err error
	switch c.Type {
	case CmdWrite:
		err = c.decodeWrite(&r, crcs)
	case CmdRecall:
		err = c.decodeRecall(&r, crcs)
	case CmdZero:
		err = c.decodeLocation(&r, block.BlocksPerChunk)
	case CmdMark:
		c.Chunk, c.ToChunk = block.Chunk(r.u32()), block.Chunk(r.u32())
		if !r.short && c.Chunk >= c.ToChunk {
			err = block.Errorf(block.Invalid, "marker over the chunks %d to %d", c.Chunk, c.ToChunk)
		}
	case CmdFence, CmdResize:
		err = c.decodeSettings(&r)
	case CmdDelete, CmdDrop:
	case CmdFeature:
		c.Feature = r.u32()
	case CmdCold:
		c.Chunk = block.Chunk(r.u32())
		c.Cold, err = r.cold()
	case CmdForget:
		c.Chunk = block.Chunk(r.u32())
		for n := r.u8(); n > 0 && !r.short; n-- {
			c.Objects = append(c.Objects, r.u32())
		}
	default:
		return block.Errorf(block.Unsupported, "command type %d is not known to this build", c.Type)
	}
	if err != nil {
		return err
	}
	return r.end("command")
}

func (c *Command) decodeLocation(r *fieldReader, most int) error {
	c.Chunk, c.Block, c.Count = block.Chunk(r.u32()), block.Index(r.u16()), r.u16()
	if !r.short && (c.Count == 0 || int(c.Count) > most || int(c.Block)+int(c.Count) > block.BlocksPerChunk) {
		return block.Errorf(block.Invalid, "command over %d blocks from block %d of a chunk", c.Count, c.Block)
	}
	return nil
}

func (c *Command) decodeWrite(r *fieldReader, crcs []uint32) error {
	if err := c.decodeLocation(r, MaxWriteBlocks); err != nil {
		return err
	}
	r.take(unusedBytes)
	c.PayloadBytes = r.u32()
	c.KeyID = block.KeyID(r.u32())
	c.Codec = r.u8()
	reserved := r.take(3)
	switch {
	case r.short:
		return nil // the caller's end check reports it
	case c.Codec != 0 || reserved[0]|reserved[1]|reserved[2] != 0:
		return block.Errorf(block.Unsupported, "payload codec %d is not known to this build", c.Codec)
	case c.PayloadBytes != uint32(c.Count)*block.Size:
		return block.Errorf(block.Invalid, "payload of %d bytes for %d blocks", c.PayloadBytes, c.Count)
	}
	c.CRCs = r.crcs(crcs, int(c.Count))
	return nil
}

func (c *Command) decodeSettings(r *fieldReader) error {
	c.Size = int64(r.u64())
	c.Settings = block.SettingsCounter(r.u64())
	n := r.u32()
	if n > MaxVolumeValueBytes {
		return block.Errorf(block.Invalid, "volume value of %d bytes", n)
	}
	c.VolumeValue = r.value(int(n))
	if c.Size < 0 || c.Size > block.MaxVolumeBytes {
		return block.Errorf(block.Invalid, "volume size of %d bytes", c.Size)
	}
	return nil
}

// PayloadBytes returns the stored length of an encoded command's payload, or 0 if it has none. The
// rest of the command is not checked.
func PayloadBytes(data []byte) int {
	if len(data) < writeBytes || data[0] != EnvelopeVersion {
		return 0
	}
	if t := CommandType(data[1]); t != CmdWrite && t != CmdRecall {
		return 0
	}
	return int(binary.LittleEndian.Uint32(data[payloadBytesAt:]))
}
