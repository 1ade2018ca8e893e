package notify

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/textfmt"
)

const (
	// maxOfCode is how many problems of one code are reported singly. More are reported as one.
	maxOfCode = 10
	// maxAlerts bounds the problems in one message. The rest follow in the next.
	maxAlerts = 20
	// maxWaiting bounds the undelivered messages of a channel. Changes beyond it wait until there is room.
	maxWaiting = 16
	// maxText bounds the text of a problem and of its remedy, in characters.
	maxText = 400
)

// subjects finds what a problem is about, among the counts, sizes and times of its text.
var subjects = regexp.MustCompile(
	`\b(?:(?:node|disk|volume|gateway|member|standby|target|file system|channel) [^ ,]+|server-\d+)`)

// ofCluster are the codes whose texts name a subject only as an example.
var ofCluster = []string{api.ProblemEtcdUnavailable, api.ProblemVolumeTooLarge, api.ProblemVolumeSingleReplica,
	api.ProblemVolumeLacksNodes, api.ProblemScrubPaused, api.ProblemTierUnusable, api.ProblemTierCopying,
	api.ProblemTierStalled, api.ProblemReplicasLost, api.ProblemVolumeLacksReplicas}

// hiddenBy has the codes that take the place of a problem, or keep health from seeing it. They count if they are
// about the same subjects, or about none.
var hiddenBy = map[string][]string{
	api.ProblemDiskFilling:              {api.ProblemDiskFull, api.ProblemDiskFailed},
	api.ProblemDiskFull:                 {api.ProblemDiskFailed},
	api.ProblemDiskCorruptionRepaired:   {api.ProblemDiskCorruption},
	api.ProblemGroupsDegraded:           {api.ProblemGroupsWithoutMajority},
	api.ProblemVolumeLacksNodes:         {api.ProblemVolumeLacksReplicas},
	api.ProblemVolumeLacksReplicas:      {api.ProblemVolumeLacksNodes},
	api.ProblemVolumeNearQuota:          {api.ProblemGroupsWithoutMajority},
	api.ProblemTierDataLost:             {api.ProblemGroupsWithoutMajority},
	api.ProblemCertificateExpiring:      {api.ProblemCertificateExpired},
	api.ProblemEtcdFilling:              {api.ProblemEtcdFull},
	api.ProblemBackupOverdue:            {api.ProblemBackupFailed, api.ProblemBackupLost, api.ProblemBackupInFuture},
	api.ProblemBackupFailed:             {api.ProblemBackupLost},
	api.ProblemStandbyBehind:            {api.ProblemStandbyStuck},
	api.ProblemFileSystemWithoutStandby: {api.ProblemFileSystemUnserved},
	api.ProblemFileSystemFull:           {api.ProblemFileSystemUnserved},
}

// silent are the codes that hide all problems of their subject.
var silent = []string{api.ProblemNodeDown, api.ProblemEmptyNodeDown, api.ProblemNodeUnreachable, api.ProblemServerDown,
	api.ProblemGatewayDown}

// keyOf returns the code and the subjects of a problem, such as "node_down/node 2".
func keyOf(p *api.Problem) string {
	if slices.Contains(ofCluster, p.Code) {
		return p.Code
	}
	statement, _, _ := strings.Cut(p.What, ": ") // a reason follows
	return clean(strings.Join(append([]string{p.Code}, subjects.FindAllString(statement, 2)...), "/"))
}

func clean(text string) string {
	return textfmt.Cut(textfmt.Printable(strings.ReplaceAll(text, "\n", "; ")), maxText)
}

// view is the result of one look at the cluster.
type view struct {
	// alerts are those to report, errors first. present also has the keys of those that were summed up.
	alerts  []meta.Alert
	present map[string]bool
	// partial says that problems may be missing.
	partial bool
}

