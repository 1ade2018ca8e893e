//go:build e2e || system || long

package e2e

import (
	"encoding/json"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"gopkg.in/yaml.v3"

	"firn.io/firn/test/process"
)

// Files for users' Prometheus and Grafana.
const (
	prometheusFiles = "../../deploy/prometheus/"
	dashboards      = "../../deploy/grafana/dashboards/*.json"
)

// TestAlertRules checks that each alert fires on its fault, and none on a healthy cluster.
func TestAlertRules(t *testing.T) {
	t.Parallel()
	process.Run(t, "promtool", "check", "rules", prometheusFiles+"alerts.yml")
	process.Run(t, "promtool", "test", "rules", prometheusFiles+"alerts_test.yml")
}

// firing is the query of the panel that lists alerts.
const firing = `sum by (alertname) (ALERTS{alertstate="firing"})`

// silent lists queries that rightly return nothing in a healthy stack of containers, which has no
// device of the kernel. The tests of the rules cover the first two.
var silent = []string{`firn_attach_connections == bool 0`, `absent(up{job="firn"})`, firing}

// comparison matches the end of an alert's expression. Without "bool", a healthy cluster returns
// nothing, as does a metric that does not exist. With "bool", a healthy cluster returns 0.
var comparison = regexp.MustCompile(` (==|<|>) ([0-9.]+( \* [0-9]+)?)$`)

// queries returns the expressions of all alerts and of all panels of dashboards.
func queries(t *testing.T) (all []string) {
	t.Helper()
	read := func(file string, into any, decode func([]byte, any) error) {
		b, err := os.ReadFile(file)
		if err == nil {
			err = decode(b, into)
		}
		if err != nil {
			t.Fatalf("%s: %v", file, err)
		}
	}
	var rules struct {
		Groups []struct{ Rules []struct{ Expr string } }
	}
	read(prometheusFiles+"alerts.yml", &rules, yaml.Unmarshal)
	for _, g := range rules.Groups {
		for _, r := range g.Rules {
			if !comparison.MatchString(r.Expr) && !slices.Contains(silent, r.Expr) {
				t.Errorf("an alert that compares nothing: %s", r.Expr)
			}
			all = append(all, comparison.ReplaceAllString(r.Expr, " $1 bool $2"))
		}
	}
	files, err := filepath.Glob(dashboards)
	if err != nil || len(files) == 0 {
		t.Fatalf("no dashboards: %v", err)
	}
	variables := strings.NewReplacer("$__rate_interval", "1m", "$volume", ".*")
	for _, file := range files {
		var d struct {
			Panels []struct{ Targets []struct{ Expr string } }
		}
		read(file, &d, json.Unmarshal)
		for _, p := range d.Panels {
			for _, q := range p.Targets {
				all = append(all, variables.Replace(q.Expr))
			}
		}
	}
	return all
}

// queriesAnswer runs every query of the alerts and dashboards in the Prometheus at addr, until each
// has returned a number, except the silent ones.
func queriesAnswer(t *testing.T, addr string) {
	t.Helper()
	left := slices.DeleteFunc(queries(t), func(q string) bool { return slices.Contains(silent, q) })
	t.Cleanup(func() {
		if t.Failed() && len(left) > 0 {
			t.Logf("queries without an answer:\n%s", strings.Join(left, "\n"))
		}
	})
	process.Until(t, "every query to return a number", func() bool {
		left = slices.DeleteFunc(left, func(q string) bool { return returnsNumber(t, addr, q) })
		return len(left) == 0
	})
}

// returnsNumber reports whether a query returns a series with a number. It ends the test if
// Prometheus refuses the query.
func returnsNumber(t *testing.T, addr, query string) bool {
	t.Helper()
	response, err := http.Get("http://" + addr + "/api/v1/query?query=" + url.QueryEscape(query))
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		t.Fatal(err)
	}
	var answer struct {
		Data struct {
			Result []struct{ Value [2]any } // time and value
		}
	}
	if err := json.Unmarshal(body, &answer); err != nil || response.StatusCode != http.StatusOK {
		t.Fatalf("%s: %s: %s", query, response.Status, body)
	}
	return slices.ContainsFunc(answer.Data.Result, func(r struct{ Value [2]any }) bool {
		v, err := strconv.ParseFloat(fmt.Sprint(r.Value[1]), 64)
		return err == nil && !math.IsNaN(v)
	})
}
