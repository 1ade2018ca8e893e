//go:build e2e || system || long

package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestImport imports the same disk from every format, and compares all bytes.
func TestImport(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	s := process.Up(t, filepath.Join(dir, "data"))
	disk := filepath.Join(dir, "disk.raw")
	image(t, disk, 24<<20+1000, 7) // no whole number of blocks
	for _, format := range []string{"raw", "qcow2", "vmdk", "vhdx", "vdi", "vhd"} {
		file := filepath.Join(dir, "disk."+format)
		switch format {
		case "raw":
		case "vhd":
			process.Run(t, "qemu-img", "convert", "-f", "raw", "-O", "vpc", "-o", "force_size", disk, file)
		default:
			process.Run(t, "qemu-img", "convert", "-f", "raw", "-O", format, disk, file)
		}
		s.Command("volume", "import", file, "from-"+format, "--replicas", "1", "--block-size", "4096")
		process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", disk, s.URI("from-"+format))
	}
	if out := s.Command("volume", "ls"); strings.Contains(out, ".part") || strings.Count(out, "24.0M") < 6 {
		t.Errorf("after the imports:\n%s", out)
	}
	stream := filepath.Join(dir, "stream.vmdk") // as in OVA files
	process.Run(t, "qemu-img", "convert", "-f", "raw", "-O", "vmdk", "-o", "subformat=streamOptimized", disk, stream)
	s.Command("volume", "import", stream, "from-stream")
	process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", disk, s.URI("from-stream"))
	refused := func(exit int, text string, args ...string) {
		t.Helper()
		r := process.Try(t, process.Firn, append([]string{"volume", "import", "--api", s.API}, args...)...)
		if r.Exit != exit || !strings.Contains(r.Stderr, text) {
			t.Errorf("import %v: exit %d, %s; want %d and %q", args, r.Exit, r.Stderr, exit, text)
		}
	}
	refused(4, "there is a volume from-raw already", disk, "from-raw")

	// QEMU would read the missing end of an image as zeros.
	for format, kept := range map[string]int64{"qcow2": 16 << 20, "vmdk": 16 << 20, "vhdx": 16 << 20, "vdi": 16 << 20,
		"vhd": 16 << 20, "QCOW2": 100_000} {
		file := filepath.Join(dir, "short."+format)
		process.Run(t, "cp", filepath.Join(dir, "disk."+strings.ToLower(format)), file)
		if err := os.Truncate(file, kept); err != nil {
			t.Fatal(err)
		}
		refused(2, file, file, "short")
	}

	// No file becomes a disk that holds it, and an encrypted image is not called damaged.
	locked, packed := filepath.Join(dir, "locked.qcow2"), filepath.Join(dir, "disk.tar")
	// With LUKS, qemu-img measures its own speed first and fails when the machine is busy.
	process.Run(t, "qemu-img", "create", "-q", "--object", "secret,id=key,data=abc", "-f", "qcow2", "-o",
		"encrypt.format=aes,encrypt.key-secret=key", locked, "1M")
	process.Run(t, "tar", "-cf", packed, "-C", dir, "disk.raw")
	refused(2, "is encrypted", locked, "short")
	refused(2, "tar -xf", packed, "short")
	refused(2, "tar -xf", packed, "short", "--format", "qcow2")
	refused(2, "is not a vmdk image", disk, "short", "--format", "vmdk")

	// Images that name other files are refused, whatever the header says.
	secret, flat := filepath.Join(dir, "secret"), filepath.Join(dir, "flat.vmdk")
	image(t, secret, 1<<20, 8)
	over, data := filepath.Join(dir, "over.qcow2"), filepath.Join(dir, "data.qcow2")
	process.Run(t, "qemu-img", "create", "-q", "-f", "qcow2", "-b", secret, "-F", "raw", over)
	process.Run(t, "qemu-img", "create", "-q", "-f", "qcow2", "-o", "data_file="+secret+",data_file_raw=on", data, "1M")
	process.Run(t, "qemu-img", "convert", "-f", "raw", "-O", "vmdk", "-o", "subformat=monolithicFlat", disk, flat)
	for _, file := range []string{over, data, flat} {
		refused(12, "refers to other files", file, "leak")
	}
	if out := s.Command("volume", "ls"); strings.Contains(out, "leak") || strings.Contains(out, "short") {
		t.Errorf("a refused import left a volume:\n%s", out)
	}
}

// TestImportResumes checks that an interrupted import leaves no volume with the final name, and
// that --resume completes the import correctly, whatever was written before.
func TestImportResumes(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	s := process.Up(t, filepath.Join(dir, "data"))
	disk, other := filepath.Join(dir, "disk.raw"), filepath.Join(dir, "other")
	image(t, disk, 16<<20, 9)
	image(t, other, 9<<20, 10)
	pipe := func(from string, exit int, text string, args ...string) {
		t.Helper()
		in, err := os.Open(from)
		if err != nil {
			t.Fatal(err)
		}
		defer in.Close()
		cmd := exec.Command(process.Firn, append([]string{"volume", "import", "-", "vm", "--size", "16M",
			"--api", s.API}, args...)...)
		cmd.Stdin = in
		out, _ := cmd.CombinedOutput() // the exit status is checked below
		if cmd.ProcessState.ExitCode() != exit || !strings.Contains(string(out), text) {
			t.Fatalf("import of %s %v: exit %d, %s; want %d and %q", from, args, cmd.ProcessState.ExitCode(), out, exit,
				text)
		}
	}
	pipe(disk, 3, "leave --resume out", "--resume")
	pipe(other, 2, "ended after 9437184 of 16777216 bytes")
	if r := process.Try(t, process.Firn, "volume", "show", "vm", "--api", s.API); r.Exit != 3 {
		t.Errorf("half an import has the final name: %+v", r)
	}
	pipe(disk, 4, "add --resume")
	pipe(disk, 0, "imported vm: 16M", "--resume")
	process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", disk, s.URI("vm"))
}
