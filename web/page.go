// Package web renders the status page of a gateway. The HTML is self-contained, and works without scripts.
// The page only shows the cluster, and changes nothing.
package web

import (
	"bytes"
	"context"
	"crypto/sha256"
	_ "embed" // for the template and its files
	"encoding/base64"
	"html/template"
	"net/http"
	"sync"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

const (
	// responseTimeout bounds the requests to the cluster for one page. Requests about clients have the shorter
	// limit clientsTime, because the page is useful without them.
	responseTimeout = 15 * time.Second
	clientsTime     = 3 * time.Second
	// shareTime is how long an answer is reused for other readers of the page.
	shareTime = time.Second
)

// Source is where a page gets its content.
type Source struct {
	Status func(context.Context) (*api.StatusResponse, error)
	// ISCSI returns the targets, and the sessions of all gateways.
	ISCSI func(context.Context) (*api.ListTargetsResponse, *api.ListSessionsResponse, error)
	// Activity returns what clients are doing at all gateways. History returns what clients did at this
	// gateway in the last hour. It covers one volume, or all volumes if volume is empty.
	Activity func(context.Context, *api.ActivityRequest) (*api.ActivityResponse, error)
	History  func(volume string) []*api.Activity
	// Narrow returns copies with only what a request's reader may see, or nils if it may see all. It may be nil.
	Narrow func(context.Context, *api.StatusResponse,
		*api.ActivityResponse) (*api.StatusResponse, *api.ActivityResponse)
	// Flags holds the flags that commands on this machine need to reach this gateway, quoted for a shell
	// and with a space before each. They are empty if commands need none.
	Flags string
}

// clusterState is one answer of a Source.
type clusterState struct {
	at       time.Time
	status   *api.StatusResponse
	targets  *api.ListTargetsResponse
	sessions *api.ListSessionsResponse
	noISCSI  error // why targets and sessions are not known, or nil
	activity *api.ActivityResponse
	flags    commandFlags
}

// Site serves the status page.
type Site struct {
	source Source
	turn   chan struct{} // a semaphore of capacity 1 that guards the field last
	last   *clusterState
}

// New returns a Site.
func New(s Source) *Site { return &Site{source: s, turn: make(chan struct{}, 1)} }

// fetch returns the state of the cluster. Many users may keep the page open, so requests that arrive at about
// the same time share one answer.
func (s *Site) fetch(ctx context.Context) (*clusterState, error) {
	select {
	case s.turn <- struct{}{}:
		defer func() { <-s.turn }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if s.last != nil && time.Since(s.last.at) < shareTime {
		return s.last, nil
	}
	// Other readers get the answer too, so the end of this request must not cancel it.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), responseTimeout)
	defer cancel()
	c := &clusterState{flags: commandFlags(s.source.Flags)}
	var wait sync.WaitGroup
	clients, end := context.WithTimeout(ctx, clientsTime)
	defer end()
	wait.Go(func() { c.targets, c.sessions, c.noISCSI = s.source.ISCSI(clients) })
	wait.Go(func() {
		c.activity, _ = s.source.Activity(clients, &api.ActivityRequest{}) // after an error, the page lacks rates
	})
	var err error
	if c.status, err = s.source.Status(ctx); err != nil || c.status.Partial {
		end() // the other requests would fail too
	}
	wait.Wait()
	if err != nil {
		return nil, err
	}
	c.at = time.Now()
	s.last = c
	return c, nil
}

// ServeHTTP implements http.Handler.
func (s *Site) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	ctx, cancel := context.WithTimeout(r.Context(), responseTimeout)
	defer cancel()
	c, err := s.fetch(ctx)
	if err != nil {
		Without(w, err)
		return
	}
	c, whole := s.narrow(ctx, c)
	q := queryOf(r.URL.Query())
	v := viewOf(c, s.source.History, q)
	plotted := q.volume
	if !whole {
		if v.Volume == nil || v.Volume.Missing {
			write(w, http.StatusOK, v)
			return
		}
		plotted = v.Volume.Id // another volume may have had the name
	}
	history, at := s.source.History(plotted), "this gateway"
	if v.Volume != nil {
		if there := v.Volume.AttachedTo; there != "" && there != c.status.Gateway {
			history, at = s.historyAt(ctx, there, plotted), "gateway "+there
		}
		v.Volume.recall(history)
	}
	v.Plots, v.PlotsAt = plotsOf(history, time.Now()), at
	write(w, http.StatusOK, v)
}

// narrow returns the part of the shared state that a reader may see, and whether that is all of it.
func (s *Site) narrow(ctx context.Context, all *clusterState) (_ *clusterState, whole bool) {
	c := &clusterState{at: all.at, targets: &api.ListTargetsResponse{}, sessions: &api.ListSessionsResponse{}}
	if s.source.Narrow != nil {
		c.status, c.activity = s.source.Narrow(ctx, all.status, all.activity)
	}
	if c.status == nil {
		return all, true
	}
	return c, false
}

// historyAt returns what clients did with a volume at another gateway. The result is empty if that
// gateway does not answer.
func (s *Site) historyAt(ctx context.Context, gateway, volume string) []*api.Activity {
	all, _ := s.source.Activity(ctx, &api.ActivityRequest{History: &volume})
	for _, g := range all.GetGateways() {
		if g.Gateway == gateway {
			return g.History
		}
	}
	return nil
}

// Without renders the page for a process that has no cluster status to show. problem is the reason why the process
// cannot work now, or nil if it can.
func Without(w http.ResponseWriter, problem error) {
	v := &pageView{At: clockTime(time.Now()), Health: healthView{Level: levelOK, Verdict: "ready"}}
	code := http.StatusOK
	if problem != nil {
		v.Health = healthView{Level: levelError, Verdict: "not ready",
			Problems: []*api.Problem{{Code: api.ProblemNotReady, Severity: api.SeverityError, What: problem.Error()}}}
		code = http.StatusServiceUnavailable
	}
	write(w, code, v)
}

var (
	//go:embed page.html
	pageHTML string
	//go:embed page.css
	pageCSS string
	//go:embed page.js
	pageJS string

	page = template.Must(template.New("page").Funcs(template.FuncMap{
		"size": units.FormatSize, "css": func() template.CSS { return template.CSS(pageCSS) },
		"js":     func() template.JS { return template.JS(pageJS) },
		"plural": func(n uint32, word string) string { return textfmt.Plural(int(n), word) }, "spans": spansOf,
		"half": func(n int) int { return n / 2 },
	}).Parse(pageHTML))

	// policy lets the browser run and apply only what is embedded here.
	policy = "default-src 'none'; style-src " + hashOf(pageCSS) + "; script-src " + hashOf(pageJS) +
		"; img-src data:; connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
)

func hashOf(text string) string {
	sum := sha256.Sum256([]byte(text))
	return "'sha256-" + base64.StdEncoding.EncodeToString(sum[:]) + "'"
}

func write(w http.ResponseWriter, code int, v *pageView) {
	var text bytes.Buffer
	if err := page.Execute(&text, v); err != nil {
		http.Error(w, "the status page cannot be made: "+err.Error(), http.StatusInternalServerError)
		return
	}
	h := w.Header()
	h.Set("Content-Type", "text/html; charset=utf-8")
	h.Set("Content-Security-Policy", policy)
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Referrer-Policy", "no-referrer")
	h.Set("Cache-Control", "no-store")
	w.WriteHeader(code)
	_, _ = w.Write(text.Bytes()) // the browser may have disconnected
}
