package image

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
)

// qemuTime limits how long a QEMU program may take to start, which includes reading the image's metadata tables.
const qemuTime = 30 * time.Second

// qemuSource is a Source that reads an image through a qemu-nbd child process.
type qemuSource struct {
	path  string
	conn  *client.Conn
	bytes int64
	dir   string
	stop  context.CancelFunc
	ended chan struct{} // closed when qemu-nbd has exited; only then may its stderr (said) be read
	said  bytes.Buffer
}

// qemuInfo is a part of what `qemu-img info` prints.
type qemuInfo struct {
	Bytes     int64  `json:"virtual-size"`
	Backing   string `json:"backing-filename"`
	Encrypted bool   `json:"encrypted"`
	Specific  struct {
		Data struct {
			DataFile string `json:"data-file"`
			Extents  []struct {
				File string `json:"filename"`
			} `json:"extents"`
		} `json:"data"`
	} `json:"format-specific"`
}

// refers reports whether the image at path has data in other files.
func (d *qemuInfo) refers(path string) bool {
	for _, e := range d.Specific.Data.Extents {
		if e.File != path {
			return true
		}
	}
	return d.Backing != "" || d.Specific.Data.DataFile != ""
}

// driver returns the arguments with which QEMU's programs open an image. path must be absolute.
func driver(path, format string) []string {
	if format != "vhd" {
		return []string{"-f", format, path}
	}
	// By default, QEMU derives the size of most VHD files from their geometry, depending on the program
	// that created them. That cuts off the end of disks made by VirtualBox.
	options, err := json.Marshal(map[string]any{"driver": "vpc", "force_size_calc": "current_size",
		"file": map[string]string{"filename": path}})
	if err != nil {
		panic(err) // strings can always be encoded
	}
	return []string{"json:" + string(options)}
}

// describe asks qemu-img about an image.
func describe(ctx context.Context, path, format string) (d qemuInfo, err error) {
	ctx, cancel := context.WithTimeout(ctx, qemuTime)
	defer cancel()
	cmd := exec.CommandContext(ctx, "qemu-img", append([]string{"info", "--output=json"}, driver(path, format)...)...)
	var said bytes.Buffer
	cmd.Stderr = &said
	out, err := cmd.Output()
	if err == nil {
		err = json.Unmarshal(out, &d)
	}
	if err != nil {
		return d, block.Errorf(block.Invalid, "%s cannot be read as a %s image: %s", path, format, reason(&said, err))
	}
	return d, nil
}

// checkIntact returns an error if an image is damaged or its end is missing. QEMU reads clusters that
// lie beyond the end of a file as zeros.
func checkIntact(ctx context.Context, path, format string, head []byte) error {
	const leaks, unsupported = 3, 63 // exit codes: only leaked clusters; QEMU cannot check this format
	cmd := exec.CommandContext(ctx, "qemu-img", append([]string{"check", "-q"}, driver(path, format)...)...)
	var said prefixWriter // there may be a line for each cluster
	cmd.Stderr = &said
	err := cmd.Run()
	var ended *exec.ExitError
	if errors.As(err, &ended) && (ended.ExitCode() == leaks || ended.ExitCode() == unsupported) {
		err = nil
	}
	if st, e := os.Stat(path); err == nil && e == nil && st.Mode().IsRegular() && st.Size() < leastBytes(format, head) {
		err = errors.New("the file is shorter than its header says")
	}
	if err == nil || ctx.Err() != nil {
		return ctx.Err()
	}
	problem, _, _ := strings.Cut(string(said), "\n")
	return errDamaged(path, cmp.Or(problem, err.Error()))
}

func errDamaged(path, problem string) error {
	return block.Errorf(block.Invalid, "%s is damaged, or its end is missing: copy or download it again (%s)", path,
		textfmt.Printable(problem))
}

// errEncrypted explains how to import an encrypted image.
func errEncrypted(path, format string) error {
	plain := strings.TrimSuffix(path, filepath.Ext(path)) + ".raw"
	return block.Errorf(block.Invalid,
		"%s is encrypted. With its passphrase in the file KEY, `qemu-img convert --object secret,id=key,file=KEY --image-opts driver=%s,encrypt.key-secret=key,file.filename=%s -O raw %s` makes a plain disk, to import instead",
		path, format, textfmt.Quote(strings.ReplaceAll(path, ",", ",,")), textfmt.Quote(plain))
}

// prefixWriter is an io.Writer that keeps only the first bytes written to it.
type prefixWriter []byte

func (b *prefixWriter) Write(p []byte) (int, error) {
	const most = 200
	*b = append(*b, p[:min(len(p), most-len(*b))]...)
	return len(p), nil
}

