package server

import (
	"crypto/tls"
	"maps"
	"strings"

	"firn.io/firn/gateway/exports"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
)

// NBDTLSConfig defines who may use NBD. NBD and the cluster use different certificate authorities,
// because a client of volumes must not be able to act as a node.
type NBDTLSConfig struct {
	// Mode is "off", "on" or "require". Empty means "require" if Cert is set, and else "off".
	Mode          string
	Cert, Key, CA string
	// Allow has rules of the form VOLUME=NAME. If there are any, all other clients need grants.
	Allow []string
}

// nbdAccess defines who may use NBD, and how.
type nbdAccess struct {
	tls          *tls.Config
	certificates *certs.Certificates
	require      bool
	allow        exports.Rules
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
