package control

import (
	"cmp"
	"context"
	"errors"
	"path"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/grants"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/enroll"
)

// hostsAPI implements the API for enrolled clients and the nodes of Kubernetes.
type hostsAPI struct {
	api.UnimplementedHostsServer
	*Server
}

// publication returns the volume of a request, and the grant that publishes it.
func (a hostsAPI) publication(ctx context.Context, r *api.PublishRequest) (v meta.VolumeMeta, g authz.Grant,
	err error) {
	if r.Folder != "" {
		if err := meta.CheckVolumeName(r.Folder); err != nil {
			return v, g, block.Wrap(block.Invalid, err, "the folder")
		}
	}
	v, err = a.catalog.find(ctx, r.Volume)
	g = authz.Grant{Who: r.Host, Role: authz.User, Pattern: authz.Pattern(v.ID.String()),
		For: path.Join(v.ID.String(), r.Folder)}
	if r.ReadOnly {
		g.Role = authz.Reader
	}
	return v, g, err
}

// Publish implements api.HostsServer.
func (a hostsAPI) Publish(ctx context.Context, r *api.PublishRequest) (*api.PublishResponse, error) {
	v, g, err := a.publication(ctx, r)
	if err == nil && r.RegisteredOnly {
		err = a.checkRegistered(ctx, r.Host)
	}
	if err != nil {
		return nil, err
	}
	if authz.CheckWho(r.Host) != nil || r.Host == authz.Anonymous || strings.Contains(r.Host, ":") {
		err = block.Errorf(block.Invalid, "no certificate can name the node %.80q: give it another host name", r.Host)
	} else {
		err = a.access.Grant(ctx, g)
	}
	// A limit of the grants must not stop the pods of a cluster that does not use them.
	if caller, _ := authz.From(ctx); !a.guard.Policy().Enforces(caller) &&
		(errors.Is(err, block.Invalid) || errors.Is(err, block.NoSpace)) {
		a.log.Warn("a volume is published without a grant", "volume", v.Name, "err", err)
		err = nil
	}
	return &api.PublishResponse{}, err
}

// checkRegistered refuses a node that is not registered, unless that proves nothing: older drivers and those that
// cannot reach the API do not register, and a restored etcd has forgotten those that did.
func (a hostsAPI) checkRegistered(ctx context.Context, host string) error {
	all, err := meta.RegisteredHosts(ctx, a.store)
	unregistered := func(g authz.Grant) bool { return g.For != "" && !all[g.Who] }
	if err != nil || len(all) == 0 || all[host] || slices.ContainsFunc(a.guard.Policy().Rules().Grants, unregistered) {
		return err
	}
	return block.Errorf(block.NotFound,
		"no node %.80q has registered: start or upgrade the driver there, and see its log; if it cannot reach the admin API, give the controller --registered-only=false",
		host)
}

// RegisterNode implements api.HostsServer.
func (a hostsAPI) RegisterNode(ctx context.Context, r *api.RegisterNodeRequest) (*api.RegisterNodeResponse, error) {
	// Whoever registers a name keeps others from it. Nodes may also share the controller's certificate.
	caller, _ := authz.From(ctx)
	if !slices.Contains(caller.Names, r.Host) && !a.guard.Allows(caller, authz.Manage, authz.Volume{Name: "pvc-"}) {
		return nil, block.Errorf(block.Denied,
			"%q may not register the node %.80q: give the node a certificate with its host name", caller, r.Host)
	}
	err := meta.RegisterHost(ctx, a.store, r.Host, meta.HostMeta{Node: r.NodeName})
	return &api.RegisterNodeResponse{MaxConnections: int64(a.nbd().Max)}, err
}

// Unpublish implements api.HostsServer.
func (a hostsAPI) Unpublish(ctx context.Context, r *api.PublishRequest) (*api.PublishResponse, error) {
	v, published, err := a.publication(ctx, r)
	if err != nil {
		return nil, err
	}
	ends := func(g authz.Grant) bool {
		if g.For != "" || r.Folder != "" {
			return g.For == published.For && (r.Host == "" || g.Who == r.Host)
		}
		// The mode report suggests such grants for what an older build has published.
		return g.Who == r.Host && (g.Role == authz.User || g.Role == authz.Reader) &&
			!strings.HasSuffix(string(g.Pattern), string(authz.All)) &&
			g.Pattern.Matches(authz.Volume{Name: v.Name, ID: v.ID})
	}
	return &api.PublishResponse{}, a.access.Change(ctx,
		func(rules authz.Rules) ([]meta.AccessEntry, error) { return grants.Removals(rules, ends), nil }, nil)
}

// ListClients implements api.HostsServer.
func (a hostsAPI) ListClients(ctx context.Context, _ *api.ListClientsRequest) (*api.ListClientsResponse, error) {
	out, now := &api.ListClientsResponse{}, time.Now()
	all, err := meta.ListClients(ctx, a.store, now)
	for _, c := range all {
		out.Clients = append(out.Clients, &api.EnrolledClient{Name: c.Name, Id: enroll.ClientName(c.ID),
			Role: string(c.Role.Carried()), Expires: time.Unix(c.Expires, 0).UTC().Format(time.RFC3339),
			Revoked: a.guard.Policy().Valid(c.Identity().Principal(), now) != nil})
	}
	slices.SortStableFunc(out.Clients, func(a, b *api.EnrolledClient) int { return cmp.Compare(a.Name, b.Name) })
	return out, err
}

// clientNamed returns the enrolled client with that name. It prefers one that is not revoked.
func (s *Server) clientNamed(ctx context.Context, name string) (who authz.Principal, found bool) {
	all, _ := meta.ListClients(ctx, s.store, time.Now()) // it only improves an explanation
	for _, c := range all {
		one := c.Identity().Principal()
		if slices.Contains(one.Names, name) && (!found || s.guard.Policy().Valid(one, time.Now()) == nil) {
			who, found = one, true
		}
	}
	return who, found
}
