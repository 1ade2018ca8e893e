package cluster

import (
	"context"
	"slices"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// A client is given up when nodes refuse its era and its etcd has known no newer one at eraLooks looks in a row. Nodes
// correct a restored etcd in much less time.
const (
	eraLooks     = 20
	eraLookPause = 500 * time.Millisecond
)

// eraRefused handles a node's answer that the cluster was rescued after the era sent (C6). The client takes the new
// era only from etcd, which proves that it has the catalog of the rescued cluster.
func (c *Client) eraRefused(sent block.Era) {
	if sent == c.era && !c.seeksEra {
		c.seeksEra = true
		c.seekEra(eraLooks)
	}
}

func (c *Client) seekEra(looks int) {
	var r meta.RescueMeta
	var err error
	c.loop.Do(loop.Meta, func() { r, err = meta.GetRescue(c.ctx, c.cfg.Store) }, func() {
		switch {
		case c.ctx.Err() != nil:
		case err != nil:
			c.loop.After(eraLookPause, func() { c.seekEra(eraLooks) })
		case r.Era > c.era:
			c.era, c.seeksEra = r.Era, false
		case looks > 1 || c.cfg.GivenUp == nil:
			c.loop.After(eraLookPause, func() { c.seekEra(looks - 1) })
		default:
			c.cfg.GivenUp(block.Wrap(block.Denied, meta.ErrGivenUp,
				"gateway %q uses an etcd that `firn rescue` has left behind, and the nodes refuse it. To join anew, start it with the --etcd of the rescued cluster",
				c.cfg.Gateway.ID))
		}
	})
}

// endOlderViews ends the snapshots of v that were opened before a rescue, which may have changed them.
func (c *Client) endOlderViews(v meta.VolumeMeta) {
	if v.Epoch.Era() == 0 {
		return
	}
	for _, a := range slices.Clone(c.views) {
		if a.vol.ID == v.ID && a.vol.Epoch.Era() < v.Epoch.Era() && a.over == nil {
			err := block.Errorf(block.Fenced, "volume %q was rescued: open its snapshot again", v.Name)
			a.ended(err)
			a.end(err)
		}
	}
}

// NodeSurvey sends a node a ReqReplicas, ReqVolumes or ReqForce. Otherwise it is like NodeHealth.
func (c *Client) NodeSurvey(ctx context.Context, id block.NodeID, q wire.Request, done func(wire.Survey, error)) {
	queryNode(c, ctx, id, &q, wire.DecodeSurvey, done)
}

// FenceRescued gives all groups of a rescued volume the first epoch of its era, with the generation and settings that
// they may have missed. Groups that refuse it have those from a later attachment. It calls done on the loop.
func (c *Client) FenceRescued(ctx context.Context, v meta.VolumeMeta, done func(error)) {
	ctx, giveUp := context.WithCancelCause(ctx)
	patience := c.loop.After(fenceTimeout, func() { giveUp(errSilent) })
	nobody := meta.OwnerMeta{Epoch: v.Epoch.Era().FirstEpoch(), Nonce: block.RescueNonce}
	c.fenceAll(ctx, v, nobody, func(f fenceResult) {
		patience.Stop()
		giveUp(nil)
		if len(f.silent) > 0 {
			f.err = noMajority(v, f)
		}
		done(f.err)
	})
}
