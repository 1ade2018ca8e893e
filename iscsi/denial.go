package iscsi

import "errors"

// Denial is the reason why a login was refused.
type Denial string

// The reasons for refusing a login.
const (
	DeniedAuthentication Denial = "authentication"
	DeniedForbidden      Denial = "forbidden"
	DeniedNotFound       Denial = "not_found"
	DeniedUnavailable    Denial = "unavailable"
	DeniedLimit          Denial = "limit"
	DeniedTargetError    Denial = "target_error"
	DeniedProtocol       Denial = "protocol"
)

// Denials lists all reasons.
var Denials = []Denial{DeniedAuthentication, DeniedForbidden, DeniedNotFound, DeniedUnavailable, DeniedLimit,
	DeniedTargetError, DeniedProtocol}

func (s loginStatus) denial() Denial {
	switch s {
	case loginAuth:
		return DeniedAuthentication
	case loginForbidden:
		return DeniedForbidden
	case loginNotFound:
		return DeniedNotFound
	case loginUnavailable:
		return DeniedUnavailable
	case loginTooMany, loginOutOfResource:
		return DeniedLimit
	case loginTargetError:
		return DeniedTargetError
	}
	return DeniedProtocol
}

// remedies say what an operator can do about a denial, unless the error already says it.
var remedies = map[Denial]string{
	DeniedAuthentication: "check account and secret in the initiator's settings, and that it uses CHAP",
	DeniedNotFound:       "check the target's name in the initiator's settings, or run discovery again",
	DeniedUnavailable:    "the initiator tries again by itself; the error says what it waits for",
	DeniedLimit:          "end sessions that are not needed, or raise the limit with firn's --iscsi-sessions",
}

// noteFailure counts and logs a failed login. It logs a warning for a refused initiator, but not
// for a port scan.
func (s *Server) noteFailure(l *loginPhase, err error) {
	log := s.opt.Log.With("addr", l.c.nc.RemoteAddr(), "initiator", l.initiator, "target", l.target)
	var refused *loginError
	s.mu.Lock()
	if errors.As(err, &refused) && refused.status == loginMoved {
		s.stats.Redirected++
		s.mu.Unlock()
		log.Debug("iSCSI login redirected", "err", err)
		return
	}
	s.stats.FailedLogins++
	if refused == nil {
		s.mu.Unlock()
		log.Debug("iSCSI login failed", "err", err)
		return
	}
	why := refused.status.denial()
	if s.stats.Denied == nil {
		s.stats.Denied = map[Denial]uint64{}
	}
	s.stats.Denied[why]++
	s.mu.Unlock()
	if s.opt.Refused != nil && (why == DeniedAuthentication || why == DeniedForbidden) {
		s.opt.Refused(l.who(), l.target, err)
	}
	if remedy := remedies[why]; remedy != "" {
		log = log.With("remedy", remedy)
	}
	log.Warn("iSCSI login refused", "reason", string(why), "err", err)
}
