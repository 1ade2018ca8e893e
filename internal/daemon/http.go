package daemon

import (
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
)

// probeTimeout bounds a readiness probe. Orchestrators give it one second by default.
const probeTimeout = 700 * time.Millisecond

// HTTPConfig says where a role serves its HTTP pages.
type HTTPConfig struct {
	Addr string // empty: nowhere
	// Profiles adds Go's profiles.
	Profiles bool
	// Hosts are more names under which a listener on loopback shows the status page and profiles.
	Hosts []string
	// Console, unless it is nil, serves /console/ and /v1/. It finds out by itself who asks.
	Console http.Handler
	// Certificate, unless it is nil, adds HTTPS on the same port. It returns nil while there is no certificate.
	Certificate func() *tls.Certificate
	// Summary draws the page of a role without a status page; problem is nil if the role is ready. If Summary is
	// nil, that page is the same as /readyz.
	Summary func(w http.ResponseWriter, problem error)
}

// Page is the state behind a role's HTTP pages. It exists from before the role is ready until after
// it has stopped.
type Page struct {
	// Metrics are served at /metrics. Whoever opens the role registers its metrics here.
	Metrics  *prometheus.Registry
	profiles bool
	summary  func(http.ResponseWriter, error)
	console  http.Handler
	log      *slog.Logger
	// hosts are the names, besides loopback's, under which the status page and profiles are served. It is nil
	// if the listener is not on loopback, and then any name will do.
	hosts []string

	mu sync.Mutex
	// ready returns why the role cannot work now, or nil.
	ready func(context.Context) error
	// status is the status page. It is nil for roles without one.
	status http.Handler
	admit  Admit
}

// Admit decides about a request that has come over socket. It returns the request to serve, or answers with a
// refusal and returns nil.
type Admit func(w http.ResponseWriter, r *http.Request, socket net.Conn) *http.Request

// Guard puts admit before all pages but the probes.
func (o *Page) Guard(admit Admit) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.admit = admit
}

type socketKey struct{}

func (o *Page) guarded(next http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		o.mu.Lock()
		admit := o.admit
		o.mu.Unlock()
		if admit != nil {
			r = admit(w, r, socketOf(r))
		}
		if r != nil {
			next(w, r)
		}
	}
}

// Set replaces two things: ready, which reports whether the role can work, and the status page, which may be
// nil. Both must be safe for concurrent calls.
func (o *Page) Set(ready func(context.Context) error, status http.Handler) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.ready, o.status = ready, status
}

// WaitsFor sets the reason why the role is not ready.
func (o *Page) WaitsFor(format string, args ...any) {
	err := block.Errorf(block.Unavailable, format, args...)
	o.Set(func(context.Context) error { return err }, nil)
}

// Problem returns why the role cannot work now, or nil.
func (o *Page) Problem(ctx context.Context) error {
	ready, _ := o.now()
	return ready(ctx)
}

func (o *Page) now() (ready func(context.Context) error, status http.Handler) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.ready, o.status
}

// OpenHTTP serves the pages of a role that is starting, and registers their shutdown with parts. If the
// address is empty it serves nothing.
func OpenHTTP(f HTTPConfig, parts *Stack) (net.Listener, *Page, error) {
	hosts, err := f.hostNames()
	if err != nil {
		return nil, nil, err
	}
	o := &Page{Metrics: newMetrics(), profiles: f.Profiles, summary: f.Summary, console: f.Console, log: parts.Log}
	o.WaitsFor("it is still starting")
	if f.Addr == "" {
		return nil, o, nil
	}
	l, err := address.Listen("--http", f.Addr)
	if err != nil {
		return nil, nil, err
	}
	if address.IsLoopback(l.Addr().String()) {
		o.hosts = hosts
	}
	if f.Certificate != nil {
		l = withOptionalTLS(l, f.Certificate)
	}
	stop := o.serveHTTP(l)
	parts.Push("HTTP", func(context.Context) error { stop(); return nil })
	return l, o, nil
}

func newMetrics() *prometheus.Registry {
	r := prometheus.NewRegistry()
	r.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	return r
}

// handler serves /healthz (the process runs), /readyz (the role can work), /metrics, profiles if
// enabled, and a status page for people.
func (o *Page) handler() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /healthz", func(w http.ResponseWriter, r *http.Request) { w.Write([]byte("ok\n")) })
	mux.HandleFunc("GET /readyz", func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithTimeout(r.Context(), probeTimeout)
		defer cancel()
		writeReadiness(w, o.Problem(ctx))
	})
	mux.Handle("GET /metrics", o.guarded(promhttp.HandlerFor(o.Metrics, promhttp.HandlerOpts{}).ServeHTTP))
	if o.profiles {
		// Leave out the page with the command line, because arguments may be private.
		mux.HandleFunc("GET /debug/pprof/", o.named(o.guarded(pprof.Index)))
		mux.HandleFunc("GET /debug/pprof/profile", o.named(o.guarded(pprof.Profile)))
		mux.HandleFunc("GET /debug/pprof/trace", o.named(o.guarded(pprof.Trace)))
	}
	if o.console != nil {
		mux.Handle("GET /console/", o.named(o.console.ServeHTTP))
		mux.Handle("/v1/", o.named(o.console.ServeHTTP))
	}
	mux.HandleFunc("GET /{$}", o.page)
	return mux
}

// page serves the status page. For a role without one, it shows whether the role is ready.
func (o *Page) page(w http.ResponseWriter, r *http.Request) {
	ready, status := o.now()
	if status != nil {
		o.named(o.guarded(status.ServeHTTP))(w, r)
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), probeTimeout)
	defer cancel()
	if o.summary != nil {
		o.summary(w, ready(ctx))
		return
	}
	writeReadiness(w, ready(ctx))
}

func writeReadiness(w http.ResponseWriter, problem error) {
	if problem != nil {
		http.Error(w, problem.Error(), http.StatusServiceUnavailable)
		return
	}
	w.Write([]byte("ok\n"))
}

// serveHTTP serves o on l until stop is called.
func (o *Page) serveHTTP(l net.Listener) (stop func()) {
	server := &http.Server{Handler: noteTLS(o.handler()), ReadHeaderTimeout: 10 * time.Second, IdleTimeout: time.Minute,
		MaxHeaderBytes: 16 << 10,
		ErrorLog:       slog.NewLogLogger(o.log.Handler(), slog.LevelError), // has the panics of handlers
		ConnContext: func(ctx context.Context, nc net.Conn) context.Context {
			return context.WithValue(ctx, socketKey{}, nc)
		}}
	done := make(chan struct{})
	go func() {
		defer close(done)
		if err := server.Serve(l); !errors.Is(err, http.ErrServerClosed) {
			o.log.Error("the HTTP server has stopped: probes and metrics fail until the process starts again",
				"err", err)
		}
	}()
	return func() {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		if server.Shutdown(ctx) != nil {
			server.Close()
		}
		<-done
	}
}
