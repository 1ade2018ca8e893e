package image

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/nbd/wire"
)

const (
	qcow2 = "qcow2"
	// An uploaded qcow2 file may be twice as large as its disk, and qcow2Slack more. So quotas bound it, too.
	qcow2Slack = 64 << 20
	// uploadName stands for the file in messages.
	uploadName = "the image"
)

var errNoSpool = block.Errorf(block.NoSpace,
	"the gateway's data folder lacks room for the upload: make room there, send a qcow2 image as a raw one, or use `firn volume import`")

// uploadSource is the body of an upload, as a raw image.
type uploadSource struct {
	Upload
	in        *bufio.Reader
	isQcow2   bool
	diskBytes int64
}

// openUpload finds the format and the size of an upload from its first bytes. The content may decide, since an image
// that names other files is refused.
func openUpload(ctx context.Context, up Upload) (*uploadSource, error) {
	if up.Format != "" && up.Format != raw && up.Format != qcow2 {
		return nil, block.Errorf(block.Invalid,
			"format %.20q: upload raw or qcow2, and bring others in with `firn volume import`", up.Format)
	}
	if up.Bytes <= 0 {
		return nil, block.Errorf(block.Invalid, "the image is empty: send the file as the request's body")
	}
	s := &uploadSource{Upload: up, in: bufio.NewReader(up.Body), diskBytes: up.Bytes}
	defer s.interruptBy(ctx)()
	head, err := s.in.Peek(int(min(headBytes, up.Bytes)))
	if err != nil {
		return nil, s.errBroken(ctx, int64(len(head)))
	}
	other, isOther := foreign(head)
	switch m, marked := find(images, head); {
	case up.Format == raw:
	case isOther:
		return nil, errNotRaw(other.kind)
	case m.kind == qcow2:
		if err := s.readQcow2Head(head); err != nil {
			return nil, err
		}
	case marked:
		return nil, errNotRaw("a " + m.kind + " image")
	case up.Format == qcow2:
		return nil, block.Errorf(block.Invalid, "the image is not in the format qcow2: leave the format out")
	}
	return s, meta.CheckSize(s.diskBytes, 1)
}

func errNotRaw(kind string) error {
	return block.Errorf(block.Invalid,
		"the file is neither a raw disk nor qcow2, but %s: unpack or convert it, or try `firn volume import`; the format raw takes it as it is",
		kind)
}

func (s *uploadSource) readQcow2Head(head []byte) error {
	if len(head) < headBytes {
		return errDamaged(uploadName, "it ends within its header")
	}
	if refersByHead(qcow2, head) {
		return block.Errorf(block.Invalid,
			"the image refers to other files, such as a backing file: make one file of it with `qemu-img convert`")
	}
	if binary.BigEndian.Uint32(head[32:]) != 0 {
		return block.Errorf(block.Invalid, "the image is encrypted: make a plain one with `qemu-img convert`")
	}
	s.isQcow2, s.diskBytes = true, int64(binary.BigEndian.Uint64(head[24:]))
	if (s.Bytes-qcow2Slack)/2 > s.diskBytes {
		return block.Errorf(block.Invalid,
			"the file is more than twice as large as the disk in it: drop its snapshots with `qemu-img convert`")
	}
	if err := needQEMU(qcow2); err != nil {
		return block.Wrap(block.Unsupported, err,
			"this gateway takes only the format raw, so use `firn volume import`. On the gateway")
	}
	return nil
}

func (s *uploadSource) interruptBy(ctx context.Context) (stop func() bool) {
	return context.AfterFunc(ctx, func() { _ = s.Close() })
}

func (s *uploadSource) errBroken(ctx context.Context, at int64) error {
	return cmp.Or(ctx.Err(), error(block.Errorf(block.Invalid,
		"the upload ended or stalled after %d of %d bytes: send it again", at, s.Bytes)))
}

// Size implements Source.
func (s *uploadSource) Size() int64 { return s.Bytes }

func (s *uploadSource) Close() error { return s.Body.Close() }

// Next implements Source.
func (s *uploadSource) Next(_ context.Context, off int64) (from, to int64, err error) {
	return off, s.Bytes, nil
}

