package web

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/gateway/activity"
)

// idle is the activity of gateways that nobody has used.
func idle(context.Context, *api.ActivityRequest) (*api.ActivityResponse, error) {
	return &api.ActivityResponse{}, nil
}

// get returns a page, with the header, of a cluster in the given state.
func get(t *testing.T, url string, s *api.StatusResponse, err error) *httptest.ResponseRecorder {
	t.Helper()
	site := New(Source{
		Status: func(context.Context) (*api.StatusResponse, error) { return s, err },
		ISCSI: func(ctx context.Context) (*api.ListTargetsResponse, *api.ListSessionsResponse, error) {
			<-ctx.Done() // as without etcd
			return nil, nil, ctx.Err()
		},
		Activity: idle,
		History:  func(string) []*api.Activity { return nil },
	})
	w := httptest.NewRecorder()
	site.ServeHTTP(w, httptest.NewRequest(http.MethodGet, url, nil))
	return w
}

// TestTextStaysText puts markup into every text that users or machines choose. It must appear as
// text.
func TestTextStaysText(t *testing.T) {
	const evil = `"'><script>alert(1)</script>`
	s := &api.StatusResponse{Partial: true, Gateway: evil, NbdAddr: evil, Version: evil,
		Problems: []*api.Problem{{Severity: evil, What: evil, Remedy: "`" + evil + "`"}},
		Volumes:  []*api.Volume{{Name: evil, Id: evil, State: evil, Waits: evil, AttachedTo: evil, KeptBy: evil}},
		Nodes: []*api.Node{{Addr: evil, Zone: evil,
			Disks: []*api.Disk{{Id: evil, State: evil, Reason: evil}}}},
		Gateways: []*api.Gateway{{Id: evil, NbdAddr: evil, IscsiAddr: evil, ApiAddr: evil}},
	}
	for _, url := range []string{"/", "/?volume=%22%3E%3Cscript%3E",
		"/?find=%22%3E%3Cscript%3E&sort=%22%3E%3Cscript%3E", "/?volume=%22%27%3E%3Cscript%3Ealert(1)%3C/script%3E"} {
		w := get(t, url, s, nil)
		if body := w.Body.String(); w.Code != http.StatusOK || strings.Count(body, "<script") != 1 ||
			strings.Contains(body, "ZgotmplZ") {
			t.Errorf("%s: %d, %d scripts", url, w.Code, strings.Count(body, "<script"))
		}
		if policy := w.Header().Get("Content-Security-Policy"); !strings.Contains(policy, "default-src 'none'") ||
			strings.Contains(policy, "unsafe") {
			t.Errorf("%s: policy %s", url, policy)
		}
	}
}

func TestNoAnswer(t *testing.T) {
	w := get(t, "/", nil, errors.New("no answer from <the> cluster"))
	if body := w.Body.String(); w.Code != http.StatusServiceUnavailable ||
		!strings.Contains(body, "no answer from &lt;the&gt; cluster") {
		t.Errorf("%d, %s", w.Code, body)
	}
}

