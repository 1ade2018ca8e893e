package rest

import (
	"compress/gzip"
	"context"
	"encoding/json"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/known/emptypb"

	"firn.io/firn/api"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/inproc"
)

// call is what has reached the API.
type call struct {
	method   string
	request  []byte
	metadata metadata.MD
}

// rig is a handler in front of an API that answers everything with an empty message.
type rig struct {
	*Handler
	calls chan call
}

func newRig(t testing.TB) rig {
	l, calls := inproc.Listen(), make(chan call, 1)
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, s grpc.ServerStream) error {
		var c call
		var request emptypb.Empty
		if err := s.RecvMsg(&request); err != nil {
			return err
		}
		c.method, _ = grpc.MethodFromServerStream(s)
		c.metadata, _ = metadata.FromIncomingContext(s.Context())
		c.request = request.ProtoReflect().GetUnknown()
		calls <- c
		return s.SendMsg(&emptypb.Empty{})
	}))
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(l) })
	h, err := New(Config{Dial: l.Dial})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { h.Close(); server.Stop(); serving.Wait() })
	return rig{h, calls}
}

func (g rig) send(line, body string, headers ...string) (w *httptest.ResponseRecorder, c call) {
	method, target, _ := strings.Cut(line, " ")
	r := httptest.NewRequestWithContext(context.Background(), method, "/", strings.NewReader(body))
	if u, err := url.ParseRequestURI(target); err == nil {
		r.URL = u
	}
	r.Header.Set("Authorization", "Bearer firn_token_t")
	for h := range slices.Chunk(headers, 2) {
		r.Header.Set(h[0], h[1])
	}
	w = httptest.NewRecorder()
	if g.ServeHTTP(w, r); len(g.calls) > 0 {
		c = <-g.calls
	}
	return w, c
}

var betweenGateways = regexp.MustCompile(
	`^(Peer_.*|Admin_EndSession|Snapshots_JoinSet|Snapshots_CloseSnapshots|Audit_FlushAudit|Stores_ProbeStore)$`)

type schema struct{ Properties map[string]any }

type operation struct {
	OperationID string
	Parameters  []struct{ Name string }
	RequestBody struct {
		Content map[string]struct{ Schema schema }
	}
	line string
}

func sameFields(t *testing.T, m protoreflect.MessageDescriptor, documented []string) {
	listed := func(names []string) []string {
		slices.Sort(names)
		return slices.DeleteFunc(names, func(n string) bool { return n == "" || n == "forwarded" || n == "passed_on" })
	}
	if got, want := listed(documented), listed(strings.Split(fieldNames(m), ", ")); !slices.Equal(got, want) {
		t.Errorf("%s has %v, but the document says %v: run `make proto`", m.FullName(), want, got)
	}
}

func TestEachCallHasItsDocumentedRoute(t *testing.T) {
	var d struct {
		Paths      map[string]map[string]operation
		Components struct{ Schemas map[string]schema }
	}
	g, operations := newRig(t), map[string]operation{}
	w, _ := g.send("GET "+documentPath, "", "Authorization", "")
	if err := json.Unmarshal(w.Body.Bytes(), &d); err != nil {
		t.Fatal(err)
	}
	for path, verbs := range d.Paths {
		for verb, o := range verbs {
			o.line = strings.ToUpper(verb) + " " + regexp.MustCompile(`{\w+}`).ReplaceAllString(path, "1")
			operations[o.OperationID] = o
		}
	}
	var methods []protoreflect.MethodDescriptor
	for f := range protoregistry.GlobalFiles.RangeFiles {
		if !strings.HasPrefix(string(f.Package()), "firn.") {
			continue
		}
		for i := range f.Messages().Len() {
			if s, ok := d.Components.Schemas[string(f.Messages().Get(i).Name())]; ok {
				sameFields(t, f.Messages().Get(i), slices.Collect(maps.Keys(s.Properties)))
			}
		}
		for i := range f.Services().Len() {
			for k, all := 0, f.Services().Get(i).Methods(); k < all.Len(); k++ {
				methods = append(methods, all.Get(k))
			}
		}
	}
	if len(methods) < 100 {
		t.Fatalf("the API has only %d methods", len(methods))
	}
	for _, m := range methods {
		id := string(m.Parent().Name() + "_" + m.Name())
		o, routed := operations[id]
		if routed == betweenGateways.MatchString(id) {
			t.Errorf("%s has a route: %v; change api/rest.yaml, and run `make proto`", id, routed)
		}
		if !routed {
			continue
		}
		w, c := g.send(o.line, "")
		if w.Code != http.StatusOK || c.method != "/"+string(m.Parent().FullName())+"/"+string(m.Name()) {
			t.Errorf("%s, for %s, calls %q: %s", o.line, id, c.method, w.Body)
		}
		level := m.Options().(*descriptorpb.MethodOptions).GetIdempotencyLevel()
		if strings.HasPrefix(o.line, "GET") && level != descriptorpb.MethodOptions_NO_SIDE_EFFECTS {
			t.Errorf("%s has side effects", o.line)
		}
		fields := slices.Collect(maps.Keys(o.RequestBody.Content["application/json"].Schema.Properties))
		for _, p := range o.Parameters {
			fields = append(fields, p.Name)
		}
		sameFields(t, m.Input(), fields)
	}
}

