//go:build e2e || system || long

package life

import (
	"bytes"
	"crypto/md5"
	"encoding/xml"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"time"
)

// The prefixes of the bucket, and the access keys of the nodes and the gateways. Each command has one of its own.
const (
	backupPrefix = "backups/"
	tierPrefix   = "tier/"
	tierKey      = "nodes"
	gatewayKey   = "KEYOFTHEGATEWAYS"
	secretKey    = "secret-of-test-life"
)

// object is never changed: a new one takes its place.
type object struct {
	data   []byte
	stored time.Time
}

// store is an S3 server with one bucket.
type store struct {
	*httptest.Server
	mu        sync.Mutex
	objects   map[string]*object
	gates     map[string]*gate // by access key
	coldReads int              // of the tier's data
	// away selects the requests of gateways that fail.
	away func(request) bool
}

func newStore() *store {
	s := &store{objects: map[string]*object{}, gates: map[string]*gate{}}
	s.Server = httptest.NewServer(s)
	return s
}

func (s *store) url(name string) string { return "s3://bucket/" + name + "?endpoint=" + s.URL }

// below returns the objects whose names begin with prefix.
func (s *store) below(prefix string) map[string]*object {
	s.mu.Lock()
	defer s.mu.Unlock()
	out := maps.Clone(s.objects)
	maps.DeleteFunc(out, func(name string, _ *object) bool { return !strings.HasPrefix(name, prefix) })
	return out
}

// set replaces an object, or deletes it if o is nil.
func (s *store) set(name string, o *object) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.objects[name] = o; o == nil {
		delete(s.objects, name)
	}
}

// replace puts o in the place of an object, unless that has just been deleted.
func (s *store) replace(was, name string, o *object) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.objects[was] != nil {
		delete(s.objects, was)
		s.objects[name] = o
	}
}

// route leads the requests of an access key through g, or through no gate if g is nil.
func (s *store) route(key string, g *gate) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.gates[key] = g
}

// outage fails some requests of the gateways, until end is called.
func (s *store) outage(of func(request) bool) (end func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.away = of
	return func() { s.outage(nil) }
}

func (s *store) coldReadCount() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.coldReads
}

// isColdData tells the tier's data, which are in the folders of groups, from its bookkeeping.
func isColdData(name string) bool {
	return strings.HasPrefix(name, tierPrefix) && strings.Count(strings.Replace(name, sealedDir, "", 1), "/") > 2
}

// request is a request to the store. A listing has the verb LIST, and its prefix as name.
type request struct {
	*http.Request
	verb, name string
	body       []byte
}

func (s *store) ServeHTTP(w http.ResponseWriter, hr *http.Request) {
	r := request{Request: hr, verb: hr.Method, name: strings.TrimPrefix(hr.URL.Path, "/bucket/")}
	if hr.URL.Query().Has("list-type") {
		r.verb, r.name = "LIST", hr.URL.Query().Get("prefix")
	}
	var err error
	if r.body, err = io.ReadAll(hr.Body); err != nil {
		return // the client was killed
	}
	_, key, _ := strings.Cut(hr.Header.Get("Authorization"), "Credential=")
	key, _, _ = strings.Cut(key, "/")
	s.mu.Lock()
	g, away := s.gates[key], key == gatewayKey && s.away != nil && s.away(r)
	s.mu.Unlock()
	if away {
		refuse(w, http.StatusServiceUnavailable, "SlowDown")
		return
	}
	// Each command first asks whether the store is encrypted. If it is not, faults are better spent on later requests.
	idle := r.name == backupPrefix+sealedDir && len(s.below(r.name)) == 0
	if g == nil || idle || key == tierKey && !isColdData(r.name) ||
		key == gatewayKey && r.verb == "LIST" {
		s.respond(w, r, nil)
		return
	}
	reply := httptest.NewRecorder() // so that the gate can hold back the answer
	if !g.pass(r.verb+" "+r.name, key == tierKey || key == gatewayKey, func() {
		if l := g.lieAbout(r); l != nil {
			l.tell(s, reply, r)
		} else {
			s.respond(reply, r, nil)
		}
	}) {
		refuse(reply, http.StatusServiceUnavailable, "SlowDown")
	}
	maps.Copy(w.Header(), reply.Header())
	w.WriteHeader(reply.Code)
	w.Write(reply.Body.Bytes())
}

func refuse(w http.ResponseWriter, status int, code string) {
	w.Header().Set("Content-Type", "application/xml")
	w.WriteHeader(status)
	fmt.Fprintf(w, "<Error><Code>%s</Code><Message>%s</Message></Error>", code, code)
}

func acknowledge(w http.ResponseWriter, r request) {
	if r.verb == http.MethodDelete {
		w.WriteHeader(http.StatusNoContent)
		return
	}
	w.Header().Set("ETag", fmt.Sprintf(`"%x"`, md5.Sum(r.body)))
}

