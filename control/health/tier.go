package health

import (
	"fmt"
	"slices"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

// Tier is what the nodes report about the object store, besides api.Node.Tier.
type Tier struct {
	HasColdData bool
	// Copying lists the nodes that are still copying objects from the former store (--tier-from).
	Copying []string
	// Shared is the reason to suspect that a copy of the cluster uses the same store, or empty.
	Shared string
	// Lost holds the ranges that the store has lost, sorted by volume.
	Lost []*api.TierRange
	// Stalled is the reason why a request to move a volume makes no progress, or empty.
	Stalled string
}

// CheckTier returns the problems of the object store.
func CheckTier(t Tier, nodes []*api.Node) []*api.Problem {
	out := append(t.problems(nodes), losses(t.Lost)...)
	if t.Stalled != "" {
		out = append(out, &api.Problem{Code: api.ProblemTierStalled, Severity: api.SeverityWarning, What: t.Stalled})
	}
	return out
}

// problems reports problems of the object store. They are errors if there are cold data, and
// warnings otherwise.
func (c Tier) problems(nodes []*api.Node) (out []*api.Problem) {
	severity, remedy := api.SeverityWarning, "nothing becomes cold until that is fixed; all data are served"
	if c.HasColdData {
		severity, remedy = api.SeverityError,
			"until that is fixed, reads of cold data may wait, and nothing else becomes cold; hot data are served, and writes go on"
	}
	var texts []string
	by := map[string][]string{}
	for _, n := range nodes {
		what := ""
		switch t := n.Tier; {
		case t == nil:
		case t.Problem != "":
			what = t.Problem
		case t.Url == "" && severity == api.SeverityError:
			what = "it was started without --tier, and cannot read cold data: give it the --tier that this cluster uses"
		}
		if what == "" {
			continue
		}
		if by[what] == nil {
			texts = append(texts, what)
		}
		by[what] = append(by[what], fmt.Sprint(n.Id))
	}
	for _, what := range texts {
		out = append(out, &api.Problem{Code: api.ProblemTierUnusable, Severity: severity, Remedy: remedy,
			What: fmt.Sprintf("object store, as %s %s %s: %s", textfmt.Plural(len(by[what]), "node"),
				strings.Join(by[what], ", "), says(len(by[what])), what)})
	}
	if len(c.Copying) > 0 {
		out = append(out, &api.Problem{Code: api.ProblemTierCopying, Severity: api.SeverityWarning,
			What: fmt.Sprintf("%s %s may still need cold data from the store of --tier-from",
				textfmt.Plural(len(c.Copying), "node"), strings.Join(c.Copying, ", ")),
			Remedy: "they are being copied: keep --tier-from and that store until this message is gone"})
	}
	if c.Shared != "" {
		out = append(out, &api.Problem{Code: api.ProblemTierShared, Severity: api.SeverityWarning,
			What:   "nothing is deleted from the object store: " + c.Shared,
			Remedy: "if the other one is in use, start the copy with a --tier of its own, and --tier-from with the present one; if it is gone for good, run `firn tier claim` here"})
	}
	return out
}

func says(n int) string {
	if n == 1 {
		return "says"
	}
	return "say"
}

// shownLosses is how many lost ranges of one volume `firn health` shows.
const shownLosses = 3

// losses reports, for each volume, the data that cannot be read because the object store has lost
// them.
func losses(all []*api.TierRange) (out []*api.Problem) {
	for len(all) > 0 {
		n := slices.IndexFunc(all, func(r *api.TierRange) bool { return r.Volume != all[0].Volume })
		if n < 0 {
			n = len(all)
		}
		var texts []string
		for _, r := range all[:min(n, shownLosses)] {
			state := "is missing"
			if r.Damaged {
				state = "is damaged"
			}
			texts = append(texts, fmt.Sprintf("%s at %d (its object %s %s)",
				units.FormatSize(r.Bytes), r.Offset, r.Object, state))
		}
		if n > shownLosses {
			texts = append(texts, fmt.Sprintf("and %d other ranges, which `firn tier fsck` lists", n-shownLosses))
		}
		if clones := all[0].Clones; len(clones) > 0 {
			texts = append(texts, "which clones may read too: "+strings.Join(clones, ", "))
		}
		kind, remedy := "volume", "overwrite these ranges completely"
		if strings.Contains(all[0].Volume, "@") {
			kind, remedy = "snapshot", "remove the snapshot, which also gives up the rest of it for good"
		}
		out = append(out, &api.Problem{Code: api.ProblemTierDataLost, Severity: api.SeverityError,
			What:   fmt.Sprintf("%s %q: the object store has lost %s", kind, all[0].Volume, strings.Join(texts, ", ")),
			Remedy: "reads there fail with I/O errors, everything else is served; restore the objects from a backup of the store, or " + remedy})
		all = all[n:]
	}
	return out
}
