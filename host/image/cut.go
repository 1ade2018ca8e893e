package image

import (
	"compress/flate"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"io"
	"os"
	"os/exec"

	"github.com/klauspost/compress/zstd"
)

// `qemu-img check` accepts an image that ends within its last cluster, and QEMU reads the rest as zeros.

var errCut = errors.New("it has data beyond the end of the file")

// checkEnd returns an error if the data of an image reach beyond the end of its file. QEMU does not say where
// compressed data are in the file. lastPacked is the end of the last of them on the disk, or 0.
func checkEnd(ctx context.Context, path, format string) (lastPacked int64, err error) {
	f, err := os.Open(path)
	if err != nil {
		return 0, err
	}
	defer f.Close()
	defer context.AfterFunc(ctx, func() { f.Close() })() // forged tables can take hours to read
	size, err := f.Seek(0, io.SeekEnd)
	if err == nil && format == "qcow2" {
		err = checkQcow2End(f, size)
	}
	if err != nil {
		return 0, err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	cmd := exec.CommandContext(ctx, "qemu-img", append([]string{"map", "--output=json"}, driver(path, format)...)...)
	out, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return 0, err
	}
	if lastPacked, err = checkMap(out, size); err != nil {
		cancel()
		_ = cmd.Wait() // it was killed
		return 0, err
	}
	return lastPacked, cmd.Wait()
}

// checkMap is checkEnd for the output of `qemu-img map`, and a file of that size.
func checkMap(out io.Reader, size int64) (lastPacked int64, err error) {
	d := json.NewDecoder(out)
	_, err = d.Token() // the bracket
	for err == nil && d.More() {
		var e struct {
			Start, Length int64
			Data          bool
			Offset        *int64
		}
		switch err = d.Decode(&e); {
		case err != nil || !e.Data:
		case e.Offset == nil:
			lastPacked = e.Start + e.Length
		case *e.Offset > size-e.Length:
			err = errCut
		}
	}
	return lastPacked, err
}

// checkQcow2End returns an error if the file ends within a table or a compressed cluster of a qcow2 image. Compressed
// clusters have no checksum, so QEMU may unpack a cut one without an error.
func checkQcow2End(f io.ReaderAt, size int64) error {
	const (
		offsetMask                 = 0x00fffffffffffe00
		compressed                 = 1 << 62
		otherCodec, extendedTables = 1 << 3, 1 << 4 // incompatible features
		maxTopBytes, sector        = 32 << 20, 512  // QEMU's limit for the top table
	)
	be := binary.BigEndian
	read := func(p []byte, off uint64) error {
		if _, err := io.ReadFull(io.NewSectionReader(f, int64(off&offsetMask), int64(len(p))), p); err != nil {
			return errCut
		}
		return nil
	}
	head := make([]byte, 80)
	if err := read(head, 0); err != nil {
		return err
	}
	bits, topBytes, features := be.Uint32(head[20:]), 8*int64(be.Uint32(head[36:])), be.Uint64(head[72:])
	if bits < 9 || bits > 21 || topBytes > min(maxTopBytes, size) {
		return errors.New("its header is wrong")
	}
	if be.Uint32(head[4:]) < 3 {
		features = 0
	}
	step := 8
	if features&extendedTables != 0 {
		step = 16
	}
	top, table := make([]byte, topBytes), make([]byte, 1<<bits)
	if err := read(top, be.Uint64(head[40:])); err != nil {
		return err
	}
	offsetBits := 62 - (bits - 8)
	for ; len(top) > 0; top = top[8:] {
		if be.Uint64(top)&offsetMask == 0 {
			continue
		}
		if err := read(table, be.Uint64(top)); err != nil {
			return err
		}
		for i := 0; i < len(table); i += step {
			entry := be.Uint64(table[i:])
			off := int64(entry & (1<<offsetBits - 1))
			lastSector := off/sector*sector + int64(entry&(compressed-1)>>offsetBits)*sector
			if entry&compressed == 0 || lastSector+sector <= size {
				continue
			}
			// The data end somewhere in their last sector, and not all programs fill that up.
			if off >= size || !unpacks(io.NewSectionReader(f, off, size-off), features&otherCodec != 0, 1<<bits) {
				return errCut
			}
		}
	}
	return nil
}

// maxWindowBytes bounds the memory that a cluster packed with zstd may ask for.
const maxWindowBytes = 128 << 20

// unpacks reports whether packed has all of a cluster of n bytes, packed with zstd or else with deflate.
func unpacks(packed io.Reader, isZstd bool, n int64) bool {
	var plain io.Reader = flate.NewReader(packed)
	if isZstd {
		d, err := zstd.NewReader(packed, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxWindow(maxWindowBytes))
		if err != nil {
			return false
		}
		defer d.Close()
		plain = d
	}
	_, err := io.CopyN(io.Discard, plain, n)
	return err == nil
}
