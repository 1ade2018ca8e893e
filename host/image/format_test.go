package image

import (
	"archive/tar"
	"bytes"
	"encoding/binary"
	"errors"
	"strings"
	"testing"

	"firn.io/firn/api"
)

// TestFormat checks that there is no guess if the name and the content of a file disagree, and that
// no file becomes a disk that holds it.
func TestFormat(t *testing.T) {
	var archive bytes.Buffer
	w := tar.NewWriter(&archive)
	if err := errors.Join(w.WriteHeader(&tar.Header{Name: "vm.ovf"}), w.Flush()); err != nil {
		t.Fatal(err)
	}
	const random = "\x9e\x00\x01\x02"
	vdi := strings.Repeat("<", 64) + "\x7f\x10\xda\xbe"
	boot, empty := random+strings.Repeat("\x01", 506)+"\x55\xaa", strings.Repeat("\x00", 512)
	for _, c := range []struct {
		path, head, tail, wanted string
		format, problem          string
	}{
		{path: "a.raw", format: "raw"},
		{path: "a.img", head: "\xeb\x63\x90", format: "raw"},
		{path: "a.raw", head: strings.Repeat("\xff", 512), format: "raw"},
		{path: "/dev/sdb", format: "raw"},
		{path: "a.QCOW2", head: "QFI\xfb\x00", format: "qcow2"},
		{path: "a.vmdk", head: "KDMV", format: "vmdk"},
		{path: "a.vmdk", head: vmdkText + "\nversion=1\n", format: "vmdk"},
		{path: "a.vhdx", head: "vhdxfile", format: "vhdx"},
		{path: "a.vhd", head: vhdMark, tail: vhdMark, format: "vhd"},
		{path: "a.vhd", head: boot, tail: vhdMark, format: "vhd"},
		{path: "a.vdi", head: vdi, format: "vdi"},
		{path: "a.img", head: "QFI\xfb\x00", problem: "--format qcow2"},
		{path: "a.raw", head: "QFI\xfb\x00", problem: "--format raw"},
		{path: "a.img", head: boot, tail: vhdMark, problem: "--format vhd"},
		{path: "a.vmdk", head: "QFI\xfb\x00", problem: "--format qcow2"},
		{path: "a.qcow2", head: "\xeb\x63\x90", problem: "--format raw"},
		{path: "a.vhd", head: boot, problem: "--format raw"},
		{path: "a.raw", head: "QFI\xfb\x00", wanted: "raw", format: "raw"},
		{path: "a.img", head: "QFI\xfb\x00", wanted: "qcow2", format: "qcow2"},
		{path: "a.img", wanted: "nbd", problem: "use raw, qcow2"},

		{path: "a b.raw.gz", head: "\x1f\x8b\x08", problem: "`zcat 'a b.raw.gz' >'a b.raw'`"},
		{path: "a.img", head: "\xfd7zXZ\x00", problem: "`xzcat a.img >a`"},
		{path: "disk", head: "\x04\x22\x4d\x18", problem: "`lz4cat disk >disk.disk`"},
		{path: "a.vmdk.zip", head: "PK\x03\x04", problem: "a ZIP archive"},
		{path: "a.raw", head: archive.String(), problem: "`tar -xf a.raw`"},
		{path: "a.ova", head: archive.String(), problem: "`tar -xf a.ova`"},
		{path: "a.qed", head: "QED\x00", problem: "`qemu-img convert -f qed"},
		{path: "a.qcow2", head: "QFI\xfb\x00\x00\x00\x01", problem: "version 1"},
		{path: "a.img", head: "<html><title>404 nicht gefunden \xc3", problem: "error page"},
		{path: "a.tib", head: random, problem: "add --format raw"},
		{path: "a.tib", head: random, wanted: "raw", format: "raw"},
		{path: "a.2025-01-01", head: boot, format: "raw"},
		{path: "a.old", head: empty, format: "raw"},
	} {
		look := formatEvidence{path: c.path, head: []byte(c.head), tail: []byte(c.tail)}
		format, err := look.format(c.wanted)
		if format != c.format || (err != nil) != (c.problem != "") ||
			err != nil && (!strings.Contains(err.Error(), c.problem) || api.ExitCode(err) != 2) {
			t.Errorf("%s beginning with %.20q, --format %q: %q, %v; want %q, %q", c.path, c.head, c.wanted, format, err,
				c.format, c.problem)
		}
	}
}

// TestPipe checks that only a raw disk can be piped, unless the user insists.
func TestPipe(t *testing.T) {
	disk := append(make([]byte, 1024), 1)
	vhd := append(make([]byte, 1024), append([]byte(vhdMark), make([]byte, 504)...)...)
	for name, c := range map[string]struct {
		data     []byte
		anything bool
		problem  string
	}{
		"a disk":          {disk, false, ""},
		"qcow2":           {append([]byte("QFI\xfb\x00\x00\x00\x03"), disk...), false, "a qcow2 image"},
		"qcow2, as raw":   {append([]byte("QFI\xfb\x00\x00\x00\x03"), disk...), true, ""},
		"xz":              {append([]byte("\xfd7zXZ\x00"), disk...), false, "packed with xz"},
		"fixed VHD":       {vhd, false, "VHD"},
		"fixed VHD, kept": {vhd, true, ""},
	} {
		s := streamSource{Reader: bytes.NewReader(c.data), bytes: int64(len(c.data)), anything: c.anything}
		got := make([]byte, len(c.data))
		err := s.check(t.Context())
		if err == nil {
			err = s.Load(t.Context(), got, 0)
		}
		if c.problem == "" && (err != nil || !bytes.Equal(got, c.data)) ||
			c.problem != "" && (err == nil || !strings.Contains(err.Error(), c.problem)) {
			t.Errorf("%s: %v; want %q", name, err, c.problem)
		}
	}
}

// TestRefersByHead checks the headers that QEMU must not see. Headers may be cut short.
func TestRefersByHead(t *testing.T) {
	qcow2 := func(version uint32, backing, features uint64) []byte {
		head := append([]byte("QFI\xfb"), make([]byte, 100)...)
		binary.BigEndian.PutUint32(head[4:], version)
		binary.BigEndian.PutUint64(head[8:], backing)
		binary.BigEndian.PutUint64(head[72:], features)
		return head
	}
	for i, c := range []struct {
		format string
		head   []byte
		refers bool
	}{
		{"qcow2", qcow2(3, 0, 0), false}, {"qcow2", qcow2(3, 512, 0), true}, {"qcow2", qcow2(3, 0, 4), true},
		{"qcow2", qcow2(2, 0, 4), false},
		{"qcow2", []byte("QFI\xfb"), false},
		{"vmdk", []byte("KDMV\x01\x00\x00\x00\x03\x00\x00\x00\x00\x08\x00\x00\x00\x00\x00\x00"), false},
		{"vmdk", []byte("KDMV\x01\x00\x00\x00\x03\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00"), true},
		{"vmdk", []byte(vmdkText + "\n"), true}, {"vhdx", []byte("vhdxfile"), false},
		{"vhd", append([]byte(vhdMark), append(make([]byte, 55), 4)...), true},
		{"vhd", append([]byte(vhdMark), append(make([]byte, 55), 3)...), false},
	} {
		if refersByHead(c.format, c.head) != c.refers {
			t.Errorf("case %d, %s: %v", i, c.format, !c.refers)
		}
	}
}
