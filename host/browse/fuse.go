package browse

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
)

// This file serves a FUSE file system whose root is a single file. include/uapi/linux/fuse.h defines the protocol.
//
// This process must never open such a file, or mount what is in it: a thread that waits for its own process can keep
// that from dying. Child processes do both.

const (
	fuseGetattr     = 3
	fuseForget      = 2
	fuseOpen        = 14
	fuseRead        = 15
	fuseWrite       = 16
	fuseStatfs      = 17
	fuseRelease     = 18
	fuseInit        = 26
	fuseInterrupt   = 36
	fuseBatchForget = 42

	fuseMajor, fuseMinor = 7, 28
	fuseMaxPages         = 1 << 22 // a flag of fuseInit
	fuseDirectIO         = 1       // a flag of fuseOpen: the loop device above has a cache already

	fuseRequestHead = 40
	fuseReplyHead   = 16
	fuseTransfer    = 40 // the arguments of a read or write
	// fuseMaxBytes is the longest read or write, and fuseWorkers how many of them run at once for one file.
	fuseMaxBytes = 1 << 20
	fuseWorkers  = 4
)

// section is a range of a disk.
type section struct {
	disk interface {
		io.ReaderAt
		io.WriterAt
	}
	off, bytes int64
}

// imageFiles shows sections as files.
type imageFiles struct {
	connections []*os.File
	// serving ends when each file is unmounted, and no longer open.
	serving sync.WaitGroup
}

// add creates a file at path, and mounts s on it. Only root can open it.
func (f *imageFiles) add(path string, s section) error {
	if err := os.WriteFile(path, nil, 0o600); err != nil {
		return err
	}
	fd, err := unix.Open("/dev/fuse", unix.O_RDWR|unix.O_CLOEXEC|unix.O_NONBLOCK, 0)
	if err == nil {
		options := fmt.Sprintf("fd=%d,rootmode=%o,user_id=0,group_id=0,allow_other,default_permissions,max_read=%d",
			fd, unix.S_IFREG, fuseMaxBytes)
		if err = unix.Mount("firn-backup", path, "fuse.firn", mountFlags, options); err != nil {
			unix.Close(fd)
		}
	}
	if err != nil {
		return block.Wrap(block.Unsupported, err,
			"mounting a backup needs /dev/fuse and the right to mount: run `modprobe fuse`, or use `firn backup serve`")
	}
	conn := os.NewFile(uintptr(fd), "/dev/fuse") // it can be polled only once it is mounted
	f.connections = append(f.connections, conn)
	for range fuseWorkers {
		f.serving.Go(func() { s.serve(conn) })
	}
	return nil
}

// close makes all further requests fail.
func (f *imageFiles) close() {
	for _, conn := range f.connections {
		conn.Close()
	}
	f.serving.Wait()
}

func (s section) serve(conn *os.File) {
	in, out := make([]byte, fuseMaxBytes+block.Size), make([]byte, fuseReplyHead+fuseMaxBytes)
	for {
		n, err := conn.Read(in)
		if err == nil {
			if reply := s.reply(in[:n], out); reply != nil {
				_, err = conn.Write(reply)
			}
		}
		if err != nil && !errors.Is(err, unix.ENOENT) { // ENOENT: the request was interrupted
			conn.Close()
			return
		}
	}
}

// reply builds the reply to a request in out. It returns nil if the request gets none.
func (s section) reply(request, out []byte) []byte {
	ne := binary.NativeEndian
	if len(request) < fuseRequestHead {
		return nil
	}
	var n int
	var errno unix.Errno
	body := out[fuseReplyHead:]
	sized := func(bytes int) { n = bytes; clear(body[:n]) }
	switch op := ne.Uint32(request[4:]); op {
	case fuseForget, fuseBatchForget, fuseInterrupt:
		return nil
	case fuseInit:
		sized(64)
		ne.PutUint32(body, fuseMajor)
		ne.PutUint32(body[4:], fuseMinor)
		ne.PutUint32(body[12:], fuseMaxPages)
		ne.PutUint32(body[20:], fuseMaxBytes)
		ne.PutUint16(body[28:], uint16(fuseMaxBytes/os.Getpagesize()))
	case fuseGetattr:
		sized(104)
		ne.PutUint64(body, 3600)   // valid for that many seconds
		ne.PutUint64(body[16:], 1) // inode
		ne.PutUint64(body[24:], uint64(s.bytes))
		ne.PutUint64(body[32:], uint64(s.bytes/sectorBytes))
		ne.PutUint32(body[76:], unix.S_IFREG|0o600)
		ne.PutUint32(body[80:], 1) // links
	case fuseOpen:
		sized(16)
		ne.PutUint32(body[8:], fuseDirectIO)
	case fuseStatfs:
		sized(80)
		ne.PutUint32(body[40:], block.Size)
	case fuseRead, fuseWrite:
		n, errno = s.transfer(op, request[fuseRequestHead:], body)
	case fuseRelease:
	default:
		errno = unix.ENOSYS // for a flush or sync, the kernel takes that as success
	}
	ne.PutUint32(out, uint32(fuseReplyHead+n))
	ne.PutUint32(out[4:], uint32(-int32(errno)))
	copy(out[8:], request[8:16])
	return out[:fuseReplyHead+n]
}

// transfer carries out a read or write, and returns how much of body is its reply.
func (s section) transfer(op uint32, args, body []byte) (int, unix.Errno) {
	ne := binary.NativeEndian
	if len(args) < fuseTransfer || ne.Uint32(args[16:]) > fuseMaxBytes {
		return 0, unix.EINVAL
	}
	off := int64(min(ne.Uint64(args[8:]), uint64(s.bytes)))
	n := int(min(int64(ne.Uint32(args[16:])), s.bytes-off))
	if op == fuseRead {
		if _, err := s.disk.ReadAt(body[:n], s.off+off); err != nil {
			return 0, unix.EIO
		}
		return n, 0
	}
	if len(args[fuseTransfer:]) != n {
		return 0, unix.ENOSPC
	}
	if _, err := s.disk.WriteAt(args[fuseTransfer:], s.off+off); err != nil {
		return 0, unix.EIO
	}
	clear(body[:8])
	ne.PutUint32(body, uint32(n))
	return 8, 0
}
