package image

import (
	"archive/tar"
	"bytes"
	"encoding/binary"
	"path/filepath"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

const raw = "raw"

// formats lists what can be imported.
var formats = []string{raw, "qcow2", "vmdk", "vhdx", "vhd", "vdi"}

// headBytes is how much of a file's beginning and end is enough to recognize its format.
const headBytes = 512

// vhdMark begins the 512-byte footer of every VHD file. A dynamic VHD also starts with a copy of the footer.
const vhdMark = "conectix"

// vmdkText is the start of a VMDK descriptor file, which only names the other files that hold the data.
const vmdkText = "# Disk DescriptorFile"

// magicNumber is a magic number: a sequence of bytes by which a kind of file is recognized.
type magicNumber struct {
	at    int
	bytes string
	kind  string
	// remedy is a command that turns such a file into a disk image. FILE stands for the file's name, and
	// OUT for that name without its last extension.
	remedy string
}

// images are the marks of the formats other than raw.
var images = []magicNumber{
	{0, "QFI\xfb", "qcow2", ""},
	{0, "KDMV", "vmdk", ""},
	{0, vmdkText, "vmdk", ""},
	{0, "vhdxfile", "vhdx", ""},
	{0, vhdMark, "vhd", ""},
	{64, "\x7f\x10\xda\xbe", "vdi", ""},
}

// others lists the magic numbers of archives, compressed files and unsupported formats that may contain a disk.
// None of them can be imported directly.
var others = []magicNumber{
	{0, "\x1f\x8b", "packed with gzip", "zcat FILE >OUT"},
	{0, "\x1f\x9d", "packed with compress", "zcat FILE >OUT"},
	{0, "\xfd7zXZ\x00", "packed with xz", "xzcat FILE >OUT"},
	{0, "\x5d\x00\x00", "packed with lzma", "xzcat FILE >OUT"},
	{0, "\x28\xb5\x2f\xfd", "packed with zstd", "zstdcat FILE >OUT"},
	{0, "BZh", "packed with bzip2", "bzcat FILE >OUT"},
	{0, "\x04\x22\x4d\x18", "packed with lz4", "lz4cat FILE >OUT"},
	{0, "\x02\x21\x4c\x18", "packed with lz4", "lz4cat FILE >OUT"},
	{0, "LZIP", "packed with lzip", "lzip -dc FILE >OUT"},
	{0, "\x89LZO\x00", "packed with lzop", "lzop -dc FILE >OUT"},
	{0, "PK\x03\x04", "a ZIP archive", "unzip FILE"},
	{0, "7z\xbc\xaf\x27\x1c", "a 7z archive", "7z x FILE"},
	{0, "Rar!\x1a\x07", "a RAR archive", "unrar x FILE"},
	{0, "070701", "a cpio archive", "cpio -idF FILE"},
	{0, "!<arch>\n", "an ar archive", "ar x FILE"},
	{0, "VMA\x00", "a backup of Proxmox VE", "vma extract FILE OUT"},
	{0, "partclone-image", "an image of partclone", "partclone.restore -C -s FILE -o OUT"},
	{0, "rbd image v", "an export of Ceph", "rbd import --export-format 2 FILE IMAGE && rbd export IMAGE OUT"},
	{0, "\x3a\xff\x26\xed", "a sparse image of Android", "simg2img FILE OUT.raw"},
	{0, "QFI\xfb\x00\x00\x00\x01", "a qcow image of version 1", "qemu-img convert -f qcow -O raw FILE OUT.raw"},
	{0, "QED\x00", "a QED image", "qemu-img convert -f qed -O raw FILE OUT.raw"},
	{0, "WithoutFreeSpace", "a Parallels image", "qemu-img convert -f parallels -O raw FILE OUT.raw"},
	{0, "WithouFreSpacExt", "a Parallels image", "qemu-img convert -f parallels -O raw FILE OUT.raw"},
	{0, "COWD", "a VMDK image of an old ESX", "qemu-img convert -f vmdk -O raw FILE OUT.raw"},
}

// disks are the marks of file systems, volume managers and boot sectors in the first block of a raw disk.
// Most other file systems and volume managers leave that block empty.
var disks = []magicNumber{
	{at: 510, bytes: "\x55\xaa"}, {at: 508, bytes: "\xda\xbe"}, {bytes: "ER"}, {bytes: "XFSB"}, {bytes: "LUKS\xba\xbe"},
	{bytes: "hsqs"}, {at: 32, bytes: "NXSB"}, {at: 32, bytes: "ORCLDISK"},
}

// rawNames are the file extensions of raw disks. A file with another extension counts as raw only if its
// content looks like a disk.
var rawNames = []string{"", ".raw", ".img", ".image", ".ima", ".dd", ".bin", ".iso", ".disk", ".part"}

func (m magicNumber) in(head []byte) bool {
	return len(head) >= m.at && bytes.HasPrefix(head[m.at:], []byte(m.bytes))
}

func find(all []magicNumber, head []byte) (magicNumber, bool) {
	i := slices.IndexFunc(all, func(m magicNumber) bool { return m.in(head) })
	if i < 0 {
		return magicNumber{}, false
	}
	return all[i], true
}

// foreign reports whether head, the start of a file, shows that the file is not an importable disk image. If so,
// the returned mark says what the file is.
func foreign(head []byte) (magicNumber, bool) {
	if m, ok := find(others, head); ok {
		return m, true
	}
	if _, err := tar.NewReader(bytes.NewReader(head)).Next(); err == nil ||
		(magicNumber{at: 257, bytes: "ustar"}).in(head) {
		return magicNumber{kind: "a tar archive, as OVA files are", remedy: "tar -xf FILE"}, true
	}
	if _, ok := find(images, head); !ok && len(head) > 0 && isText(head) {
		return magicNumber{kind: "text, such as the error page of a download"}, true
	}
	return magicNumber{}, false
}

func isText(p []byte) bool {
	for cut := 0; cut < utf8.UTFMax-1 && cut < len(p) && !utf8.Valid(p); cut++ {
		p = p[:len(p)-1] // the last character may be incomplete
	}
	binary := func(r rune) bool { return unicode.IsControl(r) && !unicode.IsSpace(r) }
	return utf8.Valid(p) && !bytes.ContainsFunc(p, binary)
}

// formatEvidence holds the evidence for detecting a file's format.
type formatEvidence struct {
	path string
	// head and tail are the first and the last headBytes of the file.
	head, tail []byte
	// device means that path is a block device, whose name says nothing.
	device bool
}

// format returns the format of the file. wanted is the value of --format. Without --format, an image has a
// format other than raw only if both its name and its content say so. The content alone proves nothing: the
// first bytes of a raw disk are whatever its guest wrote there, and a forged header could name any file of
// this machine as a backing file. Unrecognized files are not simply taken as raw disks either: an archive
// that was imported by mistake would go unnoticed until somebody needs its data.
func (s formatEvidence) format(wanted string) (string, error) {
	if wanted != "" {
		if !slices.Contains(formats, wanted) {
			return "", block.Errorf(block.Invalid, "--format %q: use %s", wanted, strings.Join(formats, ", "))
		}
		if wanted == raw || wanted == "vhd" { // a fixed VHD begins with its data
			return wanted, nil
		}
		if m, ok := foreign(s.head); ok {
			return "", s.refuse(m)
		}
		if m, _ := find(images, s.head); m.kind != wanted {
			return "", block.Errorf(block.Invalid, "%s is not a %s image: leave --format out, or use --format raw if it is a raw disk",
				s.path, wanted)
		}
		return wanted, nil
	}
	if m, ok := foreign(s.head); ok {
		return "", s.refuse(m)
	}
	extension := strings.ToLower(filepath.Ext(s.path))
	named := strings.TrimPrefix(extension, ".")
	if s.device || !slices.Contains(formats, named) {
		named = raw
	}
	content := raw
	if m, ok := find(images, s.head); ok {
		content = m.kind
	} else if (magicNumber{bytes: vhdMark}).in(s.tail) {
		content = "vhd"
	}
	switch {
	case content != named && content == raw:
		return "", block.Errorf(block.Invalid,
			"%s is named like a %s image, but does not look like one: its end may be missing. If it is a raw disk, add --format raw",
			s.path, named)
	case content != named:
		return "", block.Errorf(block.Invalid,
			"%s looks like a %s image, but is not named like one. Add --format %s if it is one, or --format raw if it is a raw disk, whose guest may have written that",
			s.path, content, content)
	case content == raw && !s.device && !slices.Contains(rawNames, extension) && !isDisk(s.head):
		return "", block.Errorf(block.Invalid,
			"%s is neither named like a disk image nor begins like a disk: if it is a raw disk, add --format raw",
			s.path)
	}
	return named, nil
}

func isDisk(head []byte) bool {
	_, marked := find(disks, head)
	return marked || isZero(head)
}

// refuse returns an error that explains how to extract the disk from a file that is not a disk image.
func (s formatEvidence) refuse(m magicNumber) error {
	if m.remedy == "" {
		return block.Errorf(block.Invalid, "%s is not a disk image but %s; --format raw takes it as it is",
			s.path, m.kind)
	}
	out := strings.TrimSuffix(s.path, filepath.Ext(s.path))
	if out == s.path {
		out += ".disk"
	}
	remedy := strings.NewReplacer("FILE", textfmt.Quote(s.path), "OUT", textfmt.Quote(out)).Replace(m.remedy)
	return block.Errorf(block.Invalid,
		"%s is not a disk image but %s: run `%s`, and import the disk that it produces; --format raw takes the file as it is",
		s.path, m.kind, remedy)
}

// checkPiped returns an error if head, the beginning of standard input, shows that the input is not
// a raw disk.
func checkPiped(head []byte) error {
	m, ok := foreign(head)
	if !ok {
		if m, ok = find(images, head); ok {
			m.kind = "a " + m.kind + " image"
		}
	}
	if !ok {
		return nil
	}
	return block.Errorf(block.Invalid,
		"standard input is not a raw disk but %s: write it to a file, and import that; --format raw takes it as it is",
		m.kind)
}

// refersByHead reports whether the beginning of an image says that data are in other files. QEMU
// must not open such an image, because some versions open these files even to describe it.
func refersByHead(format string, head []byte) bool {
	field := func(at, n int) []byte {
		if len(head) < at+n {
			return make([]byte, n)
		}
		return head[at : at+n]
	}
	switch format {
	case "qcow2":
		const externalData = 1 << 2
		backing := binary.BigEndian.Uint64(field(8, 8)) != 0
		return backing || binary.BigEndian.Uint32(field(4, 4)) >= 3 &&
			binary.BigEndian.Uint64(field(72, 8))&externalData != 0
	case "vhd":
		const differencing = 4
		return bytes.HasPrefix(head, []byte(vhdMark)) && binary.BigEndian.Uint32(field(60, 4)) == differencing
	case "vmdk":
		// A binary header with a capacity of 0 is followed by a descriptor that names other files.
		return bytes.HasPrefix(head, []byte(vmdkText)) || binary.LittleEndian.Uint64(field(12, 8)) == 0
	}
	return false
}

// leastBytes returns the minimum file size that the header in head implies, or 0 if that is left to `qemu-img
// check`. Only VDI needs this, because QEMU's check does not notice a truncated VDI file.
func leastBytes(format string, head []byte) int64 {
	if format != "vdi" || len(head) < headBytes {
		return 0
	}
	field := func(at int) int64 { return int64(binary.LittleEndian.Uint32(head[at:])) }
	data, block, allocated := field(0x158), field(0x178), field(0x184)
	return data + block*allocated
}

// errRefers explains why an image that refers to other files is refused.
func errRefers(path, format string) error {
	if format == "vhd" {
		return block.Errorf(block.Denied,
			"%s holds only what differs from another image: merge the two first (Hyper-V: Merge-VHD; VirtualBox: VBoxManage clonemedium)",
			path)
	}
	flat := strings.TrimSuffix(path, filepath.Ext(path)) + ".raw"
	return block.Errorf(block.Denied,
		"%s refers to other files (a backing file, or parts of it), and whoever made it may have named any file of this machine. If you trust it: `qemu-img convert -f %s -O raw %s %s`, then import that",
		path, format, textfmt.Quote(path), textfmt.Quote(flat))
}
