package node

import (
	"log/slog"

	"firn.io/firn/cluster/node/maintenance"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// maintain drives the periodic background work.
func (n *Node) maintain() {
	if n.stopping {
		return
	}
	n.loop.After(n.cfg.Pace.Maintenance, n.maintain)
	now := n.loop.Now()
	for _, rep := range n.sorted() {
		rep.expire(now)
	}
	n.era.maintain()
	n.takeTurns(now)
	n.tasks.pursue()
	n.catalog.sweep()
	n.sender.Maintain(now)
	n.tier.Maintain(now)
	for _, d := range n.disks {
		if d.failed == nil {
			d.maintain(now)
		}
	}
}

// maintain starts the work that is due on the disk. Only one chain of index jobs runs at a time.
func (d *disk) maintain(now clock.Instant) {
	d.clientLoad.Sample(now, d.readWait.Total(now)+d.log.WriteWait())
	d.settle()
	d.watchWrites()
	d.truncate(d.pressed() || d.crowded(), func(error) {})
	d.watch(now)
	d.log.FreeUnpinned()
	d.blockRepairer.Maintain(now)
	d.freeUpSpace()
	if d.reserve.Stuck() {
		return
	}
	d.defragmenter.Maintain(now)
	d.scrubber.Maintain(now)
	d.checkpointOnRequest()
	if d.busy {
		return
	}
	d.ticks++
	if due := d.due(now, false); len(due) > 0 {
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

// initMaintenance gives the disk its mender, gatherer and scrubber.
func (d *disk) initMaintenance() {
	n, p := d.node, &d.node.cfg.Pace
	k, cfg := maintenanceDisk{d}, &maintenance.Config{Loop: n.loop, Counters: &n.counters.BlockCounters,
		LagBytes: minLogBytes,
		QuietOps: p.QuietOps, QuietFor: p.QuietFor, DefragPieces: p.DefragPieces, ScrubTime: p.ScrubTime,
		Maintenance: p.Maintenance}
	d.blockRepairer, d.defragmenter, d.scrubber = maintenance.NewBlockRepairer(k, cfg), maintenance.NewDefragmenter(k,
		cfg),
		maintenance.NewScrubber(k, cfg)
}

// maintenanceDisk implements maintenance.Disk.
type maintenanceDisk struct{ *disk }

func (d maintenanceDisk) Logger() *slog.Logger                     { return d.logger() }
func (d maintenanceDisk) Ended() bool                              { return d.failed != nil || d.node.stopping }
func (d maintenanceDisk) Work(class loop.Class, work, done func()) { d.work(class, work, done) }
func (d maintenanceDisk) OnNodeLoop(fn func())                     { d.node.onNodeLoop(fn) }
func (d maintenanceDisk) CheckpointAll(done func(error))           { d.checkpoint(d.held(), done) }
func (d maintenanceDisk) FreeSpace() int64                         { return d.freeSpace() }
func (d maintenanceDisk) ApplyMoves(moves []seglog.Move)           { segmentOwner{d.disk}.ApplyMoves(moves) }

func (d maintenanceDisk) Replicas() (out []maintenance.Replica) {
	for _, rep := range d.replicas() {
		out = append(out, rep)
	}
	return out
}

func (d maintenanceDisk) Replica(g block.GroupID) maintenance.Replica {
	if rep := d.node.replicas[g]; rep != nil && rep.disk == d.disk {
		return rep
	}
	return nil
}

func (d maintenanceDisk) ClientOps() uint64 {
	return d.log.Stats().Entries + d.counters.Requests[wire.ReqRead]
}

func (d maintenanceDisk) Idle() bool {
	return !d.busy && !d.node.sender.Uses(d.disk) && !d.node.receiver.Uses(d.disk)
}

func (d maintenanceDisk) Spare(bytes int64) bool {
	percent := int64(collectPercent)
	if d.node.cfg.Cold != nil {
		percent = tierPercent
	}
	return (d.lasting()+bytes)*100 < d.freeSpace()*percent
}

func (d maintenanceDisk) Call(to block.NodeID, q *wire.Request) bool {
	d.node.lastCall++
	q.ID, q.Era = d.node.lastCall, d.node.era.Era
	return d.node.peers.Send(to, transport.Data,
		transport.Message{Type: transport.TypeRequest, Header: wire.AppendRequest(nil, q)})
}

// onResponse handles another node's answer to a request of this one.
func (n *Node) onResponse(m transport.Message) {
	defer m.Release()
	var resp wire.Response
	if err := wire.DecodeResponse(m.Header, &resp); err != nil {
		return
	}
	for _, d := range n.disks {
		if d.blockRepairer.OnResponse(&resp, m.Payloads) {
			return
		}
	}
}
