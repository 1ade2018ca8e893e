//go:build smoke || e2e || system || long

package e2e

import (
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

func httpGet(url string) (int, string) {
	c := http.Client{Timeout: process.Patience}
	r, err := c.Get(url)
	if err != nil {
		return 0, err.Error()
	}
	defer r.Body.Close()
	body, err := io.ReadAll(r.Body)
	if err != nil {
		return 0, err.Error()
	}
	return r.StatusCode, string(body)
}

// page returns a page of the role's HTTP server, and fails the test unless the status is 200.
func page(t testing.TB, s *process.Role, path string) string {
	t.Helper()
	code, body := httpGet("http://" + s.HTTP + path)
	if code != 200 {
		t.Errorf("%s: %d, %s", path, code, body)
	}
	return body
}

// metric returns the value of a metric without labels.
func metric(t testing.TB, s *process.Role, name string) float64 {
	t.Helper()
	for line := range strings.Lines(page(t, s, "/metrics")) {
		if text, ok := strings.CutPrefix(line, name+" "); ok {
			v, err := strconv.ParseFloat(strings.TrimSpace(text), 64)
			if err != nil {
				t.Fatal(err)
			}
			return v
		}
	}
	t.Fatalf("there is no metric %s", name)
	return 0
}

// awaitOutput repeats a query until it ends with that status and prints all texts, and returns its
// output. A gateway leaves out what nodes, etcd and other gateways do not tell it within a second or two.
func awaitOutput(t testing.TB, s *process.Role, query string, exit int, texts ...string) string {
	t.Helper()
	var r process.Result
	process.UntilSeen(t, fmt.Sprintf("`firn %s` to end with %d and print %q", query, exit, texts), func() (any, bool) {
		r = process.Try(t, process.Firn, append(strings.Fields(query), "--api", s.API)...)
		return r, r.Exit == exit &&
			!slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(r.Stdout, text) })
	})
	return r.Stdout
}
