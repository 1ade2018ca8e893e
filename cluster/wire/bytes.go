package wire

import (
	"encoding/binary"

	"firn.io/firn/internal/block"
)

// fieldReader decodes little-endian fields from p. After the first missing field, short is set and all
// further fields read as zero.
type fieldReader struct {
	p     []byte
	short bool
}

func (r *fieldReader) take(n int) []byte {
	if n > len(r.p) {
		r.short, r.p = true, nil
		return nil
	}
	b := r.p[:n]
	r.p = r.p[n:]
	return b
}

func (r *fieldReader) u8() uint8 {
	if b := r.take(1); b != nil {
		return b[0]
	}
	return 0
}

func (r *fieldReader) u16() uint16 {
	if b := r.take(2); b != nil {
		return binary.LittleEndian.Uint16(b)
	}
	return 0
}

func (r *fieldReader) u32() uint32 {
	if b := r.take(4); b != nil {
		return binary.LittleEndian.Uint32(b)
	}
	return 0
}

func (r *fieldReader) u64() uint64 {
	if b := r.take(8); b != nil {
		return binary.LittleEndian.Uint64(b)
	}
	return 0
}

func (r *fieldReader) uuid() (u [16]byte) {
	copy(u[:], r.take(16))
	return u
}

// crcs appends n checksums to dst. If the input has fewer than n left, it allocates nothing.
func (r *fieldReader) crcs(dst []uint32, n int) []uint32 {
	b := r.take(4 * n)
	if len(b) > 0 && cap(dst)-len(dst) < n {
		dst = append(make([]uint32, 0, len(dst)+n), dst...)
	}
	for ; len(b) >= 4; b = b[4:] {
		dst = append(dst, binary.LittleEndian.Uint32(b))
	}
	return dst
}

// value returns a copy of the next n bytes, or nil if n is 0.
func (r *fieldReader) value(n int) []byte {
	return append([]byte(nil), r.take(n)...)
}

func appendU16(dst []byte, v uint16) []byte { return binary.LittleEndian.AppendUint16(dst, v) }
func appendU32(dst []byte, v uint32) []byte { return binary.LittleEndian.AppendUint32(dst, v) }
func appendU64(dst []byte, v uint64) []byte { return binary.LittleEndian.AppendUint64(dst, v) }

func appendCRCs(dst []byte, crcs []uint32) []byte {
	for _, c := range crcs {
		dst = appendU32(dst, c)
	}
	return dst
}

// end returns an error if the input was too short, or has unread bytes left.
func (r *fieldReader) end(what string) error {
	switch {
	case r.short:
		return block.Errorf(block.Invalid, "%s is cut short", what)
	case len(r.p) != 0:
		return block.Errorf(block.Invalid, "%s has %d bytes too many", what, len(r.p))
	}
	return nil
}
