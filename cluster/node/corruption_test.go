package node_test

import (
	"bytes"
	"encoding/binary"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/block"
)

// TestRottenSegmentIsRewritten: headers of live data rot, and nobody writes to the disk. The index
// still knows what the headers described, so the data are moved to an intact segment. The space is
// freed, and the next start reports no damage.
func TestRottenSegmentIsRewritten(t *testing.T) {
	t.Parallel()
	l := newLabOf(t, 1, 64<<20, 100*time.Millisecond)
	l.logBytes = 1 << 20
	m := l.nodes[0]
	m.stop()
	m.start() // with the new cap of the log
	a := newClient(l).attach(l.volume("demo", 64<<20), 1)
	const writes, blocks = 12 * 16, 8 // 6 MiB, more than a segment
	place := func(i int) (block.Chunk, block.Index) { return block.Chunk(i % 12), block.Index(i / 12 * blocks) }
	for i := range writes {
		ch, at := place(i)
		a.write(ch, at, pattern(i, blocks))
	}
	check := func() {
		t.Helper()
		for i := range writes {
			ch, at := place(i)
			if got := a.read(m.id, ch, at, blocks); !bytes.Equal(got, pattern(i, blocks)) {
				t.Errorf("write %d is not there", i)
			}
		}
	}
	first := filepath.Join(m.dir, "log", "00000001.seg")
	generation := func() uint64 {
		p, err := os.ReadFile(first)
		if err != nil || len(p) < block.Size {
			return 0 // removed
		}
		return binary.LittleEndian.Uint64(p[48:])
	}
	m.stop()
	before := generation()
	rotten := 0
	edit(t, first, func(p []byte) []byte {
		for at := 0; at < len(p); at += block.Size {
			if binary.LittleEndian.Uint32(p[at:]) == 0x4c4e5246 && binary.LittleEndian.Uint64(p[at+48:]) == before {
				flip(p, at+60)
				rotten++
			}
		}
		return p
	})
	if rotten < 4 {
		t.Fatalf("%d headers in the first segment", rotten)
	}
	m.start()
	l.eventually("the segment holds nothing any more", func() bool {
		s := m.status().Disks[0]
		return s.CorruptSegments == 0 && s.Log.Rewritten == 1
	})
	if !strings.Contains(l.log.String(), "live blocks under them are moved") {
		t.Errorf("nothing was said:\n%s", &l.log)
	}
	check()
	m.stop()
	l.log.reset()
	m.start()
	check()
	if text := l.log.String(); strings.Contains(text, "rotted") {
		t.Errorf("the next start finds it again:\n%s", text)
	}
}
