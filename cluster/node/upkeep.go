package node

import (
	"log/slog"

	"firn.io/firn/cluster/node/upkeep"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// upkeep drives the periodic background work.
func (n *Node) upkeep() {
	if n.stopping {
		return
	}
	n.loop.After(n.cfg.Pace.Upkeep, n.upkeep)
	now := n.loop.Now()
	for _, rep := range n.sorted() {
		rep.expire(now)
	}
	n.takeTurns(now)
	n.orders.pursue()
	n.catalog.sweep()
	n.sender.Upkeep(now)
	n.tier.Upkeep(now)
	for _, d := range n.disks {
		if d.failed == nil {
			d.upkeep(now)
		}
	}
}

// upkeep starts the work that is due on the disk. Only one chain of index jobs runs at a time.
func (d *disk) upkeep(now clock.Instant) {
	d.settle()
	d.watchWrites()
	d.truncate(d.pressed() || d.crowded(), func(error) {})
	d.watch(now)
	d.mender.Upkeep(now)
	d.makeRoom()
	if d.reserve.Stuck() {
		return
	}
	d.gatherer.Upkeep(now)
	d.scrubber.Upkeep(now)
	if d.busy {
		return
	}
	d.ticks++
	if due := d.due(now); len(due) > 0 {
		d.checkpoint(due, func(error) {})
		return
	}
	if d.needFlush {
		d.checkpoint(nil, func(error) {})
		return
	}
	d.reap()
}

// settle calls Log.Recovered once every replica on the disk has opened or halted. The log can then free the
// memory that it kept from recovery to speed up their opening.
func (d *disk) settle() {
	if d.settled {
		return
	}
	for _, rep := range d.replicas() {
		if rep.opening || rep.group == nil && rep.halted == nil {
			return
		}
	}
	d.settled = true
	d.log.Recovered()
}

// initUpkeep gives the disk its mender, gatherer and scrubber.
func (d *disk) initUpkeep() {
	n, p := d.node, &d.node.cfg.Pace
	k, cfg := upkeepDisk{d}, &upkeep.Config{Loop: n.loop, Counters: &n.counters.BlockCounters, LagBytes: minLogBytes,
		QuietOps: p.QuietOps, QuietFor: p.QuietFor, GatherPieces: p.GatherPieces, ScrubTime: p.ScrubTime,
		Upkeep: p.Upkeep}
	d.mender, d.gatherer, d.scrubber = upkeep.NewMender(k, cfg), upkeep.NewGatherer(k, cfg), upkeep.NewScrubber(k, cfg)
}

// upkeepDisk implements upkeep.Disk.
type upkeepDisk struct{ *disk }

func (d upkeepDisk) Logger() *slog.Logger                     { return d.logger() }
func (d upkeepDisk) Ended() bool                              { return d.failed != nil || d.node.stopping }
func (d upkeepDisk) Work(class loop.Class, work, done func()) { d.work(class, work, done) }
func (d upkeepDisk) Whole(fn func())                          { d.node.whole(fn) }
func (d upkeepDisk) CheckpointAll(done func(error))           { d.checkpoint(d.held(), done) }
func (d upkeepDisk) Room() int64                              { return d.room() }
func (d upkeepDisk) ApplyMoves(moves []seglog.Move)           { owner{d.disk}.ApplyMoves(moves) }

func (d upkeepDisk) Replicas() (out []upkeep.Replica) {
	for _, rep := range d.replicas() {
		out = append(out, rep)
	}
	return out
}

func (d upkeepDisk) Replica(g block.GroupID) upkeep.Replica {
	if rep := d.node.replicas[g]; rep != nil && rep.disk == d.disk {
		return rep
	}
	return nil
}

func (d upkeepDisk) ClientOps() uint64 {
	return d.log.Stats().Entries + d.counters.Requests[wire.ReqRead]
}

func (d upkeepDisk) Idle() bool {
	return !d.busy && !d.node.sender.Uses(d.disk) && !d.node.receiver.Uses(d.disk)
}

func (d upkeepDisk) Spare(bytes int64) bool {
	percent := int64(collectPercent)
	if d.node.cfg.Cold != nil {
		percent = tierPercent
	}
	return (d.lasting()+bytes)*100 < d.room()*percent
}

func (d upkeepDisk) Ask(to block.NodeID, q *wire.Request) bool {
	d.node.lastAsk++
	q.ID = d.node.lastAsk
	return d.node.peers.Send(to, transport.Data,
		transport.Message{Type: transport.TypeRequest, Header: wire.AppendRequest(nil, q)})
}

// answered handles another node's answer to a request of this one.
func (n *Node) answered(m transport.Message) {
	defer m.Release()
	var resp wire.Response
	if err := wire.DecodeResponse(m.Header, &resp); err != nil {
		return
	}
	for _, d := range n.disks {
		if d.mender.Answered(&resp, m.Payloads) {
			return
		}
	}
}
