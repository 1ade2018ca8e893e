package daemon

import (
	"net/http"
	"net/http/httptest"
	"testing"
)

// TestProfilesOnlyWhenAskedFor checks that profiles are served only with --pprof, and that the
// process's command line never is.
func TestProfilesOnlyWhenAskedFor(t *testing.T) {
	for _, c := range []struct {
		profiles bool
		path     string
		want     int
	}{
		{false, "/debug/pprof/", http.StatusNotFound},
		{false, "/debug/pprof/heap", http.StatusNotFound},
		{true, "/debug/pprof/", http.StatusOK},
		{true, "/debug/pprof/heap", http.StatusOK},
		{true, "/debug/pprof/cmdline", http.StatusNotFound},
	} {
		o := &Page{Metrics: newMetrics(), profiles: c.profiles}
		w := httptest.NewRecorder()
		o.handler().ServeHTTP(w, httptest.NewRequest(http.MethodGet, c.path, nil))
		if w.Code != c.want {
			t.Errorf("%s with profiles %v: %d, want %d", c.path, c.profiles, w.Code, c.want)
		}
	}
}
