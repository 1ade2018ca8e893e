package permit

import (
	"cmp"
	"context"
	"errors"
	"net"
	"slices"
	"strings"

	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// check is the decision about one call.
type check struct {
	*view
	door   Door
	socket net.Conn
	method string
	row    row
	// right is what the call needs for the existing volumes that it names. A row's ask may change it first.
	right authz.Right
	// free is set if no volume has to be looked up, because the caller may do everything with all of them.
	free bool
	// subject is the first volume that the call names.
	subject authz.Volume
	passed  []authz.Request
	refusal error
}

func (c *check) request(right authz.Right, v authz.Volume) authz.Request {
	return authz.Request{Who: c.who, Door: "api", Action: c.method[strings.LastIndex(c.method, ".")+1:],
		Right: right, Volume: v}
}

// refuse ends a call for a reason that is not the guard's.
func (c *check) refuse(why error) {
	c.refusal = why
	c.guard.Audit(authz.Event{Request: c.request("", c.subject), Result: authz.Refused, Err: why})
}

func (c *check) decide(request any) {
	var listed bool
	c.row, listed = table[c.method]
	c.right = c.row.right
	p := c.guard.Policy()
	attachOnly := c.who.Carried == authz.User && !c.row.attaching
	if attachOnly {
		c.who.Carried = ""
	}
	_, ownsAll := p.Find(c.who, authz.Manage, authz.Volume{})
	c.free = ownsAll || !c.restricted() && p.Rules().Mode == authz.Open
	switch {
	case !listed:
		c.refuse(block.Errorf(block.Denied, "no role may call %.200s", c.method))
	case !c.guard.Accepts(c.who):
		c.needs(authz.See, authz.Volume{})
	case c.isClient() && (c.row.serversOnly || c.right == authz.Replicate):
		c.refuse(block.Errorf(block.Denied, "a client may not do this: run the command on a server of the cluster"))
	case attachOnly && !p.HasGrant(c.who):
		c.refuse(block.Errorf(block.Denied,
			"this machine may only attach volumes: run the command on a server, or join with an invitation of `firn invite --client --admin`"))
	case c.row.ask != nil:
		c.row.ask(c, request)
	default:
		c.cluster(c.right)
	}
}

// restricted reports whether the caller is held to its grants, or to the role of its session.
func (c *check) restricted() bool {
	return c.guard.Policy().Enforces(c.who) || c.who.Exceeds(authz.Administer)
}

// isClient reports whether the caller is a token or an enrolled client, or a session that no server has asked for.
func (c *check) isClient() bool {
	if c.who.Session != "" {
		return !c.who.OnServer
	}
	return c.who.Token || c.door.Listener == OfMembers && c.who.Builtin != authz.Member
}

// askSignIn notes for the handler whether the new session may use the calls for servers only.
func askSignIn(c *check, _ any) {
	p, _ := peer.FromContext(c.ctx) // the door has found it
	c.who.OnServer = !c.isClient() && (c.who.Builtin == authz.Member || address.SameMachine(p.Addr, p.LocalAddr))
	c.cluster(c.right)
}

// needs asks the guard, unless the call is refused already.
func (c *check) needs(right authz.Right, v authz.Volume) {
	if c.subject == (authz.Volume{}) {
		c.subject = v
	}
	if c.refusal == nil {
		r := c.request(right, v)
		c.refusal, c.passed = c.guard.Check(r), append(c.passed, r)
	}
}

// cluster asks for a right that concerns no single volume.
func (c *check) cluster(right authz.Right) {
	switch {
	case right == anybody:
	case right == anyGrant:
		if !c.guard.Policy().HasGrant(c.who) {
			c.needs(authz.See, authz.Volume{})
		}
	case right == authz.Replicate && c.who.Builtin != "": // gateways without TLS know each other as local users
	default:
		c.needs(right, authz.Volume{})
	}
}

// review refuses a call that was admitted, if its caller has lost the right since.
func (c *check) review() {
	if !c.guard.Accepts(c.who) {
		c.needs(authz.See, authz.Volume{})
	}
	for _, r := range c.passed {
		if !c.guard.Allows(r.Who, r.Right, r.Volume) {
			c.needs(r.Right, r.Volume)
		}
	}
}

func isUUID(text string) bool {
	_, err := block.ParseUUID(text)
	return err == nil
}

// asWritten returns the volume that text stands for, as far as that is known without the catalog.
func asWritten(text string) authz.Volume {
	if id, err := block.ParseUUID(text); err == nil {
		return authz.Volume{ID: id}
	}
	return authz.Volume{Name: authz.WithoutTokens(text[:min(len(text), meta.MaxVolumeName+1)])}
}

// existing asks for c.right to the volume that the caller calls text. A refusal is the same whether a volume has
// that name or not, and does not tell the name behind a UUID. The handler reports what does not exist.
func (c *check) existing(text string, find func() (meta.VolumeMeta, error)) {
	if c.refusal != nil {
		return
	}
	written := asWritten(text)
	if _, all := c.guard.Policy().Find(c.who, c.right, authz.Volume{}); all || c.free || c.store == nil {
		c.needs(c.right, written)
		return
	}
	switch v, err := find(); {
	case err == nil:
		c.needs(c.right, subjectOf(&v))
	case !absent(err):
		c.unknown(err)
		return
	case !isUUID(text):
		c.needs(c.right, subjectOf(&meta.VolumeMeta{Name: written.Name, Unfinished: true}))
	}
	if c.refusal != nil {
		c.refusal = c.lacks(authz.WithoutTokens(text))
	}
}

func (c *check) lacks(what string) error {
	return block.Errorf(block.Denied, "%q lacks the role %s for %.80q: ask an admin of the cluster to grant it",
		c.who, c.right.Weakest(), what)
}

// absent reports whether a lookup has failed because its text stands for no one thing.
func absent(err error) bool { return errors.Is(err, block.NotFound) || errors.Is(err, block.Invalid) }

// unknown fails a call about which the catalog cannot decide.
func (c *check) unknown(err error) {
	if c.restricted() {
		c.refusal = cmp.Or(c.refusal, err)
	}
}

// volume asks for c.right to a volume or snapshot, given by name or UUID.
func (c *check) volume(text string) {
	name, _, _ := meta.CutSnapshotName(text)
	c.existing(name, func() (meta.VolumeMeta, error) { return c.byName(name) })
}

// meant is like volume, but goes by the UUID of a volume or snapshot if there is one.
func (c *check) meant(name, id string) {
	if id == "" {
		c.volume(name)
		return
	}
	c.existing(id, func() (meta.VolumeMeta, error) { return c.byID(id) })
}

// trashed asks for c.right to a volume in the trash.
func (c *check) trashed(name string) {
	c.existing(name, func() (meta.VolumeMeta, error) { return c.inTrash(name) })
}

// inTrash finds a volume in the trash. Of several that had the name, it takes the caller's, as the handler will.
func (c *check) inTrash(name string) (meta.VolumeMeta, error) {
	v, err := meta.FindTrash(c.ctx, c.store, name)
	if errors.Is(err, block.Invalid) {
		return meta.FindTrash(c.confine(c.ctx), c.store, name)
	}
	return v, err
}

// newName asks for the right to give a volume a name. One that looks like a UUID would divert the clients of the
// volume with that UUID, so it needs the right to all volumes.
func (c *check) newName(name string, unfinished bool) {
	c.needs(authz.Manage, subjectOf(&meta.VolumeMeta{Name: asWritten(name).Name, Unfinished: unfinished}))
}

// volumesHeader lists the only volumes that a forwarded call may find. It can only take rights away.
const volumesHeader = "firn-volumes"

// Forward returns the context in which to pass a call on to the owner of its volumes. The owner trusts this gateway,
// and looks the names up again, so it has to know which volumes were checked.
func Forward(ctx context.Context, volumes []block.VolumeID) context.Context {
	for _, id := range volumes {
		if meta.Confined(ctx) {
			ctx = metadata.AppendToOutgoingContext(ctx, volumesHeader, id.String())
		}
	}
	return ctx
}

// confine returns a context in which the handler finds and lists only what the caller has the right to.
func (c *check) confine(ctx context.Context) context.Context {
	ctx = context.WithValue(ctx, viewKey{}, c.view)
	only := metadata.ValueFromIncomingContext(ctx, volumesHeader)
	if c.right == anybody || c.right == anyGrant || len(only) == 0 && c.guard.Allows(c.who, c.right, authz.Volume{}) {
		return ctx
	}
	having := func(right authz.Right) func(*meta.VolumeMeta) bool {
		return func(v *meta.VolumeMeta) bool {
			return c.guard.Allows(c.who, right, subjectOf(v)) &&
				(len(only) == 0 || slices.Contains(only, v.ID.String()))
		}
	}
	return meta.Within(ctx, meta.Scope{Finds: having(c.right), Shows: having(authz.See)})
}
