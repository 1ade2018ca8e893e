package browse

import (
	"context"
	"strings"
	"time"

	"firn.io/firn/host/backup"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/peercred"
	"firn.io/firn/nbd"
	store "firn.io/firn/tier/backup"
)

// ServeOptions say which backup is offered, and to whom.
type ServeOptions struct {
	backup.Choice
	// Listen is HOST:PORT or unix:PATH. An address beyond this machine needs Insecure.
	Listen   string
	Insecure bool
	// LocalUsers may connect, beside root and the caller.
	LocalUsers []string
}

// Serve offers a backup over NBD until ctx ends. It calls ready once clients can connect.
func Serve(ctx context.Context, r image.Remote, o ServeOptions, ready func(m *store.Manifest, uri string) error) error {
	users, err := peercred.Parse(o.LocalUsers)
	if err != nil {
		return err
	}
	if path, unix := strings.CutPrefix(o.Listen, "unix:"); unix {
		if path == "" || path[0] == '@' || len(path) > address.MaxSocketPath {
			return block.Errorf(block.Invalid, "--listen %s: give the path of a socket, of at most %d bytes", o.Listen,
				address.MaxSocketPath)
		}
	} else if err := address.Check("--listen", o.Listen); err != nil {
		return err
	} else if !address.IsLoopback(o.Listen) && !o.Insecure {
		return block.Errorf(block.Invalid,
			"--listen %s lets anybody who reaches it read the backup: use 127.0.0.1 and a tunnel, or add --insecure",
			o.Listen)
	}
	d, err := openDisk(ctx, r, o.Choice)
	if err != nil {
		return err
	}
	defer d.reader.Close()
	l, err := nbd.Listen(ctx, o.Listen)
	if err != nil {
		return address.ListenError("--listen", o.Listen, err)
	}
	defer l.Close()
	m := d.manifest
	info := nbd.Info{Name: m.Name, ReadOnly: true, MultiConn: true, Offers: nbd.OffersOf(d),
		Description: "backup of " + m.Taken.UTC().Format(time.RFC3339)}
	if m.Settings.BlockSize == block.Size { // its partition table counts in such blocks
		info.MinBlock = block.Size
	}
	server := nbd.NewServer(localExports{nbd.Fixed{{Info: info, Backend: d}}, users}, nbd.Options{})
	defer server.Close()
	if err := ready(m, nbd.URI(l.Addr(), m.Name)); err != nil {
		return err
	}
	defer context.AfterFunc(ctx, func() { server.Close() })()
	if err := server.Serve(l); ctx.Err() == nil {
		return err
	}
	return nil
}

// localExports keeps out the other users of this machine, who have no keys for the store.
type localExports struct {
	nbd.Fixed
	users peercred.Users
}

func (e localExports) Open(ctx context.Context, name string) (*nbd.Export, error) {
	if c, ok := nbd.ClientOf(ctx); !ok || e.users.Of(c.Socket()).Strict {
		return nil, block.Errorf(block.Denied,
			"another user serves this backup: have yours added to --local-users of `firn backup serve`")
	}
	return e.Fixed.Open(ctx, name)
}
