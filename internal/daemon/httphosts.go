package daemon

import (
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
)

// hostOf returns the name or address in a Host header, in lower case and without port, brackets or final dot.
func hostOf(header string) string {
	if host, _, err := net.SplitHostPort(header); err == nil {
		header = host
	}
	return strings.TrimSuffix(strings.ToLower(strings.Trim(header, "[]")), ".")
}

// hostNames returns the names of --http-host, and the one that --http itself has.
func (f *HTTPConfig) hostNames() ([]string, error) {
	names := []string{hostOf(f.Addr)}
	for _, text := range f.Hosts {
		name := hostOf(strings.TrimSpace(text))
		if _, err := netip.ParseAddr(name); err != nil &&
			(name == "" || strings.Contains(text, "/") || strings.Trim(name, "abcdefghijklmnopqrstuvwxyz0123456789-_.") != "") {
			return nil, block.Errorf(block.Invalid, "--http-host %q: give a host name, such as firn.example.com", text)
		}
		names = append(names, name)
	}
	return names, nil
}

// named wraps next so that a listener on loopback answers only requests for one of loopback's
// names or of o.hosts. Any web site can point its own name at 127.0.0.1, and a browser on this machine then
// lets that site read the answers (DNS rebinding). With HTTPS, the browser checks the name itself.
func (o *Page) named(next http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		host := hostOf(r.Host)
		if r.TLS == nil && o.hosts != nil && !isLoopbackName(host) && !slices.Contains(o.hosts, host) {
			http.Error(w, fmt.Sprintf("this page does not answer to the name %q: use localhost, or add the name to --http-host",
				host), http.StatusForbidden)
			return
		}
		next(w, r)
	}
}

// isLoopbackName reports whether host always means this machine. Requests of HTTP/1.0 may have no host.
func isLoopbackName(host string) bool {
	if a, err := netip.ParseAddr(host); err == nil {
		return a.IsLoopback() || a.IsUnspecified()
	}
	return host == "" || host == "localhost" || strings.HasSuffix(host, ".localhost")
}
