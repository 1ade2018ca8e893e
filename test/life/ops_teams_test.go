//go:build e2e || system || long

package life

import (
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
)

// pattern picks one that matches a volume, now or later.
func (w *world) pattern(d dice) string {
	name := pick(d, volumeNames...)
	if v := w.volume(d); v != nil && !d.oneIn(4) {
		name = v.name
	}
	name, _, _ = strings.Cut(name, ".") // NAME.part may go by NAME
	return pick(d, name+"*", name[:1]+"*", name[:1]+"*", "*")
}

func grants(r rule) *step {
	return &step{args: []string{"access", "grant", r.who, r.what, r.pattern}, sure: true, does: sets(r, true)}
}

// issues plans a new token. Nothing disturbs that, since the secret is shown only once.
func (w *world) issues(who string) *step {
	return &step{text: "(a token for " + who + ")", does: sets(rule{who: who, what: hasToken}, true), do: func() error {
		o := &outcome{step: &step{args: []string{"token", "create", who}}}
		w.await(falseRefusal, func() string {
			o.Result = w.firn(o.args...)
			return summary(o.Result)
		})
		var token struct{ Secret string }
		w.decode(o, &token)
		if !slices.Contains(w.holders, who) {
			w.holders = append(w.holders, who)
		}
		return os.WriteFile(w.tokenFile(who), []byte(token.Secret), 0o600)
	}}
}

// formTeams gives each principal a token, and some of the names.
func (w *world) formTeams() {
	for _, who := range principals {
		w.alone(w.issues(who))
	}
	for i, name := range volumeNames[:len(volumeNames)-1] {
		w.alone(grants(rule{principals[i%len(principals)], "owner", name[:1] + "*"}))
	}
}

// principal picks one for which a rule holds or does not, or returns "".
func (w *world) principal(d dice, what string, holds bool) string {
	return pick(d, filter(principals,
		func(who string) bool { return w.model.rules[rule{who: who, what: what}] == holds })...)
}

// toggles plans a command that makes a rule hold for a principal, or ends that.
func toggles(line, what string, holds bool) func(*world, dice) *step {
	return func(w *world, d dice) *step {
		who := w.principal(d, what, !holds)
		if who == "" {
			return nil
		}
		return &step{args: append(strings.Fields(line), who), sure: true, does: sets(rule{who: who, what: what}, holds)}
	}
}

// ofTeams confines operations to the climates with principals.
func ofTeams(list []operation) []operation {
	for i := range list {
		list[i].theme, list[i].costly = teams, true
	}
	return list
}

var accessOperations = ofTeams([]operation{
	{name: "access grant", weight: 12, plan: func(w *world, d dice) *step {
		r := rule{pick(d, principals...), pick(d, slices.Sorted(maps.Keys(rightsOf))...), w.pattern(d)}
		if v := w.volume(d); r.what == "admin" {
			r.pattern = "*"
		} else if v != nil && d.oneIn(4) {
			r.pattern = v.id
		}
		s := grants(r)
		s.sure = !w.model.rules[rule{who: r.who, what: isRevoked}]
		return s
	}},
	{name: "access revoke (grant)", weight: 8, plan: func(w *world, d dice) *step {
		order := func(r rule) string { // UUIDs differ from run to run
			if v := w.lastListed[r.pattern]; v != nil {
				r.pattern = "~" + v.Name
			}
			return fmt.Sprint(r)
		}
		sorted := slices.SortedFunc(maps.Keys(w.model.rules),
			func(a, b rule) int { return strings.Compare(order(a), order(b)) })
		r := pick(d, filter(sorted, func(r rule) bool { return r.pattern != "" })...)
		if r.who == "" {
			return nil
		}
		return &step{args: []string{"access", "revoke", r.who, r.what, r.pattern, "--force"}, sure: true,
			does: sets(r, false)}
	}},
	{name: "access revoke", weight: 4, plan: toggles("access revoke --force", isRevoked, true)},
	{name: "access revoke --undo", weight: 30, plan: toggles("access revoke --undo", isRevoked, false)},
	{name: "access mode", weight: 5, plan: func(_ *world, d dice) *step {
		mode := pick(d, "open", "report", "enforce", "enforce")
		return &step{args: []string{"access", "mode", mode, "--yes"}, sure: true,
			does: sets(rule{what: enforces}, mode == "enforce")}
	}},
	{name: "access check", weight: 4, plan: func(w *world, d dice) *step {
		who, right, v := w.principal(d, hasToken, true), pick(d, "see", "read", "write", "manage"), w.volume(d)
		if who == "" || v == nil {
			return nil
		}
		may := w.model.may(who, right, v)
		return &step{args: []string{"access", "check", who, right, v.name}, sure: may, check: func(o *outcome) {
			if !may && !o.paired {
				w.fail(falseSuccess, "%v, with %v", o.step, w.model.rules)
			}
		}}
	}},
	{name: "access ls", weight: 0.5, plan: shows("access ls")},
	{name: "access clients", weight: 0.5, plan: shows("access clients")},
	{name: "token create", weight: 30, plan: func(w *world, d dice) *step {
		if who := w.principal(d, hasToken, false); who != "" && !w.model.rules[rule{who: who, what: isRevoked}] {
			return w.issues(who)
		}
		return nil
	}},
	{name: "token rm", weight: 3, plan: toggles("token rm --force", hasToken, false)},
	{name: "token ls", weight: 0.5, plan: shows("token ls")},
	{name: "login", weight: 2, plan: func(w *world, d dice) *step {
		who := pick(d, principals...)
		return &step{text: "(" + who + " logs in and out)", sure: w.model.admits(who),
			does: []effect{func(m *model) bool { return m.admits(who) }}, do: func() error {
				r := w.firn("login", "--token-file", w.tokenFile(who))
				if r.Exit != 0 {
					return fmt.Errorf("exit %d", r.Exit)
				}
				w.firn("logout")
				return nil
			}}
	}},
	{name: "logout", weight: 0.3, plan: func(*world, dice) *step { return &step{args: []string{"logout"}} }},
	{name: "console --sign-out-all", weight: 0.3, plan: shows("console --sign-out-all")}, // these servers lack --http
	{name: "audit", weight: 1, plan: shows("audit")},
})
