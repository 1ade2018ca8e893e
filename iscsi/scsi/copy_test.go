package scsi

import (
	"bytes"
	"context"
	"encoding/binary"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
)

// copyWithin returns an EXTENDED COPY between two places of the unit.
func copyWithin(u *Unit, from, to uint64, blocks uint16) (cdb, list []byte) {
	k := &commandCall{u: u}
	naa := k.identity(u.dev.Geometry())[:12]
	target := make([]byte, targetLen)
	target[0], target[4], target[5], target[7] = copyTargetIdentity, naa[0], naa[1], naa[3]
	copy(target[8:], naa[4:])
	segment := make([]byte, blockToBlockLen)
	segment[0] = copyBlockToBlock
	binary.BigEndian.PutUint16(segment[2:], blockToBlockLen-4)
	binary.BigEndian.PutUint16(segment[10:], blocks)
	binary.BigEndian.PutUint64(segment[12:], from)
	binary.BigEndian.PutUint64(segment[20:], to)
	list = make([]byte, copyHeaderLen)
	binary.BigEndian.PutUint16(list[2:], targetLen)
	binary.BigEndian.PutUint32(list[8:], blockToBlockLen)
	list = append(append(list, target...), segment...)
	cdb = make([]byte, 16)
	cdb[0], cdb[13] = opExtendedCopy, byte(len(list))
	return cdb, list
}

// TestCopyOntoItself copies between overlapping ranges, and runs ORWRITE over a long range, and
// checks that both use little memory.
func TestCopyOntoItself(t *testing.T) {
	t.Parallel()
	const blocks, from = 3 << 11, 2048 // 3 MiB
	for _, to := range []uint64{from - 1000, from + 1000, from} {
		held, most := int64(0), int64(0) // bytes read and not written yet, and their maximum
		dev := blocktest.New(blocktest.Options{Bytes: 8 << 20, ID: block.VolumeID{1},
			Before: func(_ context.Context, op blocktest.Op, _, n int64) error {
				if held += n; op != blocktest.OpRead {
					held = 0
				}
				most = max(most, held)
				return nil
			}})
		u, err := NewUnit(t.Context(), Config{Device: dev})
		if err != nil {
			t.Fatal(err)
		}
		n := nexus(u, "a")
		want := make([]byte, blocks*512)
		for i := 0; i < len(want); i += 8 {
			binary.BigEndian.PutUint64(want[i:], uint64(i))
		}
		for at := 0; at < len(want); at += maxCopyChunk {
			if err := dev.WriteAt(t.Context(), want[at:at+maxCopyChunk], int64(from*512+at), 0); err != nil {
				t.Fatal(err)
			}
		}
		cdb, list := copyWithin(u, from, to, blocks)
		expect(t, "EXTENDED COPY", do(u, n, cdb, list), Good, 0, 0)
		or := make([]byte, 16)
		or[0] = opOrWrite16
		binary.BigEndian.PutUint64(or[2:], to)
		binary.BigEndian.PutUint32(or[10:], blocks)
		ones := bytes.Repeat([]byte{1}, len(want))
		expect(t, "ORWRITE", do(u, n, or, ones), Good, 0, 0)
		if most > maxCopyChunk {
			t.Errorf("%d bytes were held at once", most)
		}
		for i := range want {
			want[i] |= 1
		}
		got := make([]byte, maxCopyChunk)
		for at := 0; at < len(want); at += len(got) {
			if err := dev.ReadAt(t.Context(), got, int64(to)*512+int64(at)); err != nil ||
				!bytes.Equal(got, want[at:at+len(got)]) {
				t.Errorf("from %d to %d: other data from %d on, %v", from, to, at, err)
			}
		}
	}
}

// TestRegisterForAllPorts checks that an unsupported bit is refused rather than ignored.
func TestRegisterForAllPorts(t *testing.T) {
	t.Parallel()
	u, _ := unit(t, nil)
	n := nexus(u, "a")
	cdb, list := prOut(prRegister, 0, 0, 1)
	list[20] = 0x04 // ALL_TG_PT
	expect(t, "REGISTER with ALL_TG_PT", do(u, n, cdb, list), CheckCondition, keyIllegal, ascInvalidFieldList)
}