// reason returns a failed program's error output. It is sanitized, because it may quote the image.
func reason(said *bytes.Buffer, err error) string {
	text := cmp.Or(strings.TrimSpace(said.String()), err.Error())
	return textfmt.Printable(strings.ReplaceAll(text, "\n", "; "))
}

func needQEMU(format string) error {
	for _, program := range []string{"qemu-img", "qemu-nbd"} {
		if _, err := exec.LookPath(program); err != nil {
			return block.Errorf(block.Unsupported,
				"%s images are read with %s, which is not installed: `sudo apt install qemu-utils` (Fedora, Arch: package qemu-img)",
				format, program)
		}
	}
	return nil
}

// openQEMU serves an image to this process alone, on a socket in a folder of its own.
func openQEMU(ctx context.Context, look formatEvidence, format string) (*qemuSource, error) {
	path, head := look.path, look.head
	if err := needQEMU(format); err != nil {
		return nil, err
	}
	if refersByHead(format, head) {
		return nil, errRefers(path, format)
	}
	// Use an absolute path: in a relative one, QEMU interprets the text before a colon as a protocol.
	absolute, err := filepath.Abs(path)
	if err != nil {
		return nil, err
	}
	d, err := describe(ctx, absolute, format)
	if err != nil {
		return nil, err
	}
	if d.refers(absolute) {
		return nil, errRefers(path, format)
	}
	if d.Encrypted {
		return nil, errEncrypted(path, format)
	}
	if format == "vhd" && !bytes.HasPrefix(look.tail, []byte(vhdMark)) {
		return nil, errDamaged(path, "it does not end like a VHD image")
	}
	if err := checkIntact(ctx, absolute, format, head); err != nil {
		return nil, err
	}
	lastPacked, err := checkEnd(ctx, absolute, format)
	if err != nil {
		return nil, cmp.Or(ctx.Err(), errDamaged(path, err.Error()))
	}
	s := &qemuSource{path: path, bytes: d.Bytes, ended: make(chan struct{})}
	if s.dir, err = os.MkdirTemp("", "firn-import-"); err != nil {
		return nil, err
	}
	life, stop := context.WithCancel(ctx)
	s.stop = stop
	socket := filepath.Join(s.dir, "nbd")
	// Without --persistent, qemu-nbd ends with its client, even if this process is killed.
	cmd := exec.CommandContext(life, "qemu-nbd",
		append([]string{"--read-only", "--socket", socket}, driver(absolute, format)...)...)
	cmd.Stderr = &s.said
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // keeps Ctrl-C from reaching qemu-nbd
	if err := cmd.Start(); err != nil {
		stop()
		return nil, errors.Join(err, os.RemoveAll(s.dir))
	}
	go func() {
		_ = cmd.Wait() // the reason is in s.said
		close(s.ended)
		stop()
	}()
	starting, cancel := context.WithTimeout(life, qemuTime)
	defer cancel()
	err = daemon.AwaitReady(starting, func(ctx context.Context) (err error) {
		s.conn, err = client.Dial(ctx, "unix:"+socket, client.Options{})
		return err
	})
	if err != nil {
		s.Close()
		return nil, block.Errorf(block.Invalid, "qemu-nbd cannot serve %s: %s", path, reason(&s.said, err))
	}
	_ = os.RemoveAll(s.dir) // now, in case this process is killed; Close reports a failure

	if lastPacked > 0 { // images are packed in the order of the disk, so this is what a cut hits first
		if err := s.Load(ctx, make([]byte, 1), lastPacked-1); err != nil {
			s.Close()
			return nil, cmp.Or(ctx.Err(), errDamaged(path, "its last compressed data cannot be read"))
		}
	}
	return s, nil
}

// Size implements Source.
func (s *qemuSource) Size() int64 { return s.bytes }

func (s *qemuSource) Close() error {
	if s.conn != nil {
		s.conn.Abort()
	}
	s.stop()
	<-s.ended
	return os.RemoveAll(s.dir)
}

// Next implements Source.
func (s *qemuSource) Next(ctx context.Context, off int64) (from, to int64, err error) {
	return Export{s.conn}.Next(ctx, off, s.bytes)
}

// Load implements Source.
func (s *qemuSource) Load(ctx context.Context, p []byte, off int64) error {
	err := Export{s.conn}.Read(ctx, p, off)
	if errors.Is(err, wire.EIO) || errors.Is(err, wire.EINVAL) {
		return errDamaged(s.path, fmt.Sprintf("QEMU cannot read it at byte %d of the disk", off))
	}
	return err
}
