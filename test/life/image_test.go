//go:build e2e || system || long

package life

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math"
	"slices"
)

const (
	sector = 512
	mib    = 1 << 20
	// garbage is the stamp of a sector whose bytes nobody has written there.
	garbage = math.MaxUint32
)

// image is the content of a disk: for each sector the stamp of the write that filled it, or 0 for zeros. A
// stamp and a position determine all bytes of a sector. An image is never changed.
type image []uint32

func (im image) size() int64 { return int64(len(im)) * sector }

func (im image) resized(size int64) image {
	out := make(image, size/sector)
	copy(out, im)
	return out
}

// written returns the image after a write. What lies beyond its end is left out.
func (im image) written(off, n int64, stamp uint32) image {
	out := slices.Clone(im)
	for i := off / sector; i < min((off+n)/sector, int64(len(im))); i++ {
		out[i] = stamp
	}
	return out
}

// at returns the stamp of a sector. Sectors beyond the end are zeros.
func (im image) at(i int) uint32 {
	if i >= len(im) {
		return 0
	}
	return im[i]
}

// fillSector writes noise that does not compress.
func fillSector(p []byte, index int, stamp uint32) {
	if stamp == 0 {
		clear(p[:sector])
		return
	}
	x := uint64(index)<<32 | uint64(stamp)
	for i := 0; i < sector; i += 8 {
		binary.LittleEndian.PutUint64(p[i:], x)
		x = (x ^ x>>29) * 0x9e3779b97f4a7c15
	}
}

func (im image) bytes(off, n int64) []byte {
	p := make([]byte, n)
	for i := int64(0); i < n; i += sector {
		index := int((off + i) / sector)
		fillSector(p[i:], index, im[index])
	}
	return p
}

// take is the reverse of bytes, for an image that is still being built.
func (im image) take(off int64, p []byte) {
	var want [sector]byte
	for index := int(off / sector); len(p) >= sector && index < len(im); index, p = index+1, p[sector:] {
		im[index] = binary.LittleEndian.Uint32(p)
		if fillSector(want[:], index, im[index]); !bytes.Equal(p[:sector], want[:]) {
			im[index] = garbage
		}
	}
}

// content is what a disk may hold: each sector is that of any of the images. The first one has the disk's size.
// There are several after a write or a copy that broke off, until the disk is read.
type content []image

func (c content) size() int64 { return c[0].size() }

func (c content) each(change func(image) image) content {
	out := make(content, len(c))
	for i, im := range c {
		out[i] = change(im)
	}
	return out
}

func (c content) resized(size int64) content {
	return c.each(func(im image) image { return im.resized(size) })
}

// differs describes the first difference, or returns "".
func (c content) differs(got image) string {
	if got.size() != c.size() {
		return fmt.Sprintf("has %d bytes, not %d", got.size(), c.size())
	}
	for i, stamp := range got {
		if !slices.ContainsFunc(c, func(im image) bool { return im.at(i) == stamp }) {
			return fmt.Sprintf("has %s at byte %d, not %s", describe(stamp), i*sector, describe(c[0][i]))
		}
	}
	return ""
}

func describe(stamp uint32) string {
	switch stamp {
	case 0:
		return "zeros"
	case garbage:
		return "garbage"
	}
	return fmt.Sprint("stamp ", stamp)
}
