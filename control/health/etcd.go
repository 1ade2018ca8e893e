package health

import (
	"fmt"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/units"
)

// EtcdUnavailable returns the problem that etcd does not answer.
func EtcdUnavailable(err error) *api.Problem {
	return &api.Problem{Code: api.ProblemEtcdUnavailable, Severity: api.SeverityError, What: err.Error(),
		Remedy: "volumes can be attached, created and changed again when it answers"}
}

// memberProblems reports the members of etcd that take no part.
func memberProblems(u meta.Usage) (out []*api.Problem) {
	for _, m := range u.Members {
		p := &api.Problem{Code: api.ProblemEtcdMemberDown, Severity: api.SeverityError,
			What: fmt.Sprintf("member %s of etcd, at %s, ", m.Name, m.Addr)}
		switch {
		case m.State == meta.MemberCutOff:
			p.What += "has no leader"
			p.Remedy = "start the members that are down, and check the network between them"
		case m.State != meta.MemberDown:
			continue
		case u.Embedded:
			p.What += "does not answer"
			p.Remedy = "start that server, or check the network to it. If it is gone for good, remove it with `firn server rm`, and join a new one"
		default:
			p.What += "does not answer"
			p.Remedy = fmt.Sprintf("start it, or check the network to it. If it is gone for good, replace it: `etcdctl member remove %x`, then `etcdctl member add`, and correct --etcd everywhere", m.ID)
		}
		if m.Learner {
			p.Code, p.Severity = api.ProblemEtcdLearnerDown, api.SeverityWarning
		} else {
			p.Remedy += ". Stop no other member meanwhile: without a majority, nothing can be attached"
		}
		out = append(out, p)
	}
	return out
}

// CheckEtcd reports dead members, alarms, an outdated version of etcd, and a database that is nearly full, since a
// full etcd refuses every change.
func CheckEtcd(u meta.Usage) (out []*api.Problem) {
	problem := func(code, severity, what, remedy string) {
		out = append(out, &api.Problem{Code: code, Severity: severity, What: what, Remedy: remedy})
	}
	out = memberProblems(u)
	const makeRoom = "compact and defragment it"
	for _, alarm := range u.Alarms {
		switch {
		case strings.Contains(alarm, meta.AlarmNoSpace) && u.Embedded:
			problem(api.ProblemEtcdFull, api.SeverityError,
				"the embedded etcd has used up its quota, and refuses every change: nothing can be attached",
				"wait a few seconds, since `firn up` makes room in it by itself; if this stays, make room on the file system of --data, where the log, etcd/etcd.log, says more")
		case strings.Contains(alarm, meta.AlarmNoSpace):
			problem(api.ProblemEtcdFull, api.SeverityError,
				"etcd has used up its quota, and refuses every change: nothing can be attached, and nodes and gateways that start wait",
				makeRoom+" (`etcdctl compact`, `etcdctl defrag --cluster`), then `etcdctl alarm disarm`")
		case strings.Contains(alarm, meta.AlarmCorrupt):
			problem(api.ProblemEtcdCorrupt, api.SeverityError,
				"members of etcd disagree about their data ("+alarm+
					"): it answers nothing any more",
				"back up the data of all members, and do not disarm the alarm before this is repaired: `etcdctl endpoint hashkv --cluster` shows which member differs; remove it, empty its folder and add it again, or restore a backup")
		default:
			problem(api.ProblemEtcdAlarm, api.SeverityError, "etcd complains: "+alarm,
				"look at `etcdctl endpoint status --cluster` and at the logs of its members")
		}
	}
	if what := u.Outdated(); what != "" {
		problem(api.ProblemEtcdOutdated, api.SeverityWarning, what, meta.InstallEtcd)
	}
	if len(u.Unnamed) > 0 {
		problem(api.ProblemEtcdSingleEndpoint, api.SeverityWarning,
			"--etcd names one member of several: while that one is away, nothing can be attached or created, although the others answer",
			u.NameMembers())
	}
	if len(u.Alarms) == 0 && u.Alarm() && !u.Embedded {
		problem(api.ProblemEtcdFilling, api.SeverityWarning,
			fmt.Sprintf("etcd's database has grown to %s: beyond its quota (--quota-backend-bytes of etcd, 2G if it is not set) it refuses every change",
				units.FormatSize(u.Bytes)), makeRoom+", or raise the quota")
	}
	return out
}