// TestAnswersAreShared checks that readers who ask for the page at about the same time share one
// answer of the cluster.
func TestAnswersAreShared(t *testing.T) {
	asked := 0
	site := New(Source{
		Status: func(context.Context) (*api.StatusResponse, error) {
			asked++
			return &api.StatusResponse{}, nil
		},
		ISCSI: func(context.Context) (*api.ListTargetsResponse, *api.ListSessionsResponse, error) {
			return nil, nil, nil
		},
		Activity: idle,
	})
	first, err := site.fetch(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	first.at = time.Now().Add(time.Hour) // however slow this machine is
	if second, err := site.fetch(t.Context()); err != nil || second != first || asked != 1 {
		t.Errorf("%d questions, %v", asked, err)
	}
	first.at = time.Now().Add(-2 * shareTime)
	if third, err := site.fetch(t.Context()); err != nil || third == first || asked != 2 {
		t.Errorf("%d questions after a while, %v", asked, err)
	}
}

func TestFindVolumes(t *testing.T) {
	s := &api.StatusResponse{}
	for i := range 120 {
		used := int64(i)
		s.Volumes = append(s.Volumes, &api.Volume{Name: fmt.Sprintf("vm%03d", i), SizeBytes: 1 << 30,
			UsedBytes: &used, AttachedTo: fmt.Sprintf("gw%d", i%2)})
	}
	for _, c := range []struct {
		query                 pageQuery
		first, last           string
		found, number, length int
		back, on              bool
	}{
		{pageQuery{}, "vm000", "vm049", 120, 1, 50, false, true},
		{pageQuery{from: 50}, "vm050", "vm099", 120, 51, 50, true, true},
		{pageQuery{from: 1 << 40}, "vm100", "vm119", 120, 101, 20, true, false},
		{pageQuery{from: -7, sort: "data"}, "vm119", "vm070", 120, 1, 50, false, true},
		{pageQuery{find: "VM11"}, "vm110", "vm119", 10, 1, 10, false, false},
		{pageQuery{find: "gw1", from: 50}, "vm101", "vm119", 60, 51, 10, true, false},
		{pageQuery{find: "nothing"}, "", "", 0, 1, 0, false, false},
	} {
		v := volumesOf(rowsOf(s, nil, ""), c.query)
		first, last := "", ""
		if len(v.Rows) > 0 {
			first, last = v.Rows[0].Name, v.Rows[len(v.Rows)-1].Name
		}
		if first != c.first || last != c.last || v.Found != c.found || v.First != c.number || len(v.Rows) != c.length ||
			(v.Back != "") != c.back || (v.On != "") != c.on {
			t.Errorf("%+v: %s to %s, %+v", c.query, first, last, v)
		}
	}
}

// TestPlotGaps checks that a line ends where samples are missing, or had no requests.
func TestPlotGaps(t *testing.T) {
	now := time.Now()
	var history []*api.Activity
	for i := range 20 {
		s := &api.Activity{EndMilliseconds: now.Add(time.Duration(i-20) * activity.Interval).UnixMilli(),
			LengthMilliseconds: activity.Interval.Milliseconds()}
		if s.Reads = 100; i < 5 || i > 7 {
			s.ReadP50Nanoseconds = 1e6
		}
		if i != 11 && i != 12 {
			history = append(history, s)
		}
	}
	plots := plotsOf(history, now)
	for _, c := range []struct {
		plot, strokes int
		marks, last   string
	}{{0, 2, "10 5 0", "10"}, {2, 3, "10 ms 1 ms 100 µs", "1 ms"}, {3, 0, "1 ms 100 µs 10 µs", "–"}} {
		p := plots[c.plot]
		if l := p.Lines[0]; strings.Count(l.Path, "M") != c.strokes ||
			strings.Join(p.Marks, " ") != c.marks || l.Last != c.last {
			t.Errorf("%s: marks %q, line %+v", p.Title, p.Marks, l)
		}
	}
	if plots[3].None == "" || plots[0].None != "" {
		t.Errorf("empty plots: %q, %q", plots[0].None, plots[3].None)
	}
}

// TestVolumeElsewhere checks that the page of a volume has the plots of the gateway that serves it,
// and commands that reach the one that was asked.
func TestVolumeElsewhere(t *testing.T) {
	site := New(Source{
		Status: func(context.Context) (*api.StatusResponse, error) {
			return &api.StatusResponse{Gateway: "gw1",
				Volumes: []*api.Volume{{Name: "vm", AttachedTo: "gw2"}}}, nil
		},
		ISCSI: func(context.Context) (*api.ListTargetsResponse, *api.ListSessionsResponse, error) {
			return nil, nil, errors.New("nobody was asked")
		},
		Activity: func(_ context.Context, r *api.ActivityRequest) (*api.ActivityResponse, error) {
			out := &api.ActivityResponse{Gateways: []*api.GatewayActivity{{Gateway: "gw1"},
				{Gateway: "gw2"}}}
			if r.GetHistory() == "vm" {
				out.Gateways[1].History = []*api.Activity{{EndMilliseconds: time.Now().UnixMilli(),
					LengthMilliseconds: 10_000, Reads: 12340}}
			}
			return out, nil
		},
		History: func(string) []*api.Activity { return nil },
		Flags:   " --api 127.0.0.1:7401",
	})
	w := httptest.NewRecorder()
	site.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/?volume=vm", nil))
	if body := w.Body.String(); !strings.Contains(body, "Requests to vm at gateway gw2.") ||
		!strings.Contains(body, "reads <b>1234</b>") || !strings.Contains(body, ">firn detach vm --api 127.0.0.1:7401<") {
		t.Error(body)
	}
}

// TestRelativeLinks checks that the page of a node works behind a proxy that adds a prefix.
func TestRelativeLinks(t *testing.T) {
	w := httptest.NewRecorder()
	Without(w, nil)
	if body := w.Body.String(); strings.Contains(body, `href="/`) || !strings.Contains(body, `href="metrics"`) {
		t.Error(body)
	}
}

// TestWhatThePageTells checks the words for backups, for the space of snapshots, and for moves.
func TestWhatThePageTells(t *testing.T) {
	used, only := int64(3<<30), int64(1<<30)
	ago := func(d time.Duration) int64 { return time.Now().Add(-d).Unix() }
	s := &api.StatusResponse{
		Volumes: []*api.Volume{{Name: "bare"}, {Name: "vm1", UsedBytes: &used, SnapshotBytes: &only,
			Backups: []*api.VolumeBackup{
				{Store: "file:///near", State: api.BackupOK, Taken: ago(5 * time.Hour)},
				{Store: "s3://far/?endpoint=x", State: api.BackupFailed, Taken: ago(72 * time.Hour),
					Failed: ago(3 * time.Hour), Error: "<no> keys"}}}},
		FileSystems: []*api.FileSystem{{Name: "old"}, {Name: "home", Servers: []*api.FileServer{
			{Host: "<fs1>", Role: api.FilesServing, OpenFiles: 12}}}},
		Repairs: []*api.Repair{{Group: 7, Node: 4, ReplacesNode: 1, Reason: api.RepairDrain,
			LeftSeconds: 600},
			{Group: 8, Node: 4, ReplacesNode: 2, Reason: api.RepairBalance}},
	}
	site := New(Source{Status: func(context.Context) (*api.StatusResponse, error) { return s, nil },
		ISCSI: func(context.Context) (*api.ListTargetsResponse, *api.ListSessionsResponse, error) {
			return nil, nil, errors.New("nobody was asked")
		}, Activity: idle, History: func(string) []*api.Activity { return nil }})
	for url, all := range map[string][]string{
		"/": {`"last backup">5 hours ago<`, `"last backup">none<`, "backup failed", "(1G only for snapshots)",
			"group 7 from node 1 to node 4, for a drain on node 1", "10 min left", "to even out the disks",
			"not served", "&lt;fs1&gt;", `"open files">12<`},
		"/?volume=vm1": {"file:///near", "s3://far/<", "3 days ago; one failed 3 hours ago: &lt;no&gt; keys"},
	} {
		w := httptest.NewRecorder()
		site.ServeHTTP(w, httptest.NewRequest(http.MethodGet, url, nil))
		for _, want := range all {
			if !strings.Contains(w.Body.String(), want) {
				t.Errorf("%s lacks %s", url, want)
			}
		}
	}
}

func TestAClonesDataIsItsParents(t *testing.T) {
	for used, want := range map[int64]string{0: "reads all its data from a@s", 1 << 20: "reads the rest from a@s"} {
		s := &api.StatusResponse{Partial: true, Volumes: []*api.Volume{{Name: "c", Parent: "a@s", UsedBytes: &used}}}
		body := get(t, "/?volume=c", s, nil).Body.String()
		if !strings.Contains(body, want) || !strings.Contains(body, `"/console/#/volumes/c"`) {
			t.Errorf("the page lacks %q, or its link to the console: %s", want, body)
		}
	}
}