// respond serves a request. If shown is not nil, it chooses the names that a listing shows.
func (s *store) respond(w http.ResponseWriter, r request, shown func([]string) []string) {
	s.mu.Lock()
	o := s.objects[r.name]
	if r.verb == http.MethodGet && isColdData(r.name) {
		s.coldReads++
	}
	s.mu.Unlock()
	switch {
	case r.verb == "LIST":
		s.list(w, r, shown)
	case r.verb == http.MethodPut && o != nil && r.Header.Get("If-None-Match") == "*":
		refuse(w, http.StatusPreconditionFailed, "PreconditionFailed")
	case r.verb == http.MethodPut:
		s.set(r.name, &object{r.body, time.Now()})
		acknowledge(w, r)
	case r.verb == http.MethodDelete:
		s.set(r.name, nil)
		acknowledge(w, r)
	case o == nil:
		refuse(w, http.StatusNotFound, "NoSuchKey")
	default:
		var from int
		if n, _ := fmt.Sscanf(r.Header.Get("Range"), "bytes=%d-", &from); n == 1 && from >= len(o.data) {
			refuse(w, http.StatusRequestedRangeNotSatisfiable, "InvalidRange")
			return
		}
		w.Header().Set("ETag", `"0"`)
		w.Header().Set("Content-Type", "application/octet-stream")
		http.ServeContent(w, r.Request, "", o.stored, bytes.NewReader(o.data))
	}
}

func (s *store) list(w http.ResponseWriter, r request, shown func([]string) []string) {
	type entry struct {
		Key, LastModified string
		Size              int
	}
	type folder struct{ Prefix string }
	var result struct {
		XMLName        xml.Name `xml:"ListBucketResult"`
		Name, Prefix   string
		IsTruncated    bool
		Contents       []entry
		CommonPrefixes []folder
	}
	result.Name, result.Prefix = "bucket", r.name
	objects, query := s.below(r.name), r.URL.Query()
	var names []string
	for _, name := range slices.Sorted(maps.Keys(objects)) {
		if name <= query.Get("start-after") {
			continue
		}
		if first, _, deeper := strings.Cut(name[len(r.name):], "/"); deeper && query.Get("delimiter") != "" {
			name = r.name + first + "/"
		}
		names = append(names, name)
	}
	if names = slices.Compact(names); shown != nil && len(names) > 0 {
		names = shown(names)
	}
	for _, name := range names {
		if o := objects[name]; o != nil {
			result.Contents = append(result.Contents,
				entry{name, o.stored.UTC().Format("2006-01-02T15:04:05.000Z"), len(o.data)})
		} else {
			result.CommonPrefixes = append(result.CommonPrefixes, folder{name})
		}
	}
	w.Header().Set("Content-Type", "application/xml")
	xml.NewEncoder(w).Encode(result)
}

// lie is a wrong answer to one request.
type lie struct {
	name  string
	verbs string // those that it can answer
	tell  func(*store, *httptest.ResponseRecorder, request)
	// beyondTier is set if the tier is not meant to survive it: cold data are as durable as their store.
	beyondTier bool
}

func listing(shown func([]string) []string) func(*store, *httptest.ResponseRecorder, request) {
	return func(s *store, w *httptest.ResponseRecorder, r request) { s.respond(w, r, shown) }
}

var lies = []lie{
	{name: "a page of HTML", verbs: "LIST GET PUT DELETE",
		tell: func(_ *store, w *httptest.ResponseRecorder, _ request) {
			w.Header().Set("Content-Type", "text/html")
			io.WriteString(w, "<html><body><h1>Down for maintenance</h1></body></html>")
		}},
	{name: "an error, although it was done", verbs: "PUT DELETE",
		tell: func(s *store, w *httptest.ResponseRecorder, r request) {
			s.respond(httptest.NewRecorder(), r, nil)
			refuse(w, http.StatusInternalServerError, "InternalError")
		}},
	{name: "access denied", verbs: "LIST GET PUT DELETE",
		tell: func(_ *store, w *httptest.ResponseRecorder, _ request) {
			refuse(w, http.StatusForbidden, "AccessDenied")
		}},
	{name: "success, although nothing was done", verbs: "PUT DELETE", beyondTier: true,
		tell: func(_ *store, w *httptest.ResponseRecorder, r request) { acknowledge(w, r) }},
	{name: "no such key", verbs: "GET",
		tell: func(_ *store, w *httptest.ResponseRecorder, _ request) { refuse(w, http.StatusNotFound, "NoSuchKey") }},
	{name: "a wrong bit", verbs: "GET",
		tell: func(s *store, w *httptest.ResponseRecorder, r request) {
			if s.respond(w, r, nil); w.Code < 300 && w.Body.Len() > 0 {
				w.Body.Bytes()[w.Body.Len()/2] ^= 1
			}
		}},
	{name: "an empty listing", verbs: "LIST", tell: listing(func([]string) []string { return nil })},
	{name: "a listing without its first name", verbs: "LIST",
		tell: listing(func(n []string) []string { return n[1:] })},
	{name: "a listing without its last name", verbs: "LIST",
		tell: listing(func(n []string) []string { return n[:len(n)-1] })},
}
