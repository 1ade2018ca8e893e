package access

import (
	"context"
	"errors"
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
)

// Frontend is the server of one protocol. Its methods may be called concurrently.
type Frontend interface {
	// Users returns the hosts that use a volume through it.
	Users(id block.VolumeID) []meta.Host
	// Disconnect takes the volume from the clients that r applies to, and returns how many it has cut off. It
	// waits until their requests have ended, or until ctx ends. See gateway.Surroundings.End for its errors.
	Disconnect(ctx context.Context, id block.VolumeID, r gateway.Release) (int, error)
	// Review puts the clients that wait for a volume of another gateway through Gate.Admit again.
	Review(ctx context.Context) error
	// AwaitBacklog keeps what its departed clients have sent for a volume from landing after the changes of another
	// client, which is about to take a step (F10).
	AwaitBacklog(ctx context.Context, id block.VolumeID, before Step) error
}

// Step is what a client is about to do.
type Step int

// Changes over NBD are no Step, since its server orders them by itself.
const (
	NBDOpen Step = iota
	ISCSILogin
	ISCSIChange
)

// Register adds a frontend. All must be registered before any of them, or the gateway's API, begins to serve.
func (g *Gate) Register(f Frontend) { g.frontends = append(g.frontends, f) }

// AwaitBacklog calls that method of all frontends.
func (g *Gate) AwaitBacklog(ctx context.Context, id block.VolumeID, before Step) error {
	for _, f := range g.frontends {
		if err := f.AwaitBacklog(ctx, id, before); err != nil {
			return block.Wrap(block.Unavailable, err, "volume %s", id)
		}
	}
	return nil
}

// Users names the hosts that use a volume at this gateway, over any protocol.
func (g *Gate) Users(id block.VolumeID) []string { return g.usersExcept(id, meta.Host{}) }

func (g *Gate) usersExcept(id block.VolumeID, except meta.Host) (names []string) {
	for _, f := range g.frontends {
		for _, host := range f.Users(id) {
			if host != except {
				names = append(names, host.Name)
			}
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// End is the method of gateway.Others: it takes a volume from the clients that r applies to, in all frontends.
func (g *Gate) End(ctx context.Context, id block.VolumeID, r gateway.Release) error {
	var failures []error
	clients := 0
	for _, f := range g.frontends {
		n, err := f.Disconnect(ctx, id, r)
		if clients += n; err != nil {
			failures = append(failures, err)
		}
	}
	if r.Cause == gateway.Forced {
		g.log.Info("the volume is detached by force, as ordered", "uuid", id, "connections", clients)
	}
	if len(failures) == 1 {
		return failures[0]
	}
	return errors.Join(failures...)
}
