package node

import (
	"errors"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/vfs"
)

const (
	// metadataScrubInterval is how often both copies of a device's superblock and journal are read.
	metadataScrubInterval = 10 * time.Minute
	// deviceSparePercent of a raw device is the least that is left to the index, for which nobody can make room.
	deviceSparePercent = 2
)

// rawDevice is the state of a disk that lies on a raw device.
type rawDevice struct {
	fs       vfs.RawFS // nil if the disk is a folder
	limit    int64     // the capacity that the operator has configured, or 0
	busy     bool
	scrubbed clock.Instant
}

// capacity returns how much of the device the log may fill.
func (r *rawDevice) capacity(sp vfs.Space) int64 {
	n := sp.TotalBytes - max(min(spareBytes, sp.TotalBytes*sparePercent/100), sp.TotalBytes*deviceSparePercent/100)
	if r.limit > 0 {
		return min(n, r.limit)
	}
	return n
}

// location returns where the disk is now. After a device has changed its name, the configured one may lead an
// operator to a healthy disk.
func (d *disk) location() string {
	if m := vfs.MountOf(d.node.cfg.FS, d.cfg.Dir); m != nil && m.Moved != "" {
		return m.Moved
	}
	return d.cfg.Dir
}

// locate adds the location to an error that has another name for the disk.
func (d *disk) locate(err error) error {
	if at := d.location(); at != d.cfg.Dir {
		return block.Wrap(block.KindOf(err), err, "the device is now %s, not %s", at, d.cfg.Dir)
	}
	return err
}

// maintainDevice mends the metadata of a raw device, and lets the log grow with it.
func (d *disk) maintainDevice(now clock.Instant) {
	r, dir := &d.device, d.cfg.Dir
	if r.fs == nil || r.busy {
		return
	}
	scrub := now.Sub(r.scrubbed) >= min(metadataScrubInterval, d.node.cfg.Pace.ScrubTime)
	if r.busy = true; scrub {
		r.scrubbed = now
	}
	var sp vfs.Space
	var mended int
	var err error
	d.aside(loop.DiskRead, func() {
		if mended, err = r.fs.Maintain(scrub); err == nil {
			sp, err = r.fs.Space(dir)
		}
	}, func() {
		if r.busy = false; mended > 0 {
			d.corrupt += uint64(mended)
			d.logger().Warn("the device's superblock or journal was damaged, and is mended", "blocks", mended)
		}
		switch {
		case d.failed != nil || d.node.stopping:
		case errors.Is(err, vfs.ErrSync):
			d.fail(err)
		case err == nil && r.capacity(sp) > d.cfg.CapacityBytes:
			d.cfg.CapacityBytes, d.free = r.capacity(sp), sp.FreeBytes
			d.log.Grow(d.cfg.CapacityBytes)
			d.logger().Info("the device has grown", "bytes", d.size())
			d.node.register.update()
		}
	})
}
