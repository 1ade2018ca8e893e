package member

import (
	"fmt"
	"strings"
	"time"

	"firn.io/firn/api"
)

// maxClockSkew is how far the times of two servers may differ without a warning. One that is behind renews its
// certificate late, and one that is ahead refuses those of others early.
const maxClockSkew = 24 * time.Hour

// noteTime records what the outcome of a greeting says about the time of day.
func (p *peerState) noteTime(theirs hello, err error) {
	p.ahead, p.expired = 0, err != nil && strings.Contains(err.Error(), "expired") // an alert of TLS has no type
	if !theirs.Time.IsZero() {
		p.ahead = time.Until(theirs.Time)
	}
}

// causes reports what keeps a server out although it was started, or will.
func (s serverView) causes() []*api.Problem {
	p := &api.Problem{Code: api.ProblemServerClock, Severity: api.SeverityWarning,
		Remedy: "compare `date` on the servers, and set the clock that is wrong: certificates are then renewed by themselves"}
	switch h := s.heard; {
	case h.oldCopy:
		p.Code, p.What = api.ProblemServerOldCopy, fmt.Sprintf("%s was started from an old copy, and is refused", s)
		p.Remedy = fmt.Sprintf("start the original and all other servers, and read `firn health` on each, in case the copy has served old data; if the original is gone, replace it with `firn server rm %s`, `firn invite` and `firn join`",
			s.Name())
	case h.split:
		p.Code = api.ProblemServerOldCopy
		p.What = fmt.Sprintf("%s and this server refuse each other: one has run with an old copy of a third server, so each may have writes that the other lacks", s)
		p.Remedy = "choose whose data to keep, stop the other server, and run `firn rescue` on the chosen one (`firn server rm` if it has a majority); the one that was off when the copy started has the writes from before the rollback"
	case h.expired:
		p.What = fmt.Sprintf("%s and this server cannot connect: one finds the other's certificate expired", s)
	case h.ahead.Abs() > maxClockSkew:
		p.What = fmt.Sprintf("the clocks of %s and of this server differ by %.0f hours", s, h.ahead.Abs().Hours())
	default:
		return nil
	}
	return []*api.Problem{p}
}
