package attach

import (
	"context"
	"fmt"
	"net"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
)

// infoFunc queries one export on an open connection.
type infoFunc = func(name string) (client.Export, error)

// query connects to addr with the device's credentials, and calls ask. Each step has a time limit of its own, after
// which the error is a context.DeadlineExceeded.
func (d *Device) query(ctx context.Context, addr string, ask func(infoFunc) error) error {
	o := d.options(addr, 0)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	timeout := time.AfterFunc(infoTime+d.cfg.slack, func() { cancel(context.DeadlineExceeded) })
	defer timeout.Stop()
	beginTLS := func(nc net.Conn) net.Conn {
		timeout.Reset(tlsTime + d.cfg.slack)
		return nc
	}
	err := client.QueryOver(ctx, addr, o, beginTLS, func(info infoFunc) error {
		return ask(func(name string) (client.Export, error) {
			timeout.Reset(infoTime + d.cfg.slack)
			return info(name)
		})
	})
	if err != nil && ctx.Err() != nil {
		return fmt.Errorf("no answer: %w", context.Cause(ctx))
	}
	return err
}

// info queries the export by name. If the name is unknown, or now belongs to another volume, info falls
// back to the UUID, which survives a rename. Device.enter then uses the name or the UUID, whichever
// worked. A refusal by policy also counts as an unknown name, because a server that checks access by name
// may refuse the volume's old name.
func (d *Device) info(ctx context.Context, addr string) (client.Export, error) {
	pass, err := d.cfg.Turns.take(ctx, addr)
	if err != nil {
		return client.Export{}, err
	}
	named := func(name string) (export client.Export, err error) {
		err = d.query(ctx, addr, func(info infoFunc) (err error) {
			pass(nil)
			export, err = info(name)
			return err
		})
		return export, err
	}
	export, err := named(d.export())
	pass(err)
	d.mu.Lock()
	backend, byID := d.status.Backend, d.byID
	d.mu.Unlock()
	if _, notUUID := block.ParseUUID(backend); notUUID != nil {
		return export, err
	}
	unknown := refusedAs(err, wire.RepErrUnknown) || refusedAs(err, wire.RepErrPolicy)
	if !unknown && (err != nil || backendOf(export, d.cfg) == backend) {
		return export, err
	}
	other := backend
	if byID {
		other = d.cfg.Export
	}
	found, foundErr := named(other)
	if foundErr != nil || backendOf(found, d.cfg) != backend {
		return export, err
	}
	d.mu.Lock()
	d.byID = !byID
	d.mu.Unlock()
	if !byID {
		d.cfg.Log.Warn("the volume was renamed; using its UUID", "volume", d.cfg.Export, "uuid", backend)
	}
	return found, nil
}

// onlyOthersRespond reports whether another server answers while own still does not. The earlier queries to own may
// have failed because this machine was paused or short of CPU, and a move would then only interrupt its I/O.
func (d *Device) onlyOthersRespond(ctx context.Context, own string) bool {
	for _, addr := range d.cfg.Servers() {
		if addr == own {
			continue
		}
		begin := d.cfg.Clock.Now()
		if _, err := d.info(ctx, addr); err != nil {
			continue
		}
		recheck, cancel := context.WithTimeout(ctx, recheckTime+recheckFactor*d.cfg.Clock.Now().Sub(begin)+d.cfg.slack)
		_, err := d.info(recheck, own)
		cancel()
		return err != nil && ctx.Err() == nil
	}
	return false
}
