package server

import (
	"context"
	"log/slog"
	"time"

	"firn.io/firn/nbd"
)

// movesTime is how long a stopping gateway keeps serving devices of `firn attach`. Each device notices within
// 2 s that the gateway is stopping, and takes another 2 s to move to another gateway (nbd/attach).
const movesTime = 5 * time.Second

// awaitMoves lets the devices of `firn attach` move to other gateways before this one stops. A
// device that does not move in time is disconnected, which delays its requests in flight by some
// seconds.
func awaitMoves(ctx context.Context, log *slog.Logger, server *nbd.Server) error {
	ctx, cancel := context.WithTimeout(ctx, movesTime)
	defer cancel()
	if err := server.Retire(ctx); err != nil {
		log.Info("some devices have not moved to another gateway; their requests in flight are repeated late",
			"err", err)
	}
	return nil
}
