package server

import (
	"context"
	"sync"

	"firn.io/firn/internal/block"
)

// delayStop returns a context that ends after asked, once the server may stop or --stop-wait has passed. A server that
// is still starting does not wait. The caller calls release when the server has stopped.
func (s *upServer) delayStop(asked context.Context) (_ context.Context, release func()) {
	if s.cfg.StopWait == 0 {
		return asked, func() {}
	}
	ctx, end := context.WithCancelCause(context.WithoutCancel(asked))
	var waiting sync.WaitGroup
	waiting.Go(func() {
		select {
		case <-asked.Done():
		case <-ctx.Done():
			return
		}
		defer end(context.Cause(asked))
		if !s.serving.Load() {
			return
		}
		limited, cancel := context.WithTimeout(ctx, s.cfg.StopWait)
		defer cancel()
		if err := s.member.AwaitTurn(limited); err != nil && ctx.Err() == nil {
			s.process.Log.Warn("--stop-wait has passed, so this server stops although it is needed", "err", err)
		}
	})
	return ctx, func() {
		end(nil)
		waiting.Wait()
	}
}

// CanRestart implements member.Host.
func (s *upServer) CanRestart(ctx context.Context, nodes []block.NodeID) error {
	if err := s.Serving(); err != nil {
		return err
	}
	return s.gateway.api.CanRestart(ctx, nodes)
}
