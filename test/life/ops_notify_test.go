//go:build e2e || system || long

package life

import (
	"net/http"
	"net/http/httptest"
)

var notifyOperations = ofTeams([]operation{
	{name: "notify add", weight: 1, then: "notify test, notify rm", plan: func(w *world, _ dice) *step {
		hook := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
		w.t.Cleanup(hook.Close)
		return &step{args: []string{"notify", "add", "ops", hook.URL, "--delay", "5s"}}
	}},
	{name: "notify ls", weight: 0.3, plan: shows("notify ls")},
	{name: "notify test", weight: 0.3,
		plan: func(*world, dice) *step { return &step{args: []string{"notify", "test"}} }},
	{name: "notify rm", weight: 0.3,
		plan: func(*world, dice) *step { return &step{args: []string{"notify", "rm", "ops"}} }},
})
