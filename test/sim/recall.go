package sim

import (
	"time"

	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// recallOrder is an order to move the volume under load back from the object store. Like the
// command line, the simulation repeats the order, through any gateway that is running.
type recallOrder struct {
	c     *Cluster
	order wire.TierRequest
	// left is the total that the nodes reported in the last round, and answers is the number of
	// nodes that answered.
	left, answers int
	refused       string
}

func (c *Cluster) newRecall() *recallOrder {
	return &recallOrder{c: c, order: wire.TierRequest{Volume: c.volume.ID, ID: block.Nonce(c.World.Rand().Uint64()),
		Recall: true}}
}

// repeat sends the order once.
func (o *recallOrder) repeat() {
	o.left, o.answers, o.refused = 0, 0, ""
	for _, g := range o.c.seats {
		p := g.process
		if p == nil {
			continue
		}
		p.loop.Post(func() {
			for _, s := range o.c.nodes {
				p.client.NodeTier(o.c.ctx, s.id, o.order, func(r wire.TierReport, err error) {
					if err != nil {
						return
					}
					o.answers++
					if r.Refused != "" {
						o.refused = r.Refused
					}
					for _, v := range r.Volumes {
						o.left += v.Left
					}
				})
			}
		})
		return
	}
}

// recall orders the volume back to the disks for some time.
func (f *faults) recall(*storage) bool {
	o := f.c.newRecall()
	for at, last := time.Duration(0), f.span(500*time.Millisecond,
		5*time.Second); at < last; at += 200 * time.Millisecond {
		f.after(at, o.repeat)
	}
	return true
}
