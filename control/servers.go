package control

import (
	"context"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
)

// Servers is the part of a server that deals with the other servers.
type Servers interface {
	API() api.ServersServer
	// Problems adds those of the servers to the others, whose advice it adapts.
	Problems(others []*api.Problem) []*api.Problem
}

// noServers answers for a cluster of separate nodes and gateways.
type noServers struct{ api.UnimplementedServersServer }

var errNoServers = block.Errorf(block.Unsupported,
	"this cluster has separate nodes and gateways and an etcd of its own, not servers that run `firn up`: see `firn node --help`")

func (n noServers) API() api.ServersServer { return n }

func (noServers) Problems(others []*api.Problem) []*api.Problem { return others }

func (noServers) Invite(context.Context, *api.InviteRequest) (*api.InviteResponse, error) {
	return nil, errNoServers
}

func (noServers) Join(context.Context, *api.JoinRequest) (*api.Server, error) {
	return nil, errNoServers
}

func (noServers) ListServers(context.Context, *api.ListServersRequest) (*api.ListServersResponse, error) {
	return nil, errNoServers
}

func (noServers) DrainServer(context.Context, *api.DrainServerRequest) (*api.Server, error) {
	return nil, errNoServers
}

func (noServers) RemoveServer(context.Context, *api.RemoveServerRequest) (*api.Server, error) {
	return nil, errNoServers
}

func (noServers) CanStop(context.Context, *api.CanStopRequest) (*api.Server, error) {
	return nil, errNoServers
}
