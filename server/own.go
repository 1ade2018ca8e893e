package server

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"sync"
	"time"

	"firn.io/firn/client"
	"firn.io/firn/control"
	"firn.io/firn/control/permit"
	"firn.io/firn/control/policy"
	"firn.io/firn/host/backup"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/inproc"
	"firn.io/firn/internal/progress"
	"firn.io/firn/nbd"
)

// ownClient lets a gateway run the code of commands against itself, whatever guards its ports.
type ownClient struct {
	remote   image.Remote
	api, nbd *inproc.Listener
	serving  sync.WaitGroup
}

// newOwnClient returns a client whose calls wait for serve. Call it before the NBD server is pushed onto parts.
func newOwnClient(parts *daemon.Stack) (*ownClient, error) {
	o := &ownClient{api: inproc.Listen(), nbd: inproc.Listen()}
	c, err := client.New(client.Config{Gateways: []string{"this-gateway:0"},
		Dial: func(ctx context.Context, _ string) (net.Conn, error) { return o.api.Dial(ctx) }})
	if err != nil {
		return nil, err
	}
	o.remote = image.Remote{Client: c, DialNBD: o.nbd.Dial, Reporter: logReporter{progress.Discard, parts.Log}}
	parts.Push("the gateway's own client", func(context.Context) error {
		defer o.serving.Wait()
		return errors.Join(c.Close(), o.nbd.Close())
	})
	return o, nil
}

// serve answers the client, after control.Server.Serve. stop goes on answering while it calls stopJobs.
func (o *ownClient) serve(api *control.Server, exports *nbd.Server, stopJobs func(), failed func(error)) (stop func()) {
	o.serving.Go(func() {
		if err := exports.ServePlain(o.nbd); !errors.Is(err, nbd.ErrServerClosed) {
			failed(block.Wrap(block.Unavailable, err, "NBD server"))
		}
	})
	stopAPI := api.ServeAlso(o.api, permit.Door{Local: func(net.Conn) authz.Principal { return authz.Self() }}, failed)
	return func() {
		defer time.AfterFunc(tidyTime, func() { _ = o.remote.Client.Close() }).Stop()
		stopJobs()
		stopAPI()
	}
}

// tidyTime is how long the jobs of a stopping gateway may go on calling it.
const tidyTime = 3 * time.Second

// backUp returns control.Config.BackUp.
func (o *ownClient) backUp(cluster block.ClusterID, log *slog.Logger) func(context.Context, policy.Order) {
	return func(ctx context.Context, order policy.Order) {
		r := o.remote
		r.Reporter = logReporter{progress.Discard, log.With("volume", order.Volumes[0].Name)}
		backup.CreateTogether(ctx, r, cluster, backup.Together(order))
	}
}

// logReporter logs the warnings of work that nobody watches.
type logReporter struct {
	progress.Reporter
	log *slog.Logger
}

func (r logReporter) Warn(text string) { r.log.Warn("a job warns", "err", text) }
