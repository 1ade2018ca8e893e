package server

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"sync"

	"firn.io/firn/client"
	"firn.io/firn/control"
	"firn.io/firn/control/permit"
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

// serve answers the client, after control.Server.Serve. Call stop when the jobs have ended, since they tidy up.
func (o *ownClient) serve(api *control.Server, exports *nbd.Server, failed func(error)) (stop func()) {
	o.serving.Go(func() {
		if err := exports.ServePlain(o.nbd); !errors.Is(err, nbd.ErrServerClosed) {
			failed(block.Wrap(block.Unavailable, err, "NBD server"))
		}
	})
	return api.ServeAlso(o.api, permit.Door{Local: func(net.Conn) authz.Principal { return authz.Self() }}, failed)
}

// logReporter logs the warnings of work that nobody watches.
type logReporter struct {
	progress.Reporter
	log *slog.Logger
}

func (r logReporter) Warn(text string) { r.log.Warn("a job warns", "err", text) }
