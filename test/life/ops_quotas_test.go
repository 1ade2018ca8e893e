//go:build e2e || system || long

package life

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"firn.io/firn/api"
)

// leastTaken returns what the listed volumes and snapshots take of a quota. Firn also counts what no list shows.
func (w *world) leastTaken(pattern string) (sum int64) {
	for _, v := range w.model.volumes {
		if l := w.seen.byID(v.id); matches(pattern, v.name) && !(v.trashed && w.filled) {
			bytes := l.SizeBytes
			for _, s := range v.snapshots {
				if !s.passing() && !s.ghost && !s.expendable {
					bytes += s.data.size()
				}
			}
			sum += bytes * int64(l.Replicas)
		}
	}
	return sum
}

func limits(quotas []*api.Quota) map[string]int64 {
	out := map[string]int64{}
	for _, q := range quotas {
		out[q.Pattern] = q.LimitBytes
	}
	return out
}

// judgeQuotas checks that Firn counts all that the model has, and that no step has gone beyond a quota. before are
// the quotas that were listed before the step.
func (w *world) judgeQuotas(before []*api.Quota) {
	for _, q := range w.seen.quotas {
		least := w.leastTaken(q.Pattern)
		was := find(before, func(was *api.Quota) bool { return was.Pattern == q.Pattern })
		if least > q.TakenBytes || was != nil && least > max(q.LimitBytes, was.LimitBytes, was.TakenBytes) {
			w.fail(overQuota, "%d bytes are taken of {%v}, which was {%v}. Listed:%v", least, q, was, w.seen)
		}
	}
}

// overQuota reports whether a step was refused for a quota that the model has.
func (w *world) overQuota(o *outcome) bool {
	return slices.ContainsFunc(w.seen.quotas, func(q *api.Quota) bool {
		return strings.Contains(o.Stdout+o.Stderr, `the quota for \"`+q.Pattern+`\"`)
	})
}

// liftsQuota plans the removal of the first quota, if there is one.
func (w *world) liftsQuota() *step {
	if len(w.model.quotas) == 0 {
		return nil
	}
	pattern := slices.Min(slices.Collect(maps.Keys(w.model.quotas)))
	return &step{args: []string{"quota", "rm", pattern}, sure: true,
		does: []effect{func(m *model) bool { delete(m.quotas, pattern); return true }}}
}

var quotaOperations = ofTeams([]operation{
	{name: "quota set", weight: 14, then: "volume create, volume resize, volume clone, snapshot create",
		plan: func(w *world, d dice) *step {
			pattern := w.pattern(d)
			if w.climate.themes&full != 0 && matches(pattern, ballastName) {
				return nil
			}
			bytes := w.leastTaken(pattern) + pick[int64](d, 0, 4*mib, 12*mib, 36*mib)
			return &step{args: []string{"quota", "set", pattern, fmt.Sprint(bytes)}, sure: true,
				does: []effect{func(m *model) bool { m.quotas[pattern] = bytes; return true }}}
		}},
	{name: "quota rm", weight: 8, plan: func(w *world, _ dice) *step { return w.liftsQuota() }},
	{name: "quota ls", weight: 0.5, plan: shows("quota ls")},
})
