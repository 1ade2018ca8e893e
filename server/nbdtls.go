package server

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"maps"
	"slices"
	"strings"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/nbd"
)

// NBDTLSConfig defines who may use NBD. NBD and the cluster use different certificate authorities,
// because a client of volumes must not be able to act as a node.
type NBDTLSConfig struct {
	// Mode is "off", "on" or "require". Empty means "require" if Cert is set, and else "off".
	Mode          string
	Cert, Key, CA string
	// Allow has rules of the form VOLUME=NAME. If there are any, all other clients are refused.
	Allow []string
}

// nbdAccess defines who may use NBD, and how.
type nbdAccess struct {
	tls          *tls.Config
	certificates *certs.Certificates
	require      bool
	// allow maps names of volumes, in lower case, to names of clients. If it is nil, everybody may
	// use every volume.
	allow map[string][]string
}

func (f *NBDTLSConfig) access() (a nbdAccess, err error) {
	mode := f.Mode
	if mode == "" {
		mode = "off"
		if f.Cert != "" {
			mode = "require"
		}
	}
	switch {
	case mode != "off" && mode != "on" && mode != "require":
		return a, block.Errorf(block.Invalid, "--nbd-tls %q: off, on or require", f.Mode)
	case mode != "off" && (f.Cert == "" || f.Key == ""):
		return a, block.Errorf(block.Invalid, "--nbd-tls %s needs --nbd-tls-cert and --nbd-tls-key", mode)
	case mode == "off" && (f.CA != "" || len(f.Allow) > 0):
		return a, block.Errorf(block.Invalid, "--nbd-tls-ca and --nbd-allow need --nbd-tls on or require")
	case len(f.Allow) > 0 && f.CA == "":
		return a, block.Errorf(block.Invalid, "--nbd-allow goes by clients' certificates: give --nbd-tls-ca")
	}
	for _, entry := range f.Allow {
		volume, name, ok := strings.Cut(entry, "=")
		if !ok || volume == "" || name == "" {
			return a, block.Errorf(block.Invalid, "--nbd-allow %q: VOLUME=NAME", entry)
		}
		if a.allow == nil {
			a.allow = map[string][]string{}
		}
		volume = strings.ToLower(volume) // names that differ only in case are the same volume
		a.allow[volume] = append(a.allow[volume], name)
	}
	coverParts(a.allow)
	if mode == "off" {
		return a, nil
	}
	if a.certificates, err = (certs.Files{Cert: f.Cert, Key: f.Key, CA: f.CA}).Open("NBD",
		tls.VersionTLS12); err != nil {
		return a, err
	}
	a.tls, a.require = a.certificates.Listening(), mode == "require"
	return a, nil
}

// coverParts extends each rule to the name that its volume has while it is imported or restored, unless that
// name has rules of its own.
func coverParts(allow map[string][]string) {
	for volume, names := range maps.Clone(allow) {
		if part := strings.ToLower(image.PartName(volume)); allow[part] == nil {
			allow[part] = names
		}
	}
}

// guard returns e, restricted to the volumes that each client may use.
func (a nbdAccess) guard(e nbd.Exports) nbd.Exports {
	if a.allow == nil {
		return e
	}
	return guardedExports{e, a.allow}
}

type guardedExports struct {
	nbd.Exports
	allow map[string][]string
}

// check returns an error if a client may not use a volume. For the default export, volume is the
// name that Info returned.
func (g guardedExports) check(ctx context.Context, volume string) error {
	who, _ := nbd.ClientOf(ctx)
	if who.TLS == nil || len(who.TLS.PeerCertificates) == 0 {
		return nbd.ErrTLSRequired
	}
	names := certificateNames(who.TLS.PeerCertificates[0])
	volume, _, _ = meta.CutSnapshotName(volume) // whoever may use a volume may read its snapshots
	for _, allowed := range slices.Concat(g.allow[strings.ToLower(volume)], g.allow["*"]) {
		if slices.Contains(names, allowed) {
			return nil
		}
	}
	return block.Errorf(block.Denied, "the certificate of %q does not let you use this export",
		who.TLS.PeerCertificates[0].Subject)
}

func certificateNames(c *x509.Certificate) []string {
	names := slices.Concat([]string{c.Subject.CommonName}, c.DNSNames, c.EmailAddresses)
	for _, u := range c.URIs {
		names = append(names, u.String())
	}
	return names
}

// List implements nbd.Exports.
func (g guardedExports) List(ctx context.Context) ([]nbd.Info, error) {
	all, err := g.Exports.List(ctx)
	return slices.DeleteFunc(all, func(i nbd.Info) bool { return g.check(ctx, i.Name) != nil }), err
}

// Info implements nbd.Exports. A client may name a volume by its UUID, as `firn attach` does after a rename.
// The client's access still depends on the volume's name.
func (g guardedExports) Info(ctx context.Context, name string) (nbd.Info, error) {
	if _, notUUID := block.ParseUUID(name); name != "" && notUUID != nil {
		if err := g.check(ctx, name); err != nil {
			return nbd.Info{}, err
		}
	}
	info, err := g.Exports.Info(ctx, name)
	if err == nil {
		err = g.check(ctx, info.Name)
	}
	if err != nil {
		return nbd.Info{}, err
	}
	return info, nil
}

// Contexts implements nbd.ContextExports. Info has checked the client's access.
func (g guardedExports) Contexts(ctx context.Context, name string) ([]string, error) {
	if e, ok := g.Exports.(nbd.ContextExports); ok {
		return e.Contexts(ctx, name)
	}
	return nil, nil
}

// Open implements nbd.Exports.
func (g guardedExports) Open(ctx context.Context, name string) (*nbd.Export, error) {
	info, err := g.Info(ctx, name)
	if err != nil {
		return nil, err
	}
	return g.Exports.Open(ctx, cmp.Or(name, info.Name)) // a UUID stays one, since its name may pass to another volume
}
