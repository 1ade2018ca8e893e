package backup

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
)

// Keep is a retention policy for a volume's backups. It keeps what any of its rules keeps.
type Keep []keepRule

// keepRule keeps the newest backup in each of the last count periods that have a backup. With within,
// it keeps all backups of the last count periods of the calendar instead.
type keepRule struct {
	count  int
	unit   *periodUnit
	within bool
}

// periodUnit is a kind of period.
type periodUnit struct {
	noun, adjective string
	// period names the period that a time is in.
	period func(time.Time) string
	back   func(t time.Time, n int) time.Time
}

var periods = map[string]*periodUnit{
	"hourly": {"hour", "hourly", func(t time.Time) string { return t.Format("2006-01-02 15") },
		func(t time.Time, n int) time.Time { return t.Add(-time.Duration(n) * time.Hour) }},
	"daily": {"day", "daily", func(t time.Time) string { return t.Format(time.DateOnly) },
		func(t time.Time, n int) time.Time { return t.AddDate(0, 0, -n) }},
	"weekly": {"week", "weekly", func(t time.Time) string { year, week := t.ISOWeek(); return fmt.Sprint(year, week) },
		func(t time.Time, n int) time.Time { return t.AddDate(0, 0, -7*n) }},
	"monthly": {"month", "monthly", func(t time.Time) string { return t.Format("2006-01") },
		func(t time.Time, n int) time.Time { return t.AddDate(0, -n, 0) }},
	"yearly": {"year", "yearly", func(t time.Time) string { return t.Format("2006") },
		func(t time.Time, n int) time.Time { return t.AddDate(-n, 0, 0) }},
}

// maxWithin bounds the count of a rule with within, so that its beginning does not overflow.
const maxWithin = 1_000_000

// parseRule parses a count and a unit, such as 7d or daily:7. It also takes the words that String prints.
func parseRule(word string) (keepRule, bool) {
	period, count, ok := units.ParseRetention(word)
	if !ok {
		return keepRule{}, false
	}
	return keepRule{count: count, unit: periods[period]}, true
}

// ParseKeep parses a list such as 7d,4w,12m or daily:7,weekly:4,monthly:12.
func ParseKeep(text string) (k Keep, err error) {
	for _, word := range strings.Split(text, ",") {
		r, ok := parseRule(word)
		if !ok {
			return nil, block.Errorf(block.Invalid,
				"%q does not say what to keep: write 7d,4w,12m for the newest backup of each of 7 days, 4 weeks and 12 months (also h, y)",
				text)
		}
		k = append(k, r)
	}
	return k, nil
}

// ParseWithin parses a time such as 14d, and returns the policy that keeps all backups of that time.
func ParseWithin(text string) (Keep, error) {
	r, ok := parseRule(text)
	if r.within = true; !ok || r.count > maxWithin || strings.Contains(text, ":") {
		return nil, block.Errorf(block.Invalid,
			"%q is no time in which all backups stay: write it as 48h, 14d, 4w, 6m (months) or 1y", text)
	}
	return Keep{r}, nil
}

// String spells the policy out.
func (k Keep) String() string {
	words := make([]string, len(k))
	for i, r := range k {
		switch {
		case !r.within:
			words[i] = fmt.Sprintf("%d %s", r.count, r.unit.adjective)
		case r.count == 1:
			words[i] = "all of the last " + r.unit.noun
		default:
			words[i] = fmt.Sprintf("all of the last %d %ss", r.count, r.unit.noun)
		}
	}
	return strings.Join(words, ", ")
}

// surplus returns the entries that no rule of periods keeps. The newest entry is never among them.
func (k Keep) surplus(all []Entry, zone *time.Location) []Entry {
	kept := map[ID]bool{}
	for _, r := range k {
		seen := map[string]bool{}
		for _, e := range slices.Backward(all) {
			if p := r.unit.period(cmp.Or(e.Date, e.Taken).In(zone)); !r.within && !seen[p] && len(seen) < r.count {
				seen[p], kept[e.ID] = true, true
			}
		}
	}
	return slices.DeleteFunc(slices.Clone(all[:max(0, len(all)-1)]), func(e Entry) bool { return kept[e.ID] })
}

// recent reports whether a rule keeps e because it was taken or stored lately.
func (k Keep) recent(e Entry, now time.Time) bool {
	return slices.ContainsFunc(k, func(r keepRule) bool {
		return r.within && !later(e.Date, e.Stored).Before(r.unit.back(now, r.count))
	})
}

// spare returns the backups that the policy does without. The rules are applied to all backups, to the whole ones,
// to the whole ones with a trusted date, and to the whole ones by their own dates, since the wrong ones may have been
// trusted. What stays in any of these rounds stays. So a backup that is damaged or wrongly dated takes no other's
// place, and still ends when its time has come.
func (k Keep) spare(h *backupHistory, damage map[ID]error, now time.Time) map[ID]bool {
	whole := slices.DeleteFunc(slices.Clone(h.backups), func(e Entry) bool { return damage[e.ID] != nil })
	trusted := slices.DeleteFunc(slices.Clone(whole), func(e Entry) bool { return e.Doubt != "" })
	literal := slices.Clone(whole)
	for i := range literal {
		literal[i].Date = literal[i].Taken
	}
	out := map[ID]bool{}
	if len(whole) == 0 {
		return out
	}
	rounds := map[ID]int{} // in which a backup stays
	for _, round := range [][]Entry{h.backups, whole, trusted, literal} {
		for _, e := range round {
			rounds[e.ID]++
		}
		for _, e := range k.surplus(round, now.Location()) {
			rounds[e.ID]--
		}
	}
	for i, e := range h.backups {
		// A manifest of a newer format, or in an archive, may be that of a good backup.
		if rounds[e.ID] == 0 && !h.isNewest(i) && !k.recent(e, now) && (e.Err == nil || isDamage(e.Err)) {
			out[e.ID] = true
		}
	}
	return out
}
