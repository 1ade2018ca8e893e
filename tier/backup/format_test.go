package backup

import (
	"bytes"
	"encoding/binary"
	"flag"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/tier"
)

// makeKept writes testdata anew. A format that was released stays as its build wrote it.
var makeKept = flag.Bool("make-kept", false, "write the backups in testdata")

// kept returns the disk that the backup i of testdata holds.
func kept(i int) []byte {
	p := make([]byte, 9<<20+512)
	fill := func(from, to int, word uint64) {
		for at := from; at < to; at += 8 {
			binary.LittleEndian.PutUint64(p[at:], word+uint64(at/block.Size))
		}
	}
	fill(64<<10, 200<<10, 1000)
	fill(5<<20, 5<<20+40<<10, 2000)
	fill(9<<20, 9<<20+512, 3000)
	if i > 0 {
		clear(p[100<<10 : 160<<10])
		fill(5<<20+8<<10, 5<<20+12<<10, 4000)
	}
	return p
}

// TestKeptBackups restores backups as the first build with this format has made them.
func TestKeptBackups(t *testing.T) {
	dir, err := filepath.Abs("testdata/v1")
	if err != nil {
		t.Fatal(err)
	}
	b := newBench(0)
	b.volume = block.VolumeID{1, 2, 3}
	if *makeKept {
		if err := os.MkdirAll(dir, 0o755); err != nil {
			t.Fatal(err)
		}
	}
	b.Store = New(tier.NewDir(vfs.NewOS(), dir), func() time.Time { return b.time }, nil)
	if *makeKept {
		d := &disk{data: kept(0)}
		m, err := b.backup(t, d, nil)
		if err != nil {
			t.Fatal(err)
		}
		d.data, d.changed = kept(1), make([]bool, len(d.data)/block.Size+1)
		for i := range d.changed {
			at := i * block.Size
			d.changed[i] = !bytes.Equal(kept(0)[at:min(at+block.Size, len(d.data))],
				d.data[at:min(at+block.Size, len(d.data))])
		}
		if _, err := b.backup(t, d, m); err != nil {
			t.Fatal(err)
		}
	}
	all, bad, err := b.All(t.Context())
	if err != nil || len(bad) > 0 || len(all) != 2 {
		t.Fatalf("%d backups, %v, %v", len(all), bad, err)
	}
	for i, m := range all {
		got, err := b.restored(t, m)
		if err != nil || !bytes.Equal(got, kept(i)) {
			t.Errorf("backup %d is not what was there: %v", i, err)
		}
	}
}

// checks makes the checksum of a fuzzed manifest right, so that the fuzzer gets behind it.
func checks(text []byte) []byte { return slices.Concat(text, []byte("\n"+sum(text)+"\n")) }

// FuzzManifest: a manifest of any content is refused, or can be written again and used.
func FuzzManifest(f *testing.F) {
	b := newBench(0)
	m := &Manifest{Format: formatVersion, ID: ID{1}, Volume: b.volume, Name: "vm1", SizeBytes: 40 << 30, Taken: b.time,
		Tables: []TableRef{{Part: 1, Bytes: 100, SHA256: sum(nil)}}}
	p, err := m.encode()
	if err != nil {
		f.Fatal(err)
	}
	text, _, _ := bytes.Cut(p, []byte("\n"))
	f.Add(text)
	f.Add(bytes.Replace(text, []byte(`"part":1`), []byte(`"part":-1`), 1))
	f.Add(bytes.Replace(text, []byte(`"format":1`), []byte(`"format":2`), 1))
	f.Add([]byte(`{"format":1,"size_bytes":9223372036854775807,"name":"a"}`))
	f.Fuzz(func(t *testing.T, text []byte) {
		m, err := parseManifest(checks(text))
		if err != nil {
			return
		}
		again, err := m.encode()
		if err != nil {
			t.Fatal(err)
		}
		if _, err := parseManifest(again); err != nil {
			t.Errorf("%q is refused when it is written again: %v", text, err)
		}
		for _, ref := range m.Tables {
			if chunksOf(m.SizeBytes, ref.Part) < 1 {
				t.Errorf("a table without chunks: %+v of %d bytes", ref, m.SizeBytes)
			}
		}
	})
}

// FuzzTable: a table of any content is refused, or is the same when it is written again.
func FuzzTable(f *testing.F) {
	table := Table{nil, {{Backup: ID{1}, Bytes: 100, CRC: 7}, {Backup: ID{2}, Bytes: 200, CRC: 8}},
		{{Backup: ID{1}, Bytes: 300, CRC: 9}}, nil}
	f.Add(append(table[:3:3], []Object{{Backup: ID{3}, Bytes: 400, Volume: block.VolumeID{4}}}).encode(), 4)
	p := table.encode()
	f.Add(p, 4)
	f.Add(p[:len(p)-3], 4)
	f.Add(slices.Concat(p[:8], []byte{255, 255, 255, 255}, p[12:]), 4)
	f.Fuzz(func(t *testing.T, p []byte, chunks int) {
		if chunks < 0 || chunks > PartChunks {
			return
		}
		table, err := parseTable(p, chunks)
		if err != nil {
			return
		}
		written := table.encode()
		if written == nil {
			return // no chunk has an object
		}
		again, err := parseTable(written, chunks)
		if err != nil || !slices.EqualFunc(table, again, slices.Equal) {
			t.Errorf("%x reads otherwise when it is written again: %v", p, err)
		}
	})
}

// TestLargeTable: the largest table that a volume can have is within the limits.
func TestLargeTable(t *testing.T) {
	table := make(Table, PartChunks)
	for i := range table {
		for j := range MaxObjects {
			var id ID
			binary.LittleEndian.PutUint32(id[:], uint32(i*MaxObjects+j))
			table[i] = append(table[i], Object{Backup: id, Bytes: maxStored, Volume: block.VolumeID{1}})
		}
	}
	p := table.encode()
	again, err := parseTable(p, PartChunks)
	if err != nil || len(p) != maxTableBytes || !slices.EqualFunc(table, again, slices.Equal) {
		t.Errorf("%d bytes of at most %d: %v", len(p), maxTableBytes, err)
	}
	m := &Manifest{Format: formatVersion, Name: "vm1", SizeBytes: maxDiskBytes}
	for part := range parts(m.SizeBytes) {
		m.Tables = append(m.Tables, TableRef{Part: part, Bytes: maxTableBytes, SHA256: sum(nil)})
	}
	p, err = m.encode()
	if _, bad := parseManifest(p); err != nil || bad != nil || len(p) > maxManifestBytes {
		t.Errorf("the manifest of the largest volume has %d bytes of at most %d: %v, %v", len(p), maxManifestBytes, err,
			bad)
	}
}