func viewOf(problems []*api.Problem, partial bool) view {
	v, count := view{present: map[string]bool{}, partial: partial}, map[string]int{}
	var all []meta.Alert
	for _, p := range slices.SortedStableFunc(slices.Values(problems),
		func(a, b *api.Problem) int { return cmp.Compare(a.Severity, b.Severity) }) { // "error" < "warning"
		if key := keyOf(p); !v.present[key] {
			v.present[key] = true
			count[p.Code]++
			all = append(all, meta.Alert{Key: key, Code: p.Code, Severity: p.Severity, What: clean(p.What),
				Remedy: clean(p.Remedy)})
		}
	}
	for _, a := range all {
		if count[a.Code] > maxOfCode {
			if a.Key = a.Code + "/many"; v.present[a.Key] {
				continue
			}
			v.present[a.Key] = true
			a.What = fmt.Sprintf("%d problems like this one: %s", count[a.Code], a.What)
		}
		v.alerts = append(v.alerts, a)
	}
	return v
}

// lacks reports whether a problem is gone, and not just hidden by a greater one.
func (v view) lacks(a meta.Alert) bool {
	hides := func(code string) bool { return v.present[code] || v.present[code+strings.TrimPrefix(a.Key, a.Code)] }
	if v.partial || v.present[a.Key] || slices.ContainsFunc(hiddenBy[a.Code], hides) ||
		strings.HasPrefix(a.Code, "backup_") && v.present[api.ProblemBackupsMore] {
		return false
	}
	return !slices.ContainsFunc(strings.Split(a.Key, "/"), func(subject string) bool {
		return slices.ContainsFunc(silent, func(code string) bool { return v.present[code+"/"+subject] })
	})
}

// timers decide when the problems of one channel begin and end. The zero value is ready.
type timers struct {
	// seen rises while a problem is there and falls while it is not, so one that is mostly there begins, too.
	seen map[string]time.Duration
	// gone is how long an open problem has been away without a break.
	gone map[string]time.Duration
}

// observe counts a view that was taken a time after the last one.
func (t *timers) observe(v view, open []meta.Alert, after, delay time.Duration) {
	seen, gone := map[string]time.Duration{}, map[string]time.Duration{}
	for key, d := range t.seen {
		if d > after {
			seen[key] = d - after
		}
	}
	count := func(from, to map[string]time.Duration, key string) {
		to[key] = 0
		if d, before := from[key]; before {
			to[key] = min(d+after, delay)
		}
	}
	for _, a := range v.alerts {
		count(t.seen, seen, a.Key)
	}
	for _, a := range open {
		if v.lacks(a) {
			count(t.gone, gone, a.Key)
		}
	}
	t.seen, t.gone = seen, gone
}

func has(all []meta.Alert, a meta.Alert) bool {
	return slices.ContainsFunc(all, func(b meta.Alert) bool { return a.Key == b.Key })
}

// advance returns box with a further message, if problems have begun or ended. Those in told do not begin again.
func (t *timers) advance(c meta.Channel, box meta.Outbox, v view, told []meta.Alert, gateway string) meta.Outbox {
	m := newNotification(gateway)
	for _, a := range v.alerts {
		wanted := (!c.ErrorsOnly || a.Severity == api.SeverityError) && a.Key != keyOf(failing(c.Name, ""))
		if wanted && t.seen[a.Key] >= c.Delay && !has(box.Open, a) && !has(told, a) && len(m.Begun) < maxAlerts {
			m.Begun = append(m.Begun, a)
		}
	}
	var open []meta.Alert
	for _, a := range box.Open {
		if t.gone[a.Key] >= c.Delay && len(m.Begun)+len(m.Ended) < maxAlerts {
			a.Remedy = ""
			m.Ended = append(m.Ended, a)
		} else {
			open = append(open, a)
		}
	}
	if len(m.Begun)+len(m.Ended) > 0 && len(box.Waiting) < maxWaiting {
		box.Open, box.Waiting = append(open, m.Begun...), append(slices.Clip(box.Waiting), m)
	}
	return box
}

func failing(channel, why string) *api.Problem {
	return &api.Problem{Code: api.ProblemNotifyFailing, Severity: api.SeverityWarning,
		What: fmt.Sprintf("notifications to channel %s fail: %s", channel, why),
		Remedy: fmt.Sprintf("they are tried again; check it with `firn notify test %s`, or remove it and add it anew",
			channel)}
}
