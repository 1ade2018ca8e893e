package node

import "time"

// hangAfter is how long a disk may take for one write of its log before it is reported as absent. The
// coordinator then treats it like any absent disk: it waits for a while, and then replaces the disk's
// replicas. This node takes no irreversible action, since the disk may recover intact.
const hangAfter = 5 * time.Second

// hangDetector watches the writes of a disk's log.
type hangDetector struct {
	write uint64 // the number of the write in progress at the last check
	turns int    // number of upkeep ticks for which that write has been in progress
	out   bool   // the write has exceeded hangAfter, so the disk counts as hung
}

// watchWrites determines whether the disk hangs. It counts upkeep ticks instead of reading the clock, so that
// a pause of the whole process is not mistaken for a hang.
func (d *disk) watchWrites() {
	h, n := &d.hang, d.node
	if write := d.log.Writing(); write == 0 || write != h.write {
		h.write, h.turns = write, 0
	} else {
		h.turns++
	}
	out := time.Duration(h.turns)*n.cfg.Pace.Maintenance >= hangAfter
	if out == h.out {
		return
	}
	h.out = out
	if out {
		d.logger().Warn("the disk hangs: if it takes no write soon, its replicas are recreated on other disks",
			"waited", hangAfter)
	} else {
		d.logger().Info("the disk takes writes again")
		for _, id := range sortedKeys(n.tasks.groups) {
			n.tasks.follow(id) // carry out orders that arrived in the meantime
		}
	}
	n.register.update()
}

// usable reports whether orders for the disk can be carried out now.
func (d *disk) usable() bool { return d.failed == nil && !d.hang.out }
