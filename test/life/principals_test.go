//go:build e2e || system || long

package life

import (
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"firn.io/firn/api"
)

// principals hold tokens. The test itself is the server's own user, and so an admin in every mode.
var principals = []string{"ann", "bob"}

// rightsOf restates the documented roles, so that the model does not share the server's table.
var rightsOf = map[string]string{
	"viewer": "see",
	"read":   "see read",
	"use":    "see read write",
	"backup": "see read",
	"owner":  "see read write manage",
	"admin":  "see read write manage administer",
}

// rule is a grant, or else says that who has a token or is revoked, or that the mode is enforce.
type rule struct{ who, what, pattern string }

const hasToken, isRevoked, enforces = "(token)", "(revoked)", "(enforce)"

func sets(r rule, holds bool) []effect {
	return []effect{func(m *model) bool {
		if delete(m.rules, r); holds {
			m.rules[r] = true
		}
		return true
	}}
}

func matches(pattern, name string) bool {
	prefix, open := strings.CutSuffix(pattern, "*")
	return open && strings.HasPrefix(name, prefix)
}

func (m *model) admits(who string) bool {
	return m.rules[rule{who: who, what: hasToken}] && !m.rules[rule{who: who, what: isRevoked}]
}

// may reports whether who has a right to a volume. One that is yet to be made has only a name, and the cluster is a
// volume without one.
func (m *model) may(who, right string, v *volume) bool {
	for r := range m.rules {
		if r.who == who && strings.Contains(rightsOf[r.what], right) &&
			(matches(r.pattern, v.name) || r.pattern == v.id) {
			return m.admits(who)
		}
	}
	return false
}

type need struct {
	right string
	of    *volume
}

// needs returns the rights that a step takes, or nil if only the test itself runs it.
func (w *world) needs(s *step) []need {
	if len(s.args) < 3 {
		return nil
	}
	named := func(i int) need { return need{"manage", &volume{name: s.args[i]}} }
	manage, administer := need{"manage", s.subject}, need{"administer", &volume{}}
	switch strings.Join(s.args[:2], " ") {
	case "volume create":
		return []need{named(2)}
	case "volume show":
		return []need{{"see", s.subject}}
	case "volume rename", "trash restore":
		return []need{manage, named(3)}
	case "volume clone":
		return []need{{"read", s.subject}, named(3)}
	case "volume rm":
		if slices.Contains(s.args, "--now") {
			return []need{administer}
		}
		return []need{manage}
	case "volume resize", "volume set", "volume revert", "volume flatten":
		return []need{manage}
	case "snapshot create":
		var all []need
		for _, arg := range s.args {
			if name, _, ok := strings.Cut(arg, "@"); ok {
				all = append(all, need{"manage", w.model.byName(name)})
			}
		}
		return all
	case "snapshot rm":
		if _, name, _ := strings.Cut(s.args[2], "@"); len(name) == 1 && name != "*" { // the role backup may remove some
			return []need{manage}
		}
	case "quota set", "quota rm", "trash empty":
		return []need{administer}
	}
	return nil
}

func (w *world) tokenFile(who string) string { return filepath.Join(w.dir, who+".token") }

// delegate mostly hands a step to a principal. It must then be refused unless the model allows it.
func (w *world) delegate(s *step, d dice) {
	if w.climate.themes&teams == 0 {
		return
	}
	needs := w.needs(s)
	allowed := func(m *model, who string) bool {
		return !slices.ContainsFunc(needs, func(n need) bool {
			if now := m.byID(n.of.id); n.of.id != "" && now != nil {
				n.of = now
			}
			return !m.may(who, n.right, n.of)
		})
	}
	who := pick(d, filter(principals, func(who string) bool { return allowed(w.model, who) })...)
	if d.oneIn(3) {
		who = pick(d, principals...)
	}
	if needs == nil || who == "" {
		return
	}
	s.args = append(s.args, "--token-file", w.tokenFile(who))
	if s.does == nil {
		s.does = []effect{nothing}
	}
	for _, effects := range []*[]effect{&s.does, &s.leaves, &s.breaks} {
		var guarded []effect
		for _, e := range *effects {
			guarded = append(guarded, all(func(m *model) bool { return allowed(m, who) }, e))
		}
		*effects = guarded
	}
	may, failed := allowed(w.model, who), s.failed
	s.sure = s.sure && may
	s.failed = func(o *outcome) {
		if may && o.Exit == exitDenied && !o.disturbed() {
			w.report(falseRefusal, "%v%s", s, summary(o.Result))
		}
		if failed != nil {
			failed(o)
		}
	}
	w.expectEntry(s, who)
}

