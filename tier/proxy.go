package tier

import (
	"context"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"time"
)

const lookupTimeout = 2 * time.Second

type proxyFunc = func(*http.Request) (*url.URL, error)

// proxyOf returns the function that chooses a proxy. asked is the setting in the bucket's URL. If
// it is nil, the environment's proxy is used only for public endpoints: a proxy to the Internet
// seldom forwards to private addresses, and NO_PROXY seldom lists all of them.
func proxyOf(asked *bool, environment proxyFunc) proxyFunc {
	switch {
	case asked == nil:
	case *asked:
		return environment
	default:
		return func(*http.Request) (*url.URL, error) { return nil, nil }
	}
	return func(r *http.Request) (*url.URL, error) {
		proxy, err := environment(r)
		if err != nil || proxy == nil || isPrivate(r.Context(), r.URL.Hostname()) {
			return nil, err
		}
		return proxy, nil
	}
}

// through names the proxy between Firn and the bucket, for error messages. It returns "" if there
// is none.
func (b *s3) through(ctx context.Context) string {
	proxy, err := b.proxyFor((&http.Request{URL: b.link.at.Load().endpoint}).WithContext(ctx))
	if err != nil || proxy == nil {
		return ""
	}
	return " through the proxy " + proxy.Host + " of the environment (proxy=off in the URL goes past it)"
}

// isPrivate reports whether all addresses of a host are on this machine or in a private network.
func isPrivate(ctx context.Context, host string) bool {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	addrs, err := net.DefaultResolver.LookupNetIP(ctx, "ip", host)
	for _, a := range addrs {
		if a = a.Unmap(); !a.IsLoopback() && !a.IsPrivate() && !a.IsLinkLocalUnicast() && !sharedSpace.Contains(a) {
			return false
		}
	}
	return err == nil && len(addrs) > 0
}

// sharedSpace is the address space of RFC 6598, which overlay networks use.
var sharedSpace = netip.MustParsePrefix("100.64.0.0/10")
