package attach

import (
	"context"
	"errors"
	"time"

	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
)

// The kernel checks each request once it reaches a certain age, and resends it if its connection is dead.
// That age is fixed when the request begins. So before this package closes a connection on purpose, it
// lowers the age for new requests, and gives the older requests time to complete.
const (
	// hastyOne is the lowered age for a device with only one connection. The kernel's timer starts out with a
	// granularity of seconds, so it honours such a short age only after the time settleOne has passed.
	hastyOne  = 100 * time.Millisecond
	settleOne = 1700 * time.Millisecond
	// hastenTime limits the wait for the call that sets hastyOne, because the kernel may wait for all
	// requests in flight.
	hastenTime = time.Second
	// lastOne is the grace period for requests that began while the kernel was being told that the
	// connection is lost.
	lastOne = 20 * time.Millisecond
	// hastySeveral is the lowered age for a device with several connections. The kernel resends a request that
	// reaches this age on another connection, and nothing stops the first copy from taking effect later. To
	// prevent that, leave closes all connections after settleSeveral, long before a request can reach this age.
	hastySeveral  = time.Second
	settleSeveral = 200 * time.Millisecond
)

// refusedAs reports whether a server refused a handshake option with the reply code r.
func refusedAs(err error, r wire.OptReply) bool {
	var refused *client.OptionError
	return errors.As(err, &refused) && refused.Reply == r
}

// leave ends the connections to a server that is about to stop, with as little delay for requests as
// possible. The device then connects to another server, if there is one. seen is the device's status at
// the time when the server announced its shutdown.
func (d *Device) leave(ctx context.Context, seen Status) {
	if d.Status().Incarnation != seen.Incarnation {
		return // the connections have been replaced since
	}
	d.cfg.Log.Info("the gateway is stopping; connecting to another one",
		"volume", d.cfg.Export, "gateway", seen.Gateway)
	if d.cfg.RequestTime != 0 {
		if err := d.kernel.RequestTime(seen.Index, seen.Backend, hastySeveral); err != nil {
			d.cfg.Log.Warn("cannot shorten the wait for an answer; requests in flight are repeated late",
				"device", d.Path(), "err", err)
		}
		d.hasty = true
		d.rest(ctx, nil, settleSeveral)
	} else {
		d.rest(ctx, d.setCheckAge(seen.Index, hastyOne), hastenTime+d.cfg.slack)
		d.rest(ctx, nil, settleOne)
		d.holdBack()
		d.rest(ctx, d.setCheckAge(seen.Index, hastyOne), hastenTime+d.cfg.slack)
		d.rest(ctx, nil, lastOne)
	}
	if ctx.Err() != nil {
		return // the device keeps its connections while they last
	}
	d.demote(seen.Gateway)
	d.shutAll()
}

// rest waits until the channel over is closed, the time limit has passed, a connection has ended, or ctx ends.
func (d *Device) rest(ctx context.Context, over <-chan struct{}, limit time.Duration) {
	timer := time.NewTimer(limit)
	defer timer.Stop()
	select {
	case <-ctx.Done():
	case <-over:
	case <-d.hurt:
		d.hurts() // signal again, so that the next call of rest also returns
	case <-timer.C:
	}
}
