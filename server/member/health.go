package member

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"firn.io/firn/api"
)

const withItsServer = "it returns by itself while its server runs: see `firn server ls`, and stop no other server meanwhile"

// remedies replace advice that is meant for separate nodes, and for an etcd of one's own.
var remedies = map[string]string{
	api.ProblemNodeDown:        withItsServer,
	api.ProblemEmptyNodeDown:   withItsServer,
	api.ProblemEtcdMemberDown:  withItsServer,
	api.ProblemEtcdLearnerDown: withItsServer,
	api.ProblemNodeUnreachable: "unless its server has just stopped or left, check the network to that port",
	api.ProblemGroupsDegraded:  "stop no other server until they are whole: start the servers that are down, with their disks mounted, and replace removed ones with `firn invite` and `firn join`",
	api.ProblemReplicasLost:    "a new replica needs a server that has room, and no copy yet: add one with `firn invite` and `firn join`, or replace the failed disk",
}

// Problems adds those of the servers to the other problems of `firn health`.
func (m *Member) Problems(others []*api.Problem) (out []*api.Problem) {
	if len(m.state().Roster.Servers) == 0 {
		return others
	}
	stuck := slices.ContainsFunc(others, func(p *api.Problem) bool { return p.Code == api.ProblemEtcdUnavailable })
	if m.state().Roster.Rescuing {
		out = append(out, &api.Problem{Code: api.ProblemRescueUnfinished, Severity: api.SeverityError,
			What: "a rescue has not finished", Remedy: "unless it still runs, run `firn rescue` again"})
	}
	all := m.servers()
	links := badLinksOf(all)
	out = append(out, links.problems()...)
	for _, s := range all {
		out = append(out, s.causes()...)
		if s.heard.split {
			continue
		}
		if !s.heard.up && time.Since(s.heard.worked) > helloTime {
			if !links.between(m.Self(), s.Server) || !s.heard.link.Verdict.Fault.Blocks() {
				out = append(out, downProblem(s, stuck && majorityDown(all)))
			}
			if time.Since(s.heard.called) > checkedFor { // one that has lost its address still calls, and says so
				continue
			}
		}
		out = append(out, diskProblems(s)...)
		for _, trouble := range s.heard.Troubles {
			out = append(out, &api.Problem{Code: api.ProblemServerTask, Severity: api.SeverityWarning,
				What:   fmt.Sprintf("%s cannot %s", s, trouble),
				Remedy: "remove the cause: the server tries again every second"})
		}
	}
	allRun := !slices.ContainsFunc(out, func(p *api.Problem) bool { return p.Code == api.ProblemServerDown })
	for _, p := range others {
		remedy := cmp.Or(remedies[p.Code], p.Remedy)
		if p.Code == api.ProblemGroupsDegraded && len(links) > 0 && allRun {
			remedy = "stop no server until they are whole: first repair the network"
		}
		out = append(out, &api.Problem{Code: p.Code, Severity: p.Severity, What: p.What, Remedy: remedy})
	}
	return out
}

func downProblem(s serverView, noMajority bool) *api.Problem {
	p := &api.Problem{Code: api.ProblemServerDown, Severity: api.SeverityWarning,
		What: fmt.Sprintf("%s does not answer at %s", s.Name(), s.Addr),
		Remedy: fmt.Sprintf("start it, or check its network in both directions; if it is gone for good, replace it with `firn server rm %s`, `firn invite` and `firn join`",
			s.Name())}
	switch {
	case s.heard.accepts && len(s.causes()) == 0:
		p.What += ", although its machine accepts connections there"
		p.Remedy = "check whether its process is paused, its system disk hangs, or its network loses the large packets that it sends"
	case noMajority:
		p.Remedy = "start it; if all addresses have changed, restart this server with the new ones in --peers; if a majority is gone for good, see `firn rescue`"
	}
	return p
}
