package term

import (
	"context"
	"sync"

	"github.com/spf13/pflag"

	"firn.io/firn/host/locate"
	"firn.io/firn/internal/block"
)

// ProfileFlag adds --profile.
func (c *Console) ProfileFlag(f *pflag.FlagSet) {
	f.StringVar(&c.Search.Profile, "profile", "",
		"folder with the cluster's servers and a certificate, or none (default: that of this machine)")
}

// Locate prepares the search for the cluster, once the flags are set. It runs when a command first needs it.
func (r *Remote) Locate(ctx context.Context, f *pflag.FlagSet) {
	if f.Changed("api") {
		r.Search.APIs = r.Addrs()
	}
	if f.Changed("gateway") {
		r.Search.Gateways, _ = f.GetStringSlice("gateway") // a flag of another type has no addresses
	}
	named := r.Search.Profile
	if r.tls.Cert+r.tls.Key+r.tls.CA != "" {
		r.Search.Profile = locate.None
	}
	if f.Lookup("log-level") == nil { // a service must not depend on who has logged in
		r.login = sync.OnceValues(func() (string, error) { return r.savedToken(ctx) })
	}
	r.find = sync.OnceValues(func() (locate.Cluster, error) {
		c, err := r.Search.Find(ctx, r.timeout, r.Console)
		if c == nil && err == nil && named != "" && named != locate.None && (f.Changed("api") || r.Search.Off()) {
			err = block.Errorf(block.Invalid,
				"--profile %s does not go with the --api or TLS settings, which may be of another cluster: drop one of them, and check FIRN_API, FIRN_TLS_CERT and --config", named)
		}
		return c, err
	})
}

// Found returns the cluster of this machine, or nil if the flags alone say where it is.
func (r *Remote) Found() (locate.Cluster, error) {
	if r.find == nil {
		return nil, nil
	}
	return r.find()
}

// Local returns a copy of r that calls only the server at --api, for requests that no other may answer.
func (r *Remote) Local() *Remote {
	other := r.At("")
	other.find, other.login = nil, nil
	return other
}
