package access

import (
	"cmp"
	"context"
	"errors"
	"net"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// Caller is a principal at the door of a protocol.
type Caller struct {
	authz.Principal
	Protocol string
	// Detail is added to the entries of the audit log.
	Detail string
}

// Permit is what a caller may do with one volume or snapshot.
type Permit struct {
	// ID is that of the volume or snapshot.
	ID block.VolumeID
	// Reader means that the caller lacks the right to write, whether or not the volume takes writes.
	Reader bool

	request authz.Request
	detail  string
}

// Guard returns the gateway's guard.
func (g *Gate) Guard() *authz.Guard { return g.guard }

// LocalUser returns the principal of a socket whose client has shown no credentials.
func (g *Gate) LocalUser(nc net.Conn) authz.Principal { return g.users.Of(nc) }

func (c Caller) asks(right authz.Right, v authz.Volume) authz.Request {
	return authz.Request{Who: c.Principal, Door: c.Protocol, Action: "open", Right: right, Volume: v}
}

// Allows reports whether the caller has a right to a volume or snapshot. Its name may be left out of the geometry.
func (g *Gate) Allows(ctx context.Context, c Caller, right authz.Right, of block.Geometry) bool {
	if g.guard.Allows(c.Principal, right, authz.Volume{}) {
		return true
	}
	v, _ := g.subjects.of(ctx, of) // what is missing matches no grant
	return g.guard.Allows(c.Principal, right, v)
}

// Permit returns the most that the caller may do with a volume or snapshot, whose name may be left out of the
// geometry. If that is less than least, it logs the refusal, and fails with Denied.
func (g *Gate) Permit(ctx context.Context, c Caller, least authz.Right, of block.Geometry) (Permit, error) {
	all := g.guard.Allows(c.Principal, authz.Write, authz.Volume{})
	if all { // only the audit log needs the volume
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, recordTime)
		defer cancel()
	}
	v, err := g.subjects.of(ctx, of)
	if err != nil && !all {
		return Permit{}, err
	}
	p := Permit{ID: of.ID, request: c.asks(authz.Write, v), detail: c.Detail}
	p.Reader = !g.allows(p.request)
	if least != authz.Write && (of.ReadOnly || p.Reader && g.guard.Allows(c.Principal, authz.Read, v)) {
		p.request.Right = authz.Read
	}
	if g.allows(p.request) {
		return p, nil
	}
	return p, g.guard.Check(p.request)
}

func (g *Gate) allows(r authz.Request) bool { return g.guard.Allows(r.Who, r.Right, r.Volume) }

// Find is Permit for a name or UUID. A refusal tells neither whether the volume exists, nor the name behind a UUID.
func (g *Gate) Find(ctx context.Context, c Caller, least authz.Right, name string) (block.Geometry, Permit, error) {
	var p Permit
	var refusal error
	found, err := g.gateway.Find(ctx, name)
	volume, _, _ := meta.CutSnapshotName(name)
	if !found.ID.IsZero() {
		p, refusal = g.Permit(ctx, c, least, found)
	} else if errors.Is(err, block.NotFound) {
		id, _ := authz.Pattern(volume).ID()
		if r := c.asks(authz.Read, authz.Volume{Name: volume, ID: id, Export: volume}); !g.allows(r) {
			refusal = g.guard.Check(r)
		}
	}
	if errors.Is(refusal, block.Denied) {
		roles := "use or read"
		if least == authz.Write {
			roles = "use"
		}
		refusal = cmp.Or(g.Valid(c), error(block.Errorf(block.Denied,
			"%q lacks the role %s for %.80q: ask an admin of the cluster to grant it", c.Principal, roles, volume)))
	}
	return found, p, cmp.Or(refusal, err)
}

// Valid refuses a caller whose proof was revoked or has expired.
func (g *Gate) Valid(c Caller) error { return g.guard.Policy().Valid(c.Principal, time.Now()) }

// Refused logs a refusal by a protocol's own rules.
func (g *Gate) Refused(c Caller, why error) {
	g.guard.Audit(authz.Event{Request: authz.Request{Who: c.Principal, Door: c.Protocol, Action: "login"},
		Result: authz.Refused, Detail: c.Detail, Err: why})
}
