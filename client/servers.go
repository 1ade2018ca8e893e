package client

import (
	"context"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
)

// serverPoll is the pause between two looks at a server.
const serverPoll = 250 * time.Millisecond

// AwaitServer waits until done is true for the server with that name. It outlasts restarts of the gateway, but fails
// if that is silent for the client's timeout.
func (c *Client) AwaitServer(ctx context.Context, name string, done func(*api.Server) bool) (*api.Server, error) {
	for heard := time.Now(); ; {
		list, err := c.Servers.ListServers(ctx, &api.ListServersRequest{})
		if err == nil {
			i := slices.IndexFunc(list.Servers, func(s *api.Server) bool { return s.Name == name })
			if i < 0 {
				return nil, block.Errorf(block.NotFound, "%s is not in the cluster: the server's log says why", name)
			}
			if heard = time.Now(); done(list.Servers[i]) {
				return list.Servers[i], nil
			}
		} else if time.Since(heard) > c.Timeout() {
			return nil, err
		}
		select {
		case <-time.After(serverPoll):
		case <-ctx.Done():
			return nil, block.Wrap(block.Canceled, ctx.Err(), "waiting for %s, which goes on by itself", name)
		}
	}
}
