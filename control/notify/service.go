package notify

import (
	"context"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
)

// API returns the service Notifications. Call it after Attach.
func (n *Notifier) API() api.NotificationsServer { return service{n: n, Source: n.source.Load()} }

type service struct {
	api.UnimplementedNotificationsServer
	*Source
	n *Notifier
}

func (s service) AddChannel(ctx context.Context, r *api.AddChannelRequest) (*api.Channel, error) {
	c, err := channelOf(r)
	if err != nil {
		return nil, err
	}
	defer s.n.wake()
	err = meta.AddChannel(ctx, s.Store, c, func() error {
		if r.NoTest {
			return nil
		}
		if err := s.test(ctx, c); err != nil {
			return invalid("the URL takes no test message from gateway %s: %v. Nothing was added; --no-test adds it anyway",
				s.n.gateway, err)
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	return present(meta.ChannelState{Channel: c}), nil
}

func (s service) test(ctx context.Context, c meta.Channel) error {
	return s.n.send(ctx, c, message{Notification: newNotification(s.n.gateway), Cluster: s.Cluster, Test: true})
}

func (s service) ListChannels(ctx context.Context, _ *api.ListChannelsRequest) (*api.ListChannelsResponse, error) {
	all, sender, err := meta.ListChannels(ctx, s.Store)
	if err != nil {
		return nil, err
	}
	out := &api.ListChannelsResponse{}
	for _, c := range all {
		out.Channels, out.Sender = append(out.Channels, present(c)), sender
	}
	return out, nil
}

func (s service) TestChannel(ctx context.Context, r *api.ChannelRequest) (*api.Channel, error) {
	c, err := meta.GetChannel(ctx, s.Store, r.Name)
	if err != nil {
		return nil, err
	}
	if err := s.test(ctx, c.Channel); err != nil {
		return nil, invalid("channel %s takes no test message from gateway %s: %v", c.Name, s.n.gateway, err)
	}
	return present(c), nil
}

func (s service) RemoveChannel(ctx context.Context, r *api.ChannelRequest) (*api.Channel, error) {
	defer s.n.wake()
	c, err := meta.RemoveChannel(ctx, s.Store, r.Name)
	if err != nil {
		return nil, err
	}
	return present(c), nil
}
