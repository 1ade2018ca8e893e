package node

import (
	"encoding/binary"
	"slices"
	"time"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/node/cold"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// Watermarks of a disk, in percent of its room (S7). The fill level is live data plus the space that
// the logs claim.
const (
	// tierPercent: if there is an object store, the oldest data become cold before they are due by age.
	// Unlike the other watermarks, tierPercent ignores space that truncating the logs would free (see
	// diskSpace.lasting).
	tierPercent = 65
	// collectPercent: collection becomes costly. Defragmentation stops, and the operator is told.
	collectPercent = 75
	// slowPercent: writes are delayed, by up to maxDelay at keepPercent.
	slowPercent = 85
	// keepPercent: writes that need new space are refused as described below. Overwrites continue.
	// They take space too, until a checkpoint and collection free the old blocks; the range up to
	// refusePercent is reserved for overwrites.
	keepPercent = 90
	// refusePercent: all writes are refused as busy, and retried. Reads, trims and recovery
	// continue. If a disk stays full for refuseAfter, writes fail for lack of space. If the disk is
	// full of log entries, which the next checkpoints release, writes fail only after
	// refuseAfterLog: overwriting a volume that fits must not cause errors, however slow the disk
	// is. refuseAfterLog also applies while gateways might still free space by emptying the trash or
	// removing snapshots.
	// Clients give up after 30 s.
	refusePercent  = 93
	refuseAfter    = 5 * time.Second
	refuseAfterLog = 25 * time.Second
	// maxDelay is the delay of each write from keepPercent on.
	maxDelay = 50 * time.Millisecond
	// maxDelayedBytes bounds the payloads of delayed writes. Further writes are refused as busy.
	maxDelayedBytes = 64 << 20
	// spaceInterval is how often nodes report to each other how full their disks are.
	spaceInterval = 500 * time.Millisecond
	// spaceStale is the age at which a report no longer causes refusals, because its node is
	// probably down. Once that node is back, its reports include the writes that it missed.
	spaceStale = 3 * time.Second
	// maxSpaceDisks bounds the disks in one message.
	maxSpaceDisks = 256
)

// diskSpace is the last report of one disk.
type diskSpace struct {
	disk        block.DiskID
	size, taken int64 // bytes
	// lasting is how many bytes would still be taken if the log were as short as possible.
	lasting int64
	// starved: see disk.starved. out means that the disk takes no part in replicated groups.
	starved, out bool
	at           clock.Instant
}

// spaceGuard decides whether there is room for a write before it is proposed (S7), from the reports of
// the disks of all replicas and the bytes in flight. A write is never refused for lack of room when it is applied.
//
// A disk without a recent report counts as empty. That is safe: no follower refuses an entry that
// was accepted, and a full follower reports within spaceInterval.
type spaceGuard struct {
	node  *Node
	known map[block.DiskID]diskSpace
	// fullFrom holds, for each disk and watermark, the time since which the disk has stayed at or above the
	// watermark. The time is reset whenever moving data to the object store frees space on the disk.
	fullFrom map[watermark]clock.Instant
	// spareUntil is the time until which space may still be freed without an operator: gateways may empty the
	// trash or remove snapshots, and the space of earlier removals may still be being reclaimed.
	spareUntil clock.Instant
	quotas     *quotaGuard
}

// watermark is a watermark of a disk at which writes are refused.
type watermark struct {
	disk    block.DiskID
	percent int64
}

func newSpace(n *Node) *spaceGuard {
	return &spaceGuard{node: n, known: make(map[block.DiskID]diskSpace), fullFrom: make(map[watermark]clock.Instant),
		quotas: newQuotas(n)}
}

// tick updates the reports of this node's disks and sends them to the other nodes.
func (s *spaceGuard) tick() {
	n := s.node
	if n.stopping {
		return
	}
	n.loop.After(spaceInterval, s.tick)
	s.quotas.count()
	if len(n.catalog.trash) > 0 || len(s.fullFrom) > 0 && s.snapshotsTakeSpace() {
		s.spareUntil = n.loop.Now().Add(refuseAfterLog)
	}
	var own []diskSpace
	for _, d := range n.disks {
		if d.failed == nil {
			ds := diskSpace{disk: d.id, size: d.freeSpace(), taken: d.taken(), lasting: d.lasting(),
				starved: d.starved()}
			s.reported(ds)
			own = append(own, d.reportSpace(ds))
			if d.suspension.on {
				d.followSuspension()
			}
		}
	}
	if len(own) == 0 {
		return
	}
	for _, p := range n.peers.listed() {
		p.Send(transport.Control, transport.Message{Type: transport.TypeSpace, Header: appendSpace(nil, own)})
	}
}

// snapshotsTakeSpace reports whether this node holds data that only snapshots use. A gateway may free that
// space by removing a snapshot. The node cannot tell whether it will, because only gateways know which
// snapshots may be removed.
func (s *spaceGuard) snapshotsTakeSpace() bool {
	return slices.ContainsFunc(s.node.sorted(), func(rep *replica) bool {
		return slices.ContainsFunc(rep.state.Volumes(),
			func(v block.VolumeID) bool { return rep.state.SnapshotUsage(v) > 0 })
	})
}

func (s *spaceGuard) receive(header []byte) {
	disks, err := decodeSpace(header)
	if err != nil {
		return
	}
	for _, d := range disks {
		if s.node.diskOf(d.disk) == nil {
			s.reported(d)
		}
	}
}

func (s *spaceGuard) reported(d diskSpace) {
	d.at = s.node.loop.Now()
	relieved := d.lasting < s.known[d.disk].lasting && s.node.tier.Relieves(d.at)
	_, followed := s.recent(d.disk, d.at)
	s.known[d.disk] = d
	for _, own := range s.node.disks {
		delete(own.writes.since, d.disk)
	}
	for _, percent := range [...]int64{keepPercent, refusePercent} {
		m := watermark{d.disk, percent}
		if relieved || !followed || d.taken*100 < d.size*percent {
			delete(s.fullFrom, m)
		}
		if _, ok := s.fullFrom[m]; !ok && d.taken*100 >= d.size*percent {
			s.fullFrom[m] = d.at
		}
	}
}

// recent returns the report of a disk, unless it is stale or the disk is out of its groups.
func (s *spaceGuard) recent(d block.DiskID, now clock.Instant) (diskSpace, bool) {
	k, ok := s.known[d]
	return k, ok && !k.out && now.Sub(k.at) < spaceStale
}

// fillOf returns how full a disk of rep's group is, in percent of its room, including writes in
// flight.
func (s *spaceGuard) fillOf(rep *replica, d block.DiskID) float64 {
	k, ok := s.recent(d, rep.disk.loop.Now())
	switch {
	case !ok:
		return 0
	case k.size <= 0:
		return 100
	}
	own := &rep.disk.writes
	return 100 * float64(k.taken+own.inflight[d]+own.since[d]) / float64(k.size)
}

// fill returns the fill level of the fullest disk of rep's group.
func (s *spaceGuard) fill(rep *replica) float64 {
	worst := 0.0
	for _, d := range s.node.tasks.disksOf(rep) {
		worst = max(worst, s.fillOf(rep, d))
	}
	return worst
}

// wantsTier reports whether a disk of rep's group is so full that its oldest data should become
// cold.
func (s *spaceGuard) wantsTier(rep *replica) bool {
	return slices.ContainsFunc(s.node.tasks.disksOf(rep), func(d block.DiskID) bool {
		k, ok := s.recent(d, s.node.loop.Now())
		return ok && k.lasting*100 >= k.size*tierPercent
	})
}

// refusal returns the status for a write of rep's group that is subject to the given watermark: 0
// if there is room, StatusBusy if the shortage may pass by itself, and StatusNoSpace if a disk has
// been above the watermark for too long.
func (s *spaceGuard) refusal(rep *replica, percent int64) wire.Status {
	var st wire.Status
	now := rep.disk.loop.Now()
	for _, d := range s.node.tasks.disksOf(rep) {
		if s.fillOf(rep, d) < float64(percent) {
			continue
		}
		patience, full := refuseAfterLog, percent
		if percent == refusePercent {
			full = 100 // new data stop at keepPercent, so only log entries can fill the rest
		}
		if k := s.known[d]; k.lasting*100 >= k.size*full && !s.node.tier.Relieves(now) && now >= s.spareUntil {
			patience = refuseAfter
			if s.node.tier.Works() {
				patience = cold.ReclaimLasts // by then, the data on the disk are old enough to become cold
			}
		}
		if from, ok := s.fullFrom[watermark{d, percent}]; ok && now.Sub(from) >= patience &&
			!(s.known[d].starved && s.fewStarve(rep)) {
			return wire.StatusNoSpace
		}
		st = wire.StatusBusy
	}
	return st
}

// fewStarve reports whether most disks of rep's group neither starve nor are out. The others are suspended once
// that majority is up.
func (s *spaceGuard) fewStarve(rep *replica) bool {
	disks, starved := s.node.tasks.disksOf(rep), 0
	for _, d := range disks {
		if k := s.known[d]; k.starved || k.out {
			starved++
		}
	}
	return 2*starved < len(disks)
}

// admit proposes a write if there is room for it. Otherwise it refuses the write.
func (s *spaceGuard) admit(o *requestOp, p *payload.Buf) {
	v := o.req.Command.Volume
	if st := s.refusal(o.rep, refusePercent); st != 0 {
		s.refuse(o, p, st, "")
		return
	}
	if st := s.quotas.refusal(o.rep, v); st != 0 {
		s.overwrite(o, p, st, s.quotas.reason(o.rep, v), s.refusal(o.rep, keepPercent) != 0)
	} else if st := s.refusal(o.rep, keepPercent); st != 0 {
		s.overwrite(o, p, st, "", true)
	} else {
		s.node.replicate(o, p)
	}
}

func (s *spaceGuard) refuse(o *requestOp, p *payload.Buf, st wire.Status, why string) {
	if st == wire.StatusNoSpace {
		o.counters().NoSpace++
	}
	p.Release()
	o.refuse(st, why)
}

// overwrite proposes a write if all of its blocks already have data, on the disks or in the object
// store. Otherwise it refuses the write. If the argument frees is true, the write must also free its old
// blocks, so it is refused if a snapshot keeps any of them.
func (s *spaceGuard) overwrite(o *requestOp, p *payload.Buf, st wire.Status, why string, frees bool) {
	d, cmd, bytes := o.rep.disk, &o.req.Command, int64(p.Len())
	if d.delayed > 0 && d.delayed+bytes > maxDelayedBytes {
		s.refuse(o, p, wire.StatusBusy, "")
		return
	}
	if cmd.Count == 0 || int(cmd.Block)+int(cmd.Count) > block.BlocksPerChunk {
		s.node.replicate(o, p) // apply will refuse it
		return
	}
	l := o.rep.state.Lookup(index.Query{Volume: cmd.Volume, Generation: block.GenerationLatest, Chunk: cmd.Chunk,
		Block: cmd.Block, Count: cmd.Count})
	var err error
	loaded := func() {
		fresh := err != nil || slices.ContainsFunc(l.Runs(), func(r index.Run) bool {
			return r.State != block.Data || frees && o.rep.state.Keeps(cmd.Volume, r.Generation, cmd.Generation)
		})
		l.Release()
		if fresh {
			s.refuse(o, p, st, why)
			return
		}
		s.node.replicate(o, p)
	}
	if !l.Pending() {
		loaded()
		return
	}
	d.delayed += bytes
	d.serve(loop.DiskRead, func() { err = l.Load() }, func() {
		d.delayed -= bytes
		loaded()
	})
}

// delay returns how long a write waits before it is proposed.
func (s *spaceGuard) delay(rep *replica) time.Duration {
	over := s.fill(rep) - slowPercent
	if over <= 0 {
		return 0
	}
	return time.Duration(min(1, over/(keepPercent-slowPercent)) * float64(maxDelay))
}

// proposedBytes tracks the payload bytes proposed by the leaders on one disk. It keeps a separate count
// for each disk that stores those bytes.
type proposedBytes struct {
	inflight map[block.DiskID]int64 // of unfinished proposals
	since    map[block.DiskID]int64 // of proposals finished since the destination disk's last report
}

// began counts a write of rep's group as in flight, and returns the disks that store it. The caller
// passes them to wrote.
func (s *spaceGuard) began(rep *replica, v block.VolumeID, bytes int) []block.DiskID {
	s.quotas.admitted(v, bytes)
	disks := s.node.tasks.disksOf(rep)
	w := &rep.disk.writes
	if w.inflight == nil {
		w.inflight, w.since = make(map[block.DiskID]int64), make(map[block.DiskID]int64)
	}
	for _, d := range disks {
		w.inflight[d] += int64(bytes)
	}
	return disks
}

// wrote records that a write counted by spaceGuard.began has ended. Its bytes move from
// proposedBytes.inflight to proposedBytes.since.
func (d *disk) wrote(disks []block.DiskID, bytes int) {
	for _, id := range disks {
		d.writes.inflight[id] -= int64(bytes)
		d.writes.since[id] += int64(bytes)
	}
}

// The header of TypeSpace has a version, the number of disks (16 bits), and for each disk its id,
// size, taken bytes and lasting bytes. Numbers are little-endian. Lasting bytes are whole blocks, and their lowest
// bits carry flags, which older builds take for a few bytes more.
const (
	spaceVersion = 2
	spaceHead    = 3
	spaceDisk    = 16 + 8 + 8 + 8

	spaceStarved, spaceOut = 1, 2
	// outBytes is the reported size of a disk that is out, so that older builds find it empty.
	outBytes = 1 << 50
)

func appendSpace(dst []byte, disks []diskSpace) []byte {
	disks = disks[:min(len(disks), maxSpaceDisks)]
	dst = append(dst, spaceVersion)
	dst = binary.LittleEndian.AppendUint16(dst, uint16(len(disks)))
	for _, d := range disks {
		dst = append(dst, d.disk[:]...)
		dst = binary.LittleEndian.AppendUint64(dst, uint64(d.size))
		dst = binary.LittleEndian.AppendUint64(dst, uint64(d.taken))
		if d.starved {
			d.lasting |= spaceStarved
		}
		if d.out {
			d.lasting |= spaceOut
		}
		dst = binary.LittleEndian.AppendUint64(dst, uint64(d.lasting))
	}
	return dst
}

func decodeSpace(p []byte) ([]diskSpace, error) {
	if len(p) < spaceHead || p[0] != spaceVersion {
		return nil, block.Errorf(block.Unsupported, "space report of an unknown version")
	}
	count := int(binary.LittleEndian.Uint16(p[1:]))
	p = p[spaceHead:]
	if count > maxSpaceDisks || len(p) != count*spaceDisk {
		return nil, block.Errorf(block.Invalid, "space report of %d disks in %d bytes", count, len(p))
	}
	disks := make([]diskSpace, count)
	for i := range disks {
		d := &disks[i]
		copy(d.disk[:], p)
		d.size = int64(binary.LittleEndian.Uint64(p[16:]))
		d.taken = int64(binary.LittleEndian.Uint64(p[24:]))
		d.lasting = int64(binary.LittleEndian.Uint64(p[32:]))
		d.starved, d.out = d.lasting&spaceStarved != 0, d.lasting&spaceOut != 0
		d.lasting &^= spaceStarved | spaceOut
		if d.size < 0 || d.taken < 0 || d.lasting < 0 {
			return nil, block.Errorf(block.Invalid, "space report of a disk of %d bytes, %d of them taken", d.size,
				d.taken)
		}
		p = p[spaceDisk:]
	}
	return disks, nil
}
