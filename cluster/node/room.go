package node

import (
	"cmp"
	"fmt"
	"path"
	"strconv"
	"strings"

	"firn.io/firn/internal/vfs"
)

const (
	// roomName is the file that keeps disk.fullSize. Without it, a disk that starts in a full file system would pass
	// for a small one that its own data have filled.
	roomName     = "room"
	maxRoomBytes = 64
	// deprivedPercent: a disk that can have less of its full size has lost the rest to other programs. The margin is
	// for Firn's own files beside the log.
	deprivedPercent = 90
)

func encodeRoom(bytes int64) []byte {
	p := fmt.Appendf(nil, "%d\n", bytes)
	return append(p, sumLine(p)...)
}

// decodeRoom returns 0 for a damaged file.
func decodeRoom(p []byte) int64 {
	text, damage := checkSum(roomName, p)
	bytes, err := strconv.ParseInt(strings.TrimSpace(text), 10, 64)
	if cmp.Or(damage, err) != nil {
		return 0
	}
	return max(0, bytes)
}

// rememberRoom sets the full size to the most room that any start has found, up to limit. It blocks.
func (d *disk) rememberRoom(found, limit int64) error {
	fs, name := d.node.cfg.FS, path.Join(d.cfg.Dir, roomName)
	p, _ := vfs.ReadFile(fs, name, maxRoomBytes) // what was found takes its place
	was := decodeRoom(p)
	d.fullSize = min(max(was, found), limit) / d.sb.SegmentBytes * d.sb.SegmentBytes
	if d.fullSize == was {
		return nil
	}
	if err := vfs.WriteFileAtomic(fs, name, encodeRoom(d.fullSize)); err != nil && !vfs.IsNoSpace(err) {
		return err
	}
	return nil
}

// regrow gives a disk the room back that other programs held when it sized itself.
func (d *disk) regrow() {
	sp := d.log.Space()
	size := min(d.fullSize, sp.FileBytes+(d.free+d.reserve.Held()-d.spare)/int64(max(1, d.cfg.Sharing)))
	if size > d.cfg.CapacityBytes && size >= sp.TotalBytes+d.sb.SegmentBytes {
		d.cfg.CapacityBytes = size
		d.log.Grow(size)
		d.node.register.update()
	}
}

// obtainable returns how many bytes of segments the log has, or can still get.
func (d *disk) obtainable() int64 {
	sp, free := d.log.Space(), d.free
	if sp.Refused { // free may be outdated, or beyond a quota
		free = min(free, d.sb.SegmentBytes)
	}
	return min(sp.TotalBytes, sp.FileBytes+free)
}

// fits reports whether a log of that size holds so many bytes without slowing writes.
func (d *disk) fits(bytes, size int64) bool {
	return bytes*100 < (size-reserveSegments*d.sb.SegmentBytes)*slowPercent
}

// deprived reports whether the file system denies the disk room in which its data would fit. It is false for a disk
// that the cluster's own data fill, and for a raw device.
func (d *disk) deprived() bool {
	return d.fits(d.log.Space().LiveBytes, d.fullSize) &&
		(d.unwritable() || d.obtainable()*100 < d.fullSize*deprivedPercent)
}

func (d *disk) unwritable() bool { return d.reserve.Short() || d.log.Roomless() }

// cramped reports whether a deprived disk is left with too little for its data and a log of full length.
func (d *disk) cramped() bool {
	return d.deprived() && (d.unwritable() || !d.fits(d.lasting()+d.logCap(), d.obtainable()))
}

// starved reports whether a cramped disk has reached the end of its room, and so holds up writes.
func (d *disk) starved() bool {
	sp := d.log.Space()
	return d.cramped() && (d.unwritable() || sp.Refused || sp.FileBytes >= sp.TotalBytes || d.crowded())
}
