package daemon

import (
	"context"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"testing"
)

func TestNamesOfThePage(t *testing.T) {
	parts := &Stack{Log: slog.New(slog.DiscardHandler)}
	flags := HTTPConfig{Addr: "127.0.0.1:0", Profiles: true, Hosts: []string{"Firn.Example.com:443"}}
	_, o, err := OpenHTTP(flags, parts)
	if err != nil {
		t.Fatal(err)
	}
	defer parts.Close()
	o.Set(func(context.Context) error { return nil }, http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	beyond := &Page{Metrics: o.Metrics, status: o.status}
	status := func(o *Page, host, path string) int {
		r := httptest.NewRequest(http.MethodGet, path, nil)
		r.Host = host
		w := httptest.NewRecorder()
		o.handler().ServeHTTP(w, r)
		return w.Code
	}
	for _, host := range []string{"localhost", "LOCALHOST.:80", "a.localhost", "127.0.0.1:7480", "127.1.2.3", "[::1]:7480",
		"[::1]", "firn.example.com"} {
		if got := status(o, host, "/"); got != http.StatusOK {
			t.Errorf("%s: %d", host, got)
		}
	}
	for _, host := range []string{"other.example:7480", "localhost.other.example", "127.0.0.1.other.example",
		"a.firn.example.com", "192.0.2.1"} {
		for path, want := range map[string]int{"/": 403, "/debug/pprof/": 403, "/metrics": 200, "/healthz": 200, "/readyz": 200} {
			if got := status(o, host, path); got != want {
				t.Errorf("%s%s: %d, want %d", host, path, got, want)
			}
		}
		if got := status(beyond, host, "/"); got != http.StatusOK {
			t.Errorf("%s, not on loopback: %d", host, got)
		}
	}
	for _, text := range []string{"", "*", "https://firn.example.com", "a b"} {
		if _, err := (&HTTPConfig{Hosts: []string{text}}).hostNames(); err == nil {
			t.Errorf("--http-host %q is accepted", text)
		}
	}
}
