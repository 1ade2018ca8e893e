package rawfs

import (
	"bytes"
	"compress/gzip"
	"errors"
	"io"
	"maps"
	"os"
	"strings"
	"testing"

	"firn.io/firn/internal/block"
)

// The image was written by the first build with format 1. Never make it anew.
func TestStoredFormat1(t *testing.T) {
	packed, err := os.ReadFile("testdata/format1.img.gz")
	must(t, err)
	z, err := gzip.NewReader(bytes.NewReader(packed))
	must(t, err)
	image, err := io.ReadAll(z)
	must(t, err)
	g := newRig(t)
	g.poke(0, image)
	want := map[string]string{"note": "second", "log/empty": "",
		"log/pieces": string(make([]byte, unitBytes-3)) + "across" + string(make([]byte, 2*unitBytes-3))}
	if !maps.Equal(g.reopen().files(), want) || g.Status().Damaged != 0 {
		t.Fatalf("other files came back: %v, %+v", g.below(root), g.Status())
	}
	g.put("more", "new")
	if want["more"] = "new"; !maps.Equal(g.cut(nil).reopen().files(), want) {
		t.Fatal("other files came back after a change")
	}
}

func TestNewerFormatIsRefused(t *testing.T) {
	for c, at := range superblockAt {
		g := newRig(t)
		g.put("a", "text")
		p := g.sb.encode(c)
		p[8]++
		le.PutUint32(p[superblockCRC:], block.CRC(p[:superblockCRC]))
		if g.poke(at, p); !errors.Is(g.open(), block.Unsupported) {
			t.Errorf("copy %d: %v", c, g.open())
		}
	}
}

// test/e2e makes other signatures with the programs that own them.
func TestForeignContentIsRefused(t *testing.T) {
	for _, c := range []struct {
		want, bytes string
		at          int64
		overFirn    bool // it is also refused if it was written over a disk of Firn
	}{
		{"LVM", "LABELONE", 512, true},
		{"Ceph", "bluestore block device\n", 0, true},
		{"ZFS", "\x0c\xb1\xba\x00", 132 << 10, true},
		{"ZFS", "\x00\x00\x00\x00\x00\xba\xb1\x0c", rigBytes - 1024, false},
		{"RAID", "\xfc\x4e\x2b\xa9", 4096, true},
		{"RAID", "\xfc\x4e\x2b\xa9", rigBytes - 8<<10, true},
		{"RAID", "\xfc\x4e\x2b\xa9", rigBytes - 64<<10, true},
		{"GPT", "EFI PART", rigBytes - 512, false},
		{"first MiB", strings.Repeat("x", 8192), 0, true},
		{"first MiB", "x", 1<<20 - 1, false},
		{"last MiB", "x", rigBytes - 1<<20, false},
		{"last MiB", "x", rigBytes - 1, false},
	} {
		for used := range map[bool]bool{false: true, c.overFirn: true} {
			g := newRig(t)
			if used {
				g.put("a", "text")
			}
			g.poke(c.at, []byte(c.bytes))
			calls := g.record()
			if err := g.open(); !errors.Is(err, block.Denied) || !strings.Contains(err.Error(), c.want) ||
				len(*calls) > 0 || strings.Contains(err.Error(), overFirn) != used {
				t.Errorf("%s at %d: %v, after %v", c.want, c.at, err, *calls)
			}
			must(t, Wipe(g.device(0)))
			if files := g.reopen().files(); len(files) > 0 {
				t.Errorf("after a wipe: %v", files)
			}
		}
	}
}

func TestGrownOverARAIDMemberWhileStopped(t *testing.T) {
	g := newRig(t)
	g.put("a", "text")
	const grown = rigBytes + 4*unitBytes
	g.device(grown)
	g.poke(grown-8<<10, []byte(raidMagic))
	_, err := g.reopen().Maintain(false)
	if must(t, err); g.cut(nil).reopen().files()["a"] != "text" {
		t.Error("the file is lost")
	}
}

func TestZerosUndoAStrayLabel(t *testing.T) {
	g := newRig(t)
	g.put("a", "text")
	g.poke(512, []byte(gptMagic))
	g.poke(rigBytes-512, []byte(gptMagic))
	if g.poke(0, make([]byte, unitBytes)); g.reopen().files()["a"] != "text" {
		t.Error("the file is lost")
	}
}

// FuzzMetadata gives any bytes the right checksums. What opens must stay usable.
func FuzzMetadata(f *testing.F) {
	seed := newRig(f)
	must(f, seed.MkdirAll("d/log"))
	seed.put("log/a", "text")
	entries, _, err := readJournal(seed.dev, seed.sb)
	must(f, err)
	f.Add([]byte{}, entries)
	f.Add(seed.sb.encode(0)[:60], entries)
	f.Add(le.AppendUint64(seed.sb.encode(0)[:32], 1<<63-1), entries)
	f.Fuzz(func(t *testing.T, head, entries []byte) {
		g, sb := newRig(t), seed.sb
		sb.blocks = 0
		g.poke(sb.journalAt(0, 0), sb.encodeBlocks(entries))
		sb.blocks = blocksFor(len(entries))
		p := sb.encode(0)
		copy(p, head)
		le.PutUint32(p[superblockCRC:], block.CRC(p[:superblockCRC]))
		if g.poke(0, p); g.open() != nil {
			return
		}
		want := g.files()
		must(t, g.SyncDir("d"))
		if g.sb.sequence > 1<<63 { // counts as damage, since no disk lives to see so many writes
			return
		}
		if !maps.Equal(g.cut(nil).reopen().files(), want) {
			t.Fatal("the files changed when the journal was rewritten")
		}
	})
}
