package node

import (
	"errors"
	"path"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/vfs"
)

// rescueName is the file in which each disk keeps the cluster's meta.RescueMeta, followed by a sumLine.
const rescueName = "rescue"

// eraKeeper knows the cluster's era, and the nodes that rescues have given up (C6). It keeps both on the disks, so
// that neither a restart nor a restored etcd lets those nodes back in. It changes only on the node's loop.
type eraKeeper struct {
	node *Node
	meta.RescueMeta
	saved  block.Era // the newest era that is on some disk
	saving map[*disk]bool
	onDisk map[*disk]block.Era
	// listed is the catalog's record.
	listed  meta.RescueMeta
	listing bool
}

// load reads the disks' records. It blocks, and fails if this node was given up.
func (e *eraKeeper) load(n *Node) error {
	e.node, e.saving, e.onDisk = n, map[*disk]bool{}, map[*disk]block.Era{}
	for _, d := range n.disks {
		if d.failed != nil {
			continue
		}
		switch r, err := readRescue(n.cfg.FS, d.cfg.Dir); {
		case err == nil:
			e.RescueMeta, _ = e.Merge(r)
			e.onDisk[d], e.saved = r.Era, e.Era
		case !errors.Is(err, block.NotFound):
			d.logger().Warn("cannot read which nodes were given up; the catalog's list is used", "err", err)
		}
	}
	return e.CheckNode(n.cfg.ID)
}

func readRescue(fs vfs.FS, dir string) (meta.RescueMeta, error) {
	p, err := vfs.ReadFile(fs, path.Join(dir, rescueName), meta.MaxValueBytes)
	if err != nil {
		return meta.RescueMeta{}, err
	}
	text, err := checkSum(rescueName, p)
	if err != nil {
		return meta.RescueMeta{}, err
	}
	return meta.DecodeRescue([]byte(text))
}

// changed handles a change of the catalog's record.
func (e *eraKeeper) changed(kv meta.KV) {
	r, err := meta.DecodeRescue(kv.Value)
	if err != nil {
		e.node.cfg.Log.Warn("cannot read which nodes were given up; the disks' list is used", "err", err)
		return
	}
	e.listed = r
	e.learn(r)
}

// notified handles another node's message that this one was given up.
func (e *eraKeeper) notified(header []byte) {
	if r, err := meta.DecodeRescue(header); err == nil && r.GaveUp(e.node.cfg.ID) {
		e.learn(r)
	}
}

func (e *eraKeeper) learn(r meta.RescueMeta) {
	all, grown := e.Merge(r)
	if !grown {
		return
	}
	e.RescueMeta = all
	clear(e.onDisk)
	e.node.peers.dropSevered()
	e.node.tier.Rescued()
	e.maintain()
}

// severs reports whether this node must not talk to another one, or to a gateway if id is 0.
func (e *eraKeeper) severs(id block.NodeID) bool { return e.GaveUp(id) || e.GaveUp(e.node.cfg.ID) }

// refuses reports whether a message must be dropped. It tells a sender that was given up, in answer to its greeting
// and its regular reports.
func (e *eraKeeper) refuses(p transport.Peer, t transport.Type) bool {
	if len(e.Nodes) == 0 {
		return false
	}
	from := e.node.senders[p]
	if e.GaveUp(from) && (t == transport.TypeHello || t == transport.TypeSpace) {
		p.Send(transport.Control,
			transport.Message{Type: transport.TypeGivenUp, Header: meta.EncodeRescue(e.RescueMeta)})
	}
	return e.severs(from)
}

// maintain brings the disks and the catalog up to date.
func (e *eraKeeper) maintain() {
	n, r := e.node, e.RescueMeta
	if r.Era == 0 || n.stopping {
		return
	}
	for _, d := range n.disks {
		if d.usable() && !e.saving[d] && e.onDisk[d] < r.Era {
			e.save(d)
		}
	}
	// The etcd of a given-up node must not learn the era, or its gateways would be let in.
	if _, behind := e.listed.Merge(r); !behind || e.listing || !n.counter.Ready() || r.GaveUp(n.cfg.ID) {
		return
	}
	e.listing = true
	var err error
	n.loop.Do(loop.Meta, func() { err = meta.ReconcileRescue(n.ctx, n.cfg.Meta, r) }, func() {
		if err == nil {
			n.cfg.Log.Warn("the catalog did not know of a rescue, and is corrected; was etcd restored from a backup?")
		}
		n.loop.After(metaRetry, func() { e.listing = false })
	})
}

// save writes the record to a disk. A node that was given up then stops, even if the write has failed.
func (e *eraKeeper) save(d *disk) {
	n, r := e.node, e.RescueMeta
	p := append(meta.EncodeRescue(r), '\n')
	p = append(p, sumLine(p)...)
	e.saving[d] = true
	var err error
	d.work(loop.DiskWrite, func() { err = vfs.WriteFileAtomic(n.cfg.FS, path.Join(d.cfg.Dir, rescueName), p) }, func() {
		n.loop.After(metaRetry, func() { delete(e.saving, d) })
		if err != nil {
			d.logger().Warn("cannot save which nodes were given up; it is tried again", "err", err)
		} else if _, outdated := r.Merge(e.RescueMeta); !outdated {
			e.onDisk[d], e.saved = r.Era, r.Era
		}
		if why := r.CheckNode(n.cfg.ID); why != nil && n.cfg.GivenUp != nil {
			n.cfg.GivenUp(why)
		}
	})
}
