package notify

import (
	"context"
	"errors"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// maxBackoff is the longest time between two attempts to deliver a message.
const maxBackoff = 5 * time.Minute

// channel is what a gateway knows of a channel.
type channel struct {
	meta.ChannelState
	timers
	// own is the outbox while etcd cannot be used.
	own meta.Outbox
	// delivered is the last message that was accepted. etcd may not have learned of that.
	delivered string
	// due is the time of the next attempt. backoff is 0 unless the last one failed.
	due     clock.Instant
	backoff time.Duration
}

func (c *channel) save(ctx context.Context, store meta.Store, box meta.Outbox) error {
	ctx, cancel := context.WithTimeout(ctx, etcdTime)
	defer cancel()
	return meta.SaveOutbox(ctx, store, &c.ChannelState, box)
}

// handOver merges the own outbox into the shared one, so that the sender reports the end of its problems.
func (c *channel) handOver(ctx context.Context, store meta.Store) error {
	box := c.Outbox
	box.Open, box.Waiting = slices.Clone(box.Open), slices.Clone(box.Waiting)
	for _, a := range c.own.Open {
		if !has(box.Open, a) {
			box.Open = append(box.Open, a)
		}
	}
	for _, m := range c.own.Waiting {
		if len(box.Waiting) < 2*maxWaiting &&
			!slices.ContainsFunc(box.Waiting, func(o meta.Notification) bool { return o.ID == m.ID }) {
			box.Waiting = append(box.Waiting, m)
		}
	}
	box.LastSent = max(box.LastSent, c.own.LastSent)
	err := c.save(ctx, store, box)
	if err == nil {
		c.own = meta.Outbox{}
	}
	return err
}

// tendShared does the sender's round for a channel. It returns false if etcd takes no message, as when it is full.
func (n *Notifier) tendShared(ctx context.Context, store meta.Store, c *channel, v view) bool {
	if c.Kind != kindHeartbeat {
		if err := c.save(ctx, store, c.advance(c.Channel, c.Outbox, v, nil, n.gateway)); err != nil {
			return errors.Is(err, block.Busy) || ctx.Err() != nil
		}
	}
	// A gateway that stops still notes what it has delivered. After an error, the next round does.
	_ = c.save(context.WithoutCancel(ctx), store, n.deliver(ctx, c, c.Outbox))
	return true
}

// tendAlone does a round without etcd.
func (n *Notifier) tendAlone(ctx context.Context, c *channel, v view) {
	if c.Kind != kindHeartbeat {
		// The sender may end a loss of etcd that lasts for this gateway, and what waits in etcd is stuck there.
		told := slices.DeleteFunc(slices.Clone(c.Outbox.Open), func(a meta.Alert) bool {
			return a.Code == api.ProblemEtcdUnavailable || slices.ContainsFunc(c.Outbox.Waiting,
				func(m meta.Notification) bool { return m.ID != c.delivered && has(m.Begun, a) })
		})
		c.own = c.advance(c.Channel, c.own, v, told, n.gateway)
	}
	c.own = n.deliver(ctx, c, c.own)
}

// deliver sends the oldest message of box, or a heartbeat, if that is due. It returns what is left.
func (n *Notifier) deliver(ctx context.Context, c *channel, box meta.Outbox) meta.Outbox {
	now, m := n.clock.Now(), message{Cluster: n.cluster}
	if len(box.Waiting) > 0 {
		m.Notification = box.Waiting[0]
	}
	if now < c.due || m.ID == "" && c.Kind != kindHeartbeat {
		return box
	}
	var err error
	if m.ID == "" || m.ID != c.delivered {
		err = n.send(ctx, c.Channel, m)
	}
	switch {
	case err == nil:
		box.Failure = ""
	case ctx.Err() != nil:
		return box
	case box.Failure != err.Error():
		n.log.Warn("cannot deliver a notification", "channel", c.Name, "err", err)
		box.Failure = err.Error()
	}
	if err != nil && err != partly {
		if c.backoff = min(max(2*c.backoff, n.pause()), maxBackoff); c.Kind == kindHeartbeat {
			c.backoff = min(c.backoff, c.Every)
		}
		c.due = now.Add(c.backoff)
		return box
	}
	c.due, c.backoff = now.Add(c.Every-n.pause()/2), 0 // the round that is nearest to the time
	if m.ID != "" {
		c.delivered, box.Waiting, box.LastSent = m.ID, box.Waiting[1:], time.Now().Unix()
	}
	return box
}
