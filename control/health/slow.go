package health

import (
	"fmt"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/leaders"
)

// slowProblems reports a node, or its disks, if they have stayed much slower than their peers (C9).
func slowProblems(node uint32, verdicts []leaders.Verdict) (out []*api.Problem) {
	const meanwhile = "leaders and reads avoid it where other replicas allow that, and return when it is well. "
	for _, v := range verdicts {
		takes, peers := v.Takes.Round(time.Millisecond), v.Peers.Round(10*time.Microsecond)
		switch {
		case !v.Confirmed:
		case v.Symptom == leaders.Lag:
			out = append(out, &api.Problem{Code: api.ProblemNodeSlow, Severity: api.SeverityWarning,
				What:   fmt.Sprintf("node %d is slow: its process runs %v late, other nodes %v", node, takes, peers),
				Remedy: meanwhile + "Check its machine for overload, swapping and limits on processor time"})
		case v.Symptom == leaders.Link:
			how := fmt.Sprintf("delay and loss cost %v on each trip, and %v between other nodes", takes, peers)
			if v.Takes >= leaders.Stuck {
				how = "it answers, but data takes over a second or does not arrive"
			}
			out = append(out, &api.Problem{Code: api.ProblemNodeSlow, Severity: api.SeverityWarning,
				What:   fmt.Sprintf("node %d has a bad network link: %s", node, how),
				Remedy: meanwhile + "Check its cable, and the speed, errors and MTU of its interface and switch port"})
		default:
			out = append(out, &api.Problem{Code: api.ProblemDiskSlow, Severity: api.SeverityWarning,
				What: fmt.Sprintf("disk %v of node %d is slow: its %s take %v, those of other disks %v",
					v.Disk, node, v.Symptom, takes, peers),
				Remedy: meanwhile + fmt.Sprintf("Check its SMART data and what else uses it; `firn disk drain %v` empties it", v.Disk)})
		}
	}
	return out
}
