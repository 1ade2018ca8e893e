//go:build e2e || system || long

package e2e

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/chromedp/chromedp"

	"firn.io/firn/api"
	webconsole "firn.io/firn/web/console"
)

// TestConsoleWithoutAScript: whichever script is missing, the console says so, and its advice helps.
func TestConsoleWithoutAScript(t *testing.T) {
	t.Parallel()
	var blocked atomic.Pointer[string]
	mux := http.NewServeMux()
	mux.HandleFunc(webconsole.Path, func(w http.ResponseWriter, r *http.Request) {
		if suffix := blocked.Load(); suffix != nil && strings.HasSuffix(r.URL.Path, *suffix) {
			panic(http.ErrAbortHandler)
		}
		webconsole.Handler().ServeHTTP(w, r)
	})
	mux.HandleFunc("/v1/session", func(w http.ResponseWriter, _ *http.Request) {
		io.WriteString(w, `{"key": "k", "name": "ann", "role": "admin", "may_change": true, "may_monitor": true}`)
	})
	mux.HandleFunc("/v1/summary", func(w http.ResponseWriter, _ *http.Request) {
		answerAsREST(w, &api.ClusterSummary{Status: troubled(), Totals: &api.VolumeTotals{}})
	})
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	c := newConsoleTab(t)
	const atStart, later = "one of its scripts has not loaded", "Reload the console, since it cannot load this page"
	for _, script := range []struct{ name, suffix, says string }{
		{"all", ".js", atStart},
		{"entry", "/main.js", atStart},
		{"import", "/lib/dom.js", atStart},
		{"page", "/pages/overview.js", later},
		{"import-of-page", "/pages/problems.js", later},
	} {
		t.Log("blocking", script.suffix)
		blocked.Store(&script.suffix)
		browse(t, c.ctx, chromedp.Navigate("about:blank"), chromedp.Navigate(server.URL+webconsole.Path+"#signin=x"))
		c.sees(script.says)
		c.shot("blocked-" + script.name)

		blocked.Store(nil)
		browse(t, c.ctx, chromedp.Reload())
		c.until("loaded")
		if text := evaluate[string](t, c.ctx, "document.body.textContent"); strings.Contains(text, script.says) {
			t.Errorf("the error stays after a reload:\n%s", text)
		}
	}
}