// expectEntry makes the success of a step that names a new volume or snapshot show in the audit log.
func (w *world) expectEntry(s *step, who string) {
	if !slices.Contains([]string{"create", "clone", "rename", "restore"}, s.args[1]) {
		return
	}
	changes := func() int {
		return len(filter(ask(w, api.NewAuditClient(w.conn.Load()).ListAudit).Entries,
			func(e *api.AuditEntry) bool { return e.Who == who && e.Result == "ok" }))
	}
	before, check := changes(), s.check
	s.check = func(o *outcome) {
		w.await(unlogged, func() string {
			if !o.broke && changes() <= before {
				return s.String()
			}
			return ""
		})
		if check != nil {
			check(o)
		}
	}
}

// listRules returns the cluster's rules about the principals.
func (w *world) listRules() map[rule]bool {
	list, rules := ask(w, api.NewAccessClient(w.conn.Load()).ListAccess), map[rule]bool{}
	for _, g := range list.Grants {
		rules[rule{g.Who, g.Role, g.Pattern}] = true
	}
	for _, t := range list.Tokens {
		rules[rule{who: t.Name, what: hasToken}] = true
	}
	for _, who := range list.Revoked {
		rules[rule{who: who, what: isRevoked}] = true
	}
	maps.DeleteFunc(rules, func(r rule, _ bool) bool { return !slices.Contains(principals, r.who) })
	if list.Mode == "enforce" {
		rules[rule{what: enforces}] = true
	}
	return rules
}

// dropVoid removes the grants for the UUIDs of deleted volumes. They give nothing, and Firn removes them by itself.
func (l listed) dropVoid(rules map[rule]bool) {
	maps.DeleteFunc(rules, func(r rule, _ bool) bool {
		return r.pattern != "" && !strings.HasSuffix(r.pattern, "*") && l.byID(r.pattern) == nil
	})
}

// shownTo returns the UUIDs of all that the lists show to who, and the patterns of the quotas.
func (w *world) shownTo(who string) (shown map[string]bool, err error) {
	secret, err := os.ReadFile(w.tokenFile(who))
	w.must(err)
	ctx, cancel := context.WithTimeout(
		metadata.AppendToOutgoingContext(context.Background(), "authorization", "Bearer "+string(secret)), *patience)
	defer cancel()
	conn, shown := w.conn.Load(), map[string]bool{}
	live, noVolumes := w.admin().ListVolumes(ctx, &api.ListVolumesRequest{})
	for _, v := range live.GetVolumes() {
		shown[v.Id] = true
	}
	trash, noTrash := api.NewTrashAdminClient(conn).List(ctx, &api.ListTrashRequest{})
	for _, v := range trash.GetVolumes() {
		shown[v.Volume.Id] = true
	}
	snapshots, noSnapshots := api.NewSnapshotsClient(conn).ListSnapshots(ctx, &api.ListSnapshotsRequest{})
	for _, s := range snapshots.GetSnapshots() {
		shown[s.Id] = true
	}
	quotas, noQuotas := api.NewQuotasClient(conn).ListQuotas(ctx, &api.ListQuotasRequest{})
	for _, q := range quotas.GetQuotas() {
		shown[q.Pattern] = true
	}
	for _, err := range []error{noVolumes, noTrash, noSnapshots, noQuotas} {
		if err != nil && status.Code(err) != codes.PermissionDenied {
			return nil, err
		}
	}
	return shown, nil
}

// judgeSight checks that each principal sees what it may, and no more. What Firn deletes by itself may be missing.
func (w *world) judgeSight() {
	for _, who := range w.holders {
		w.await(wrongSight, func() (wrong string) {
			shown, err := w.shownTo(who)
			if err != nil {
				return err.Error()
			}
			compare := func(name, id string, of *volume, passing bool) {
				if may := w.model.may(who, "see", of); shown[id] != may && !(may && passing) {
					wrong = fmt.Sprintf("%s sees %s: %v, with %v", who, name, shown[id], w.model.rules)
				}
			}
			for _, v := range w.model.volumes {
				compare(v.name, v.id, v, v.trashed && w.filled)
				for _, s := range v.snapshots {
					compare(v.name+"@"+s.name, s.id, v, s.passing() || s.ghost || w.filled)
				}
			}
			for pattern := range w.model.quotas {
				compare("the quota for "+pattern, pattern, &volume{name: pattern}, false)
			}
			return wrong
		})
	}
}
