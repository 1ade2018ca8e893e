package client

import (
	"context"
	"errors"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
)

// TestChannels sends a test message to the named channels, or to all. It returns those that have accepted it, and
// the errors of the others.
func (c *Client) TestChannels(ctx context.Context, names ...string) (passed []*api.Channel, failed error) {
	if len(names) == 0 {
		all, err := c.Notify.ListChannels(ctx, &api.ListChannelsRequest{})
		if err != nil {
			return nil, err
		}
		if len(all.Channels) == 0 {
			return nil, block.Errorf(block.NotFound, "there is no channel to test: `firn notify add` adds one")
		}
		for _, channel := range all.Channels {
			names = append(names, channel.Name)
		}
	}
	for _, name := range names {
		channel, err := c.Notify.TestChannel(ctx, &api.ChannelRequest{Name: name})
		if failed = errors.Join(failed, err); err == nil {
			passed = append(passed, channel)
		}
	}
	return passed, failed
}
