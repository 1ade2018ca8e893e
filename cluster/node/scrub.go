package node

import (
	"encoding/json"
	"path"

	"firn.io/firn/cluster/node/maintenance"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/vfs"
)

// The state of scrubbing is a file beside the disk's log, so a restored etcd cannot bring back an old order.
const (
	scrubName     = "scrub"
	scrubFormat   = 1
	maxScrubBytes = 4 << 10
)

type scrubFile struct {
	Format int `json:"format"`
	maintenance.ScrubRecord
}

func encodeScrub(r maintenance.ScrubRecord) []byte {
	p, _ := json.Marshal(scrubFile{scrubFormat, r}) // numbers and flags always encode
	p = append(p, '\n')
	return append(p, sumLine(p)...)
}

func decodeScrub(p []byte) (none maintenance.ScrubRecord, err error) {
	text, err := checkSum(scrubName, p)
	if err != nil {
		return none, err
	}
	var f scrubFile
	if err := json.Unmarshal([]byte(text), &f); err != nil {
		return none, block.Wrap(block.Corrupt, err, "%s", scrubName)
	}
	if f.Format != scrubFormat {
		return none, block.Errorf(block.Unsupported, "%s has format %d, this build knows %d", scrubName, f.Format,
			scrubFormat)
	}
	return f.ScrubRecord, nil
}

// loadScrub lets scrubbing go on where it was. It blocks.
func (d *disk) loadScrub() {
	var r maintenance.ScrubRecord
	p, err := vfs.ReadFile(d.node.cfg.FS, path.Join(d.cfg.Dir, scrubName), maxScrubBytes)
	if err == nil {
		r, err = decodeScrub(p)
	}
	if err != nil && block.KindOf(err) != block.NotFound {
		d.logger().Warn("cannot read the state of scrubbing; it begins anew, and is not paused", "err", err)
	}
	d.scrubber.Restore(r)
}

func (d maintenanceDisk) SaveScrub(r maintenance.ScrubRecord, done func(error)) {
	if d.failed != nil {
		done(d.failed)
		return
	}
	fs, name := d.node.cfg.FS, path.Join(d.cfg.Dir, scrubName)
	var err error
	d.work(loop.DiskWrite, func() { err = vfs.WriteFileAtomic(fs, name, encodeScrub(r)) }, func() { done(err) })
}

func (d maintenanceDisk) Date() int64 {
	if d.node.cfg.Date == nil {
		return 0
	}
	return d.node.cfg.Date() / 1000
}

// serveScrub answers a wire.ReqScrub. It leaves out disks that are not in use.
func (n *Node) serveScrub(q *wire.Request) wire.Response {
	order, only := wire.ScrubOrder(q.Count), block.DiskID(q.Volume)
	if order > wire.ScrubResume {
		return wire.Response{Status: wire.StatusInvalid, Text: "this build does not know that order"}
	}
	var disks []wire.DiskScrub
	for _, d := range n.disks {
		if d.failed == nil && (q.Volume.IsZero() || d.id == only) {
			report := d.scrubber.Order(order)
			report.Disk, report.Lost = d.id, int64(d.blockRepairer.Lost())
			disks = append(disks, report)
		}
	}
	return wire.Response{Status: wire.StatusOK, Health: wire.AppendScrubs(nil, disks)}
}
