package browse

import (
	"bytes"
	"encoding/binary"
	"errors"
	"slices"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/nbd/backend"
)

// FuzzPartitions: whatever a table says, its partitions lie within the disk.
func FuzzPartitions(f *testing.F) {
	const size = 1 << 20
	const table = "1 8 8 0x83\n2 16 2000 0x5\n5 2040 99 0x83\n6 2048 1 0x83\n7 9223372036854775807 9223372036854775807"
	want := []Part{{Number: 1, OffsetBytes: 4096, SizeBytes: 4096},
		{Number: 5, OffsetBytes: size - 4096, SizeBytes: 4096}}
	if got := parsePartitions(table, size); !slices.Equal(got, want) {
		f.Errorf("%+v", got)
	}
	f.Add(table)
	f.Fuzz(func(t *testing.T, text string) {
		for _, p := range parsePartitions(text, size) {
			if p.OffsetBytes < 0 || p.SizeBytes <= 0 || p.SizeBytes > size-p.OffsetBytes {
				t.Errorf("%+v", p)
			}
		}
	})
}

// FuzzRequest: no request changes anything outside its section.
func FuzzRequest(f *testing.F) {
	ne := binary.NativeEndian
	for op := range uint32(fuseBatchForget + 1) {
		for _, off := range []uint64{0, 90, 1 << 63} {
			p := bytes.Repeat([]byte{1}, fuseRequestHead+fuseTransfer+20)
			ne.PutUint32(p[4:], op)
			ne.PutUint64(p[fuseRequestHead+8:], off)
			ne.PutUint32(p[fuseRequestHead+16:], 20)
			f.Add(p)
			f.Add(p[:fuseRequestHead])
		}
	}
	out := make([]byte, fuseReplyHead+fuseMaxBytes)
	f.Fuzz(func(t *testing.T, request []byte) {
		disk := make([]byte, 300)
		reply := section{backend.NewMemoryBackend(disk), 100, 100}.reply(request, out)
		if reply != nil && int(ne.Uint32(reply)) != len(reply) || slices.Max(disk[:100])|slices.Max(disk[200:]) != 0 {
			t.Errorf("the reply is %x, and the disk %x", reply, disk)
		}
	})
}

func TestBtrfsOfSeveralDevicesIsRefused(t *testing.T) {
	disk := make([]byte, 1<<20)
	disk[btrfsSuperAt+btrfsDevices] = 2
	if err := renameBtrfs(section{backend.NewMemoryBackend(disk), 0, 1 << 20}); !errors.Is(err, block.Unsupported) {
		t.Error(err)
	}
}