// Load implements Source.
func (s *uploadSource) Load(ctx context.Context, p []byte, off int64) error {
	defer s.interruptBy(ctx)()
	if n, err := io.ReadFull(s.in, p); err != nil {
		return s.errBroken(ctx, off+int64(n))
	}
	if off+int64(len(p)) < s.Bytes {
		return nil
	}
	switch _, err := s.in.ReadByte(); {
	case err == nil:
		return block.Errorf(block.Invalid, "the upload has more than %d bytes: give its exact size", s.Bytes)
	case !errors.Is(err, io.EOF):
		return s.errBroken(ctx, s.Bytes)
	case s.Format == "" && !s.isQcow2 && bytes.HasPrefix(p[max(0, len(p)-headBytes):], []byte(vhdMark)):
		return errNotRaw("a vhd image")
	}
	return nil
}

// copyTo fills v. A qcow2 image cannot be read in order, so it first goes to the file spool.
func (s *uploadSource) copyTo(ctx context.Context, f *Filling, r Remote, v *api.Volume, spool string) (err error) {
	c := imageCopy{from: s, size: v.SizeBytes, progress: r.Meter(v.Name)}
	if s.isQcow2 {
		if spool, err = filepath.Abs(spool); err == nil {
			c.from, err = s.openSpooled(ctx, r, spool, c.progress)
		}
		if err == nil {
			defer c.from.Close()
			err = checkUntouched(ctx, r, v)
		}
	}
	if err == nil {
		err = f.fill(ctx, r, &c, v.Id, false)
	}
	switch {
	case err == nil:
		return nil
	case ctx.Err() != nil:
		return block.Errorf(block.Canceled, "the upload was interrupted")
	case errors.Is(err, wire.ENOSPC) && v.QuotaBytes > 0:
		return block.Errorf(block.NoSpace, "no space: raise the volume's quota, or make room on the cluster's disks")
	case errors.Is(err, wire.ENOSPC):
		return block.Errorf(block.NoSpace, "%v", noSpace(v))
	}
	return block.Errorf(block.KindOf(err), "%s", strings.ReplaceAll(err.Error(), spool, uploadName))
}

// checkUntouched fails if somebody has taken v over. While an image is spooled, its volume has no client, and looks
// like one that an interrupted import has left.
func checkUntouched(ctx context.Context, r Remote, v *api.Volume) error {
	now, err := r.Volume(ctx, v.Name)
	if errors.Is(err, block.NotFound) ||
		err == nil && (now.Id != v.Id || !now.Unfinished || now.Epoch != v.Epoch || now.SizeBytes != v.SizeBytes) {
		return block.Errorf(block.Busy,
			"volume %s was used, changed or removed during the upload, so nothing was written: send the image again",
			v.Name)
	}
	return err
}

func (s *uploadSource) openSpooled(ctx context.Context, r Remote, path string,
	progress func(done, all int64)) (Source, error) {
	out, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err == nil {
		err = cmp.Or(s.spool(ctx, out, progress), out.Close())
	}
	if vfs.IsNoSpace(err) {
		return nil, errNoSpool
	} else if err != nil {
		return nil, err
	}
	return Open(ctx, r, Input{Path: path, Format: qcow2})
}

// spool writes the body to out. A node may share the disk, so it stays below the fill at which that refuses data.
func (s *uploadSource) spool(ctx context.Context, out *os.File, progress func(done, all int64)) error {
	disk, p := vfs.NewOS(), make([]byte, pieceBytes)
	for off := int64(0); off < s.Bytes; off += pieceBytes {
		space, err := disk.Space(filepath.Dir(out.Name()))
		if err != nil {
			return err
		}
		if s.Bytes > qcow2Slack && space.FreeBytes-(s.Bytes-off) < space.TotalBytes/100*(100-api.KeepPercent) {
			return errNoSpool
		}
		p = p[:min(pieceBytes, s.Bytes-off)]
		if err := s.Load(ctx, p, off); err != nil {
			return err
		}
		if _, err := out.Write(p); err != nil {
			return err
		}
		progress(off+int64(len(p)), s.Bytes)
	}
	return nil
}
