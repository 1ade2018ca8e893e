package image

import (
	"context"
	"crypto/tls"
	"errors"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/progress"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
)

// Reach says how to reach a gateway's exports over NBD.
type Reach struct {
	// Addr is the NBD address. If it is empty, the gateway is asked.
	Addr string
	// TLS makes TLS mandatory, unless it is zero.
	TLS certs.Files
}

func (a *Reach) config() (*tls.Config, error) {
	if a.TLS == (certs.Files{}) {
		return nil, nil
	}
	if a.TLS.CA == "" || (a.TLS.Cert == "") != (a.TLS.Key == "") {
		return nil, block.Errorf(block.Invalid,
			"--nbd-tls-cert and --nbd-tls-key must be given together, and need --nbd-tls-ca")
	}
	certificates, err := a.TLS.Open("NBD", tls.VersionTLS12)
	if err != nil {
		return nil, err
	}
	return certificates.Config(), nil
}

// connectTime limits the NBD handshake. The gateway attaches the volume meanwhile.
const connectTime = 30 * time.Second

// Dial connects to the NBD export of a volume or a snapshot.
func (a *Reach) Dial(ctx context.Context, r Remote, export string) (conn *client.Conn, err error) {
	if r.DialNBD != nil {
		return r.dialOwn(ctx, export)
	}
	config, err := a.config()
	if err != nil {
		return nil, err
	}
	addr := a.Addr
	if addr == "" {
		s, err := progress.Call(ctx, r, "asking for the status", r.Client.Admin.Status, &api.StatusRequest{})
		if err != nil {
			return nil, err
		}
		addr = s.NbdAddr
	}
	if r.Found != nil && config == nil {
		addr, config = r.Found.Export(r.Client.Gateway(), addr, a.Addr != "")
	}
	token := r.Client.Token()
	if config == nil && a.Addr == "" && !address.IsLoopback(r.Client.Gateway()) {
		token = "" // if the gateway has named its own loopback, anybody may be listening on ours
	}
	err = r.Waiting(ctx, "connecting to "+addr, func(ctx context.Context) (err error) {
		ctx, cancel := context.WithTimeout(ctx, connectTime)
		defer cancel()
		conn, err = client.Dial(ctx, addr, client.Options{Export: export, TLS: client.NamedTLS(config, addr),
			PreferExtended: true, Token: token})
		return err
	})
	if refusal, ok := errors.AsType[*client.OptionError](err); ok && refusal.Reply == wire.RepErrPolicy {
		return nil, block.Wrap(block.Unavailable, err,
			"the gateway's NBD at %s refuses this client; a token reaches another machine only with --nbd-tls-ca; with --nbd-allow there, a rule for the volume's name must name the certificate in --nbd-tls-cert",
			addr)
	}
	if err != nil {
		return nil, block.Wrap(block.Unavailable, err,
			"no way to the gateway's NBD at %s; --nbd names another address, and --nbd-tls-ca switches TLS on", addr)
	}
	return conn, nil
}

func (r Remote) dialOwn(ctx context.Context, export string) (conn *client.Conn, err error) {
	ctx, cancel := context.WithTimeout(ctx, connectTime)
	defer cancel()
	nc, err := r.DialNBD(ctx)
	if err == nil {
		conn, err = client.Connect(ctx, nc, client.Options{Export: export, PreferExtended: true})
	}
	if err != nil {
		return nil, block.Wrap(block.Unavailable, err, "the gateway cannot open the volume")
	}
	return conn, nil
}

// Export is a volume or a snapshot that Dial has connected to.
type Export struct{ *client.Conn }

// Read fills p from off.
func (e Export) Read(ctx context.Context, p []byte, off int64) error {
	return e.Do(ctx, &client.Call{Command: wire.CmdRead, Off: uint64(off), Data: p})
}

func (e Export) write(ctx context.Context, p []byte, off int64) error {
	return e.Do(ctx, &client.Call{Command: wire.CmdWrite, Off: uint64(off), Data: p})
}

func (e Export) sync(ctx context.Context) error {
	return e.Do(ctx, &client.Call{Command: wire.CmdFlush})
}

// held implements target.
func (e Export) held(ctx context.Context, off int64) (from, to int64, err error) {
	size := int64(e.Conn.Export().Bytes)
	if from, to, err = e.NextData(ctx, off, size); errors.Is(err, wire.EINVAL) { // the server reports no holes
		return off, size, nil
	}
	return from, to, err
}

// errDiffers is the error of a write to a finished volume.
var errDiffers = errors.New("the volume differs from the image")

// finishedVolume is a volume whose data are complete and durable. It can only be compared.
type finishedVolume struct{ Export }

func (finishedVolume) write(context.Context, []byte, int64) error { return errDiffers }

func (finishedVolume) sync(context.Context) error { return nil }

// Next returns the first range at or after off that may hold non-zero data. If there is none, it returns an
// empty range at size.
func (e Export) Next(ctx context.Context, off, size int64) (from, to int64, err error) {
	return e.NextData(ctx, off, size)
}