var goodRequests = []struct {
	line, body string
	want       proto.Message
}{
	{"POST /v1/volumes", ` {"name": "10G", "size_bytes": "1.5K", "tier_after_seconds": "never", "replicas": null}`,
		&api.CreateVolumeRequest{Name: "10G", SizeBytes: 1536, TierAfterSeconds: -1}},
	{"POST /v1/restores", `{"volume": {"size_bytes": "1M", "quota_bytes": 9007199254740993}}`,
		&api.RestoreLiveRequest{Volume: &api.CreateVolumeRequest{SizeBytes: 1 << 20, QuotaBytes: 1<<53 + 1}}},
	{"PATCH /v1/volumes/a", `{"read_only": false, "quota_bytes": 0}`,
		&api.SetVolumeRequest{Name: "a", ReadOnly: new(false), QuotaBytes: new(int64(0))}},
	{"GET /v1/volumes", "", &api.ListVolumesRequest{PageSize: defaultPageSize}},
	{"GET /v1/volumes?page_size=2", "", &api.ListVolumesRequest{PageSize: 2}},
	{"GET /v1/audit?within_seconds=2h", "", &api.ListAuditRequest{WithinSeconds: 7200}},
	{"GET /v1/iscsi/targets/iqn.x:a%2Fb%40", "", &api.ShowTargetRequest{Name: "iqn.x:a/b@"}},
	{"DELETE /v1/volumes/%2561", "", &api.TrashRequest{Name: "%61"}},
}

func TestRequestsArriveAsWritten(t *testing.T) {
	g := newRig(t)
	for _, one := range goodRequests {
		w, c := g.send(one.line, one.body)
		got := one.want.ProtoReflect().New().Interface()
		if err := proto.Unmarshal(c.request, got); err != nil || !proto.Equal(got, one.want) {
			t.Errorf("%s %s arrives as %v: %s", one.line, one.body, got, w.Body)
		}
	}
}

