package seglog

import (
	"bytes"
	"encoding/json"
	"fmt"
	"path"
	"strconv"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

// Superblock identifies a disk's folder. Format writes it once.
type Superblock struct {
	Cluster block.ClusterID
	Disk    block.DiskID
	Node    block.NodeID
	// SegmentBytes is the size of each segment, a multiple of 4 KiB.
	SegmentBytes int64
	// Created is a date, for people only.
	Created string
}

const (
	diskFormat         = 1
	superblockName     = "disk.json"
	logDir             = "log"
	maxSuperblockBytes = 64 << 10
	minSegmentBytes    = 128 << 10
)

// superblockFile is the stored form of a Superblock: one line of JSON, followed by the CRC32C of
// that line with its line feed, in hexadecimal.
type superblockFile struct {
	Format       int    `json:"format"`
	Cluster      string `json:"cluster"`
	Disk         string `json:"disk"`
	Node         uint32 `json:"node"`
	SegmentBytes int64  `json:"segment_bytes"`
	Created      string `json:"created"`
}

func encodeSuperblock(sb Superblock) ([]byte, error) {
	p, err := json.Marshal(superblockFile{Format: diskFormat, Cluster: sb.Cluster.String(), Disk: sb.Disk.String(),
		Node: uint32(sb.Node), SegmentBytes: sb.SegmentBytes, Created: sb.Created})
	if err != nil {
		return nil, fmt.Errorf("encode a superblock: %w", err)
	}
	p = append(p, '\n')
	return fmt.Appendf(p, "%08x\n", block.CRC(p)), nil
}

func decodeSuperblock(p []byte) (sb Superblock, err error) {
	line, crc, ok := bytes.Cut(p, []byte("\n"))
	want, perr := strconv.ParseUint(string(bytes.TrimSuffix(crc, []byte("\n"))), 16, 32)
	if !ok || perr != nil || block.CRC(p[:len(line)+1]) != uint32(want) {
		return sb, block.Errorf(block.Corrupt,
			"disk.json fails its checksum: put it back from a copy, or replace the disk, and its replicas are filled from others; nothing on it was changed")
	}
	var f superblockFile
	if err := json.Unmarshal(line, &f); err != nil {
		return sb, block.Wrap(block.Corrupt, err, "the superblock cannot be read")
	}
	if f.Format != diskFormat {
		return sb, block.Errorf(block.Unsupported,
			"the disk has format %d, this build knows %d: start the build of Firn that wrote it, or a newer one; nothing on it was changed",
			f.Format, diskFormat)
	}
	cluster, err := block.ParseUUID(f.Cluster)
	if err != nil {
		return sb, block.Wrap(block.Corrupt, err, "the superblock's cluster")
	}
	disk, err := block.ParseUUID(f.Disk)
	if err != nil {
		return sb, block.Wrap(block.Corrupt, err, "the superblock's disk")
	}
	sb = Superblock{Cluster: cluster, Disk: disk, Node: block.NodeID(f.Node), SegmentBytes: f.SegmentBytes,
		Created: f.Created}
	return sb, checkSegmentBytes(sb.SegmentBytes)
}

func checkSegmentBytes(n int64) error {
	if n < minSegmentBytes || n > MaxSegmentBytes || n%block.Size != 0 {
		return block.Errorf(block.Invalid, "segments of %d bytes: they are multiples of 4 KiB from %d to %d", n,
			minSegmentBytes, MaxSegmentBytes)
	}
	return nil
}

// Format makes dir a disk's folder, durably and atomically: an interrupted call leaves only a
// temporary file (vfs.IsTemp). It fails with kind Exists if dir already is a disk's folder. The
// caller holds the folder's lock (vfs.Lock) during the call and while a Log is open.
func Format(fs vfs.FS, dir string, sb Superblock) error {
	if err := checkSegmentBytes(sb.SegmentBytes); err != nil {
		return err
	}
	name := path.Join(dir, superblockName)
	if _, err := fs.Stat(name); err == nil {
		return block.Errorf(block.Exists, "%s is a disk's folder already", dir)
	} else if block.KindOf(err) != block.NotFound {
		return err
	}
	if err := fs.MkdirAll(dir); err != nil {
		return err
	}
	p, err := encodeSuperblock(sb)
	if err != nil {
		return err
	}
	return vfs.WriteFileAtomic(fs, name, p)
}

// Load reads the superblock from a disk's folder. Errors are of kind NotFound (never formatted),
// Corrupt or Unsupported.
func Load(fs vfs.FS, dir string) (Superblock, error) {
	p, err := vfs.ReadFile(fs, path.Join(dir, superblockName), maxSuperblockBytes)
	if err != nil {
		return Superblock{}, err
	}
	sb, err := decodeSuperblock(p)
	if err != nil {
		return sb, block.Wrap(block.KindOf(err), err, "disk folder %s", dir)
	}
	return sb, nil
}

// failedName is the mark inside the folder of a failed disk. A second mark is stored beside the
// folder, because the disk itself may no longer accept writes.
const failedName = "failed"

func failedBeside(fs vfs.FS, dir string) string { return vfs.Beside(fs, dir) + ".failed" }

// MarkFailed records that the disk must never be used again (L8). It writes a mark beside the
// disk's folder and, if possible, one inside. No restart clears them.
func MarkFailed(fs vfs.FS, dir string, sb Superblock, reason string) error {
	text := []byte(sb.Disk.String() + "\n" + reason + "\n")
	err := vfs.WriteFileAtomic(fs, failedBeside(fs, dir), text)
	if inside := vfs.WriteFileAtomic(fs, path.Join(dir, failedName), text); err != nil && inside == nil {
		return nil
	}
	return err
}

// FailedReason reports whether the disk is marked as failed, and why. It ignores a mark that names
// another disk, so that a new disk in the same place can be used.
func FailedReason(fs vfs.FS, dir string, sb Superblock) (reason string, failed bool, err error) {
	return readFailed(fs, sb, failedBeside(fs, dir), path.Join(dir, failedName))
}

// FailedInside is like FailedReason, but reads only the mark on the disk itself.
func FailedInside(fs vfs.FS, dir string, sb Superblock) (reason string, failed bool, err error) {
	return readFailed(fs, sb, path.Join(dir, failedName))
}

func readFailed(fs vfs.FS, sb Superblock, marks ...string) (reason string, failed bool, err error) {
	for _, name := range marks {
		p, err := vfs.ReadFile(fs, name, maxSuperblockBytes)
		if err != nil {
			if block.KindOf(err) == block.NotFound {
				continue
			}
			return "", false, err
		}
		id, why, _ := bytes.Cut(p, []byte("\n"))
		if string(id) == sb.Disk.String() {
			return string(bytes.TrimSpace(why)), true, nil
		}
	}
	return "", false, nil
}

// besideName returns the path of a note, next to a disk's folder, that names the disk. The note shows
// that a disk was there even if the folder is gone or empty.
func besideName(dir string) string { return path.Clean(dir) + ".disk" }

// mountedLine is in the note if the folder was a mount point.
const mountedLine = "mounted"

// Note describes the last disk that a folder held. It is stored beside the folder.
type Note struct {
	Disk block.DiskID
	// Mounted means that the folder was a mount point.
	Mounted bool
}

// Remember durably stores a note beside a disk's folder.
func Remember(fs vfs.FS, dir string, n Note) error {
	if was, ok := Remembered(fs, dir); ok && was == n {
		return nil
	}
	text := n.Disk.String() + "\n"
	if n.Mounted {
		text += mountedLine + "\n"
	}
	return vfs.WriteFileAtomic(fs, besideName(dir), []byte(text))
}

// Remembered returns the note beside a folder. ok is false if there is none, or if it cannot be
// read.
func Remembered(fs vfs.FS, dir string) (n Note, ok bool) {
	p, err := vfs.ReadFile(fs, besideName(dir), maxSuperblockBytes)
	if err != nil {
		return n, false
	}
	id, rest, _ := bytes.Cut(p, []byte("\n"))
	n.Disk, err = block.ParseUUID(string(id))
	n.Mounted = string(bytes.TrimSpace(rest)) == mountedLine
	return n, err == nil
}

// Conceal keeps other users of the machine from the segments of the disk in dir.
func Conceal(fs vfs.FS, dir string) error { return vfs.Conceal(fs, path.Join(dir, logDir)) }

// Erase deletes the log of a disk that nobody has open, and the named files of its user. The superblock goes last, so
// that an interrupted call can be repeated.
func Erase(fs vfs.FS, dir string, others ...string) error {
	for _, name := range append(others, logDir, failedName, vfs.ReserveName) {
		if err := fs.RemoveAll(path.Join(dir, name)); err != nil {
			return err
		}
	}
	if err := fs.SyncDir(dir); err != nil {
		return err
	}
	if err := fs.Remove(path.Join(dir, superblockName)); err != nil {
		return err
	}
	return fs.SyncDir(dir)
}
