package main

import (
	"context"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"sync/atomic"
	"time"
)

// storeDistance is the round trip to a distantStore.
const storeDistance = 30 * time.Millisecond

// distantStore is a proxy that makes an S3 server seem far away. Unlike faultproxy, it delays each request rather than
// each read, and so leaves the bandwidth alone.
type distantStore struct {
	*httptest.Server
	// sent counts the bytes in the bodies of responses.
	sent atomic.Int64
}

func newDistantStore(addr string) *distantStore {
	type usedKey struct{}
	s, proxy := &distantStore{}, httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: addr})
	proxy.Transport = &http.Transport{MaxIdleConnsPerHost: 128, DisableCompression: true}
	proxy.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelError) // clients report failures themselves
	s.Server = httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		delay := storeDistance
		if !r.Context().Value(usedKey{}).(*atomic.Bool).Swap(true) {
			delay *= 2 // TCP's handshake
		}
		if pass(r.Context(), delay) == nil {
			proxy.ServeHTTP(countedResponse{w, &s.sent}, r)
		}
	}))
	s.Config.ConnContext = func(ctx context.Context, _ net.Conn) context.Context {
		return context.WithValue(ctx, usedKey{}, new(atomic.Bool))
	}
	s.Start()
	return s
}

type countedResponse struct {
	http.ResponseWriter
	bytes *atomic.Int64
}

func (w countedResponse) Write(p []byte) (int, error) {
	w.bytes.Add(int64(len(p)))
	return w.ResponseWriter.Write(p)
}
