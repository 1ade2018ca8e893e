package await

import (
	"context"
	"fmt"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
)

// Drain begins a drain, and may wait until the server is empty.
func Drain(ctx context.Context, c *client.Client, r progress.Reporter, req *api.DrainServerRequest,
	wait bool) (*api.Server, error) {
	s, err := progress.Call(ctx, r, "asking the cluster", c.Servers.DrainServer, req)
	if err != nil || !wait {
		return s, err
	}
	defer r.Progress("")
	begun, all := time.Now(), int64(s.GetReplicas())
	s, err = c.AwaitServer(ctx, s.Name, func(s *api.Server) bool {
		if s.Replicas == nil {
			return false
		}
		line := fmt.Sprintf("%d of %d replicas to move", *s.Replicas, all)
		if done := all - int64(*s.Replicas); done > 0 {
			line += fmt.Sprintf(", %v left", progress.Left(time.Since(begun), done, all).Round(time.Second))
		}
		r.Progress(line)
		return *s.Replicas == 0 || !s.Draining
	})
	if err == nil && s.GetReplicas() > 0 {
		err = block.Errorf(block.Canceled, "the drain of %s was undone", s.Name)
	}
	return s, err
}