func TestBadRequestsMakeNoCall(t *testing.T) {
	g := newRig(t)
	for _, one := range []struct {
		line, body string
		status     int
		field      string
	}{
		{"POST /v1/trash/empty?names=a", "", 400, ""},
		{"POST /v1/trash/empty", `{"name": "a"}`, 400, "name"},
		{"POST /v1/trash/empty", `{"names": "a"}`, 400, "names"},
		{"POST /v1/trash/empty", `{"names": ["a"], "names": []}`, 400, "names"},
		{"POST /v1/trash/empty", `{} {"names": ["a"]}`, 400, ""},
		{"POST /v1/trash/empty", `null`, 400, ""},
		{"POST /v1/trash/empty", strings.Repeat(" ", maxBodyBytes) + "{}", 413, ""},
		{"DELETE /v1/servers/a", `{"dry_run": true}`, 400, ""},
		{"DELETE /v1/servers/a?dryrun=true", "", 400, "dryrun"},
		{"DELETE /v1/servers/a?dry_run=perhaps", "", 400, "dry_run"},
		{"DELETE /v1/servers/a?dry_run", "", 400, "dry_run"},
		{"DELETE /v1/servers/a?force=1;dry_run=1", "", 400, ""},
		{"DELETE /v1/nodes/x", "", 400, "node"},
		{"DELETE /v1/volumes/", "", 404, ""},
		{"GET /v1/volumes/%ff", "", 400, ""},
		{"GET /v1/trash/empty", "", 405, ""},
		{"POST /v1/volumes", `{"replicas": -1}`, 400, "replicas"},
		{"POST /v1/restores", `{"volume": {"size_bytes": "ten"}}`, 400, "volume.size_bytes"},
		{"POST /v1/tokens", `{"lifetime_seconds": "0.5s"}`, 400, "lifetime_seconds"},
		{"POST /v1/stores", `{"store_key": "hush!"}`, 400, "store_key"},
		{"POST /v1/volumes/a/image?size_bytes=2", "x", 400, "size_bytes"},
		{"POST /v1/volumes/a/image?unfinished=1", "x", 400, "unfinished"},
	} {
		w, c := g.send(one.line, one.body)
		var f failure
		if json.Unmarshal(w.Body.Bytes(), &f) != nil || w.Code != one.status || f.Field != one.field ||
			c.method != "" || strings.Contains(f.Message, "hush") {
			t.Errorf("%s %.50s calls %q: %d %s", one.line, one.body, c.method, w.Code, w.Body)
		}
	}
}

func TestOnlyTheTokenAndTheKeyArePassedOn(t *testing.T) {
	g := newRig(t)
	_, c := g.send("POST /v1/volumes", "{}", "Grpc-Metadata-Firn-Gateway", "forged", "Cookie", "forged",
		"Grpc-Metadata-Firn-From", "forged", "X-Forwarded-For", "forged", "Idempotency-Key", "k")
	got, _ := json.Marshal(c.metadata)
	for _, want := range []string{`"Bearer firn_token_t"`, authz.FromHeader + `":["192.0.2.1:1234"]`, `"k"`} {
		if !strings.Contains(string(got), want) || strings.Contains(string(got), "forged") {
			t.Errorf("the call has the metadata %s", got)
		}
	}
	if w, c := g.send("GET /v1/gateways", "", "Authorization", ""); w.Code != 401 || c.method != "" {
		t.Errorf("without a token: %d %s", w.Code, w.Body)
	}
}

func TestOnlyReadsAreCompressed(t *testing.T) {
	g := newRig(t)
	w, _ := g.send("GET /v1/jobs", "", "Accept-Encoding", "gzip, br")
	z, err := gzip.NewReader(w.Body)
	if err != nil {
		t.Fatal(err)
	}
	if text, err := io.ReadAll(z); err != nil || string(text) != `{"jobs":[],"next_page_token":""}`+"\n" {
		t.Errorf("the answer is %s: %v", text, err)
	}
	for line, accepted := range map[string]string{"POST /v1/tokens": "gzip", "GET /v1/jobs": "gzip;q=0"} {
		if w, _ := g.send(line, "", "Accept-Encoding", accepted); !json.Valid(w.Body.Bytes()) {
			t.Errorf("%s with %s is compressed", line, accepted)
		}
	}
}

func FuzzDecode(f *testing.F) {
	for _, one := range goodRequests {
		f.Add(one.body)
	}
	f.Add("volume.size_bytes=1G&store=a")
	f.Fuzz(func(t *testing.T, text string) {
		for _, m := range []proto.Message{&api.RestoreLiveRequest{}, &api.SetVolumeRequest{}, &api.AddRuleRequest{}} {
			query, err := parseQuery(text)
			unknown := checkQuery(query, m.ProtoReflect().Descriptor())
			for _, err := range []error{err, unknown, decode([]byte(text), m)} {
				if err != nil && failureOf(err, m).status != http.StatusBadRequest {
					t.Fatal(err)
				}
			}
			if _, err := proto.Marshal(m); err != nil {
				t.Fatal(err)
			}
		}
	})
}
