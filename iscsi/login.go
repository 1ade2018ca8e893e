package iscsi

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"firn.io/firn/internal/block"
	"firn.io/firn/iscsi/pdu"
)

// loginStatus is the status of a login response: class and detail (RFC 7143, 11.13.5).
type loginStatus uint16

const (
	loginOK            loginStatus = 0x0000
	loginMoved         loginStatus = 0x0101
	loginInitiator     loginStatus = 0x0200
	loginAuth          loginStatus = 0x0201
	loginForbidden     loginStatus = 0x0202
	loginNotFound      loginStatus = 0x0203
	loginVersion       loginStatus = 0x0205
	loginTooMany       loginStatus = 0x0206
	loginMissing       loginStatus = 0x0207
	loginSessionType   loginStatus = 0x0209
	loginNoSession     loginStatus = 0x020a
	loginInvalid       loginStatus = 0x020b
	loginTargetError   loginStatus = 0x0300
	loginUnavailable   loginStatus = 0x0301
	loginOutOfResource loginStatus = 0x0302
)

// loginError ends a login with a status.
type loginError struct {
	status loginStatus
	err    error
}

func (e *loginError) Error() string { return e.err.Error() }

func (e *loginError) Unwrap() error { return e.err }

func refuse(s loginStatus, format string, args ...any) error {
	return &loginError{s, fmt.Errorf("iscsi: "+format, args...)}
}

// statusOf returns the login status for an error of opening a target.
func statusOf(err error) loginStatus {
	var l *loginError
	var moved *MovedError
	switch {
	case errors.As(err, &l):
		return l.status
	case errors.As(err, &moved):
		return loginMoved
	case errors.Is(err, errAuthentication):
		return loginAuth
	}
	switch block.KindOf(err) {
	case block.NotFound:
		return loginNotFound
	case block.Denied:
		return loginForbidden
	case block.Busy, block.Unavailable, block.Canceled, block.Fenced:
		return loginUnavailable
	case block.Internal:
		return loginTargetError
	}
	return loginInitiator
}

// Stages of a login.
const (
	stageSecurity    = 0
	stageOperational = 1
	stageFull        = 3
)

// maxLoginText limits the text of one login request over all its PDUs.
const maxLoginText = 64 << 10

// maxLoginRounds limits the requests of one login.
const maxLoginRounds = 64

// loginPhase is the negotiation at the start of a connection.
type loginPhase struct {
	c         *conn
	p         sessionParams
	initiator string
	target    string
	discovery bool
	isid      [6]byte
	tsih, cid uint16
	stage     int
	first     bool
	access    Access
	auth      chapExchange
	// secure is true once the security stage is complete. known is true once the initiator has authenticated, or
	// if no authentication is required.
	secure, known bool
	seen          map[string]bool
	text          []byte
	itt           uint32
	cmdSN         uint32
}

// run negotiates until the full feature phase. If it refuses the login, it sends the response before
// returning the error.
func (l *loginPhase) run(ctx context.Context) error {
	l.p, l.first, l.seen = defaultParams(), true, map[string]bool{}
	for round := 0; ; round++ {
		h, data, err := l.c.readLogin()
		if err != nil {
			l.c.s.noteFailure(l, err)
			return err
		}
		if round == maxLoginRounds {
			err = refuse(loginInitiator, "more than %d login requests", maxLoginRounds)
		}
		var final bool
		if err == nil {
			final, err = l.request(ctx, h, data)
		}
		if err != nil {
			refused := &loginError{statusOf(err), err}
			l.c.s.noteFailure(l, refused) // before answering, so that the initiator never sees stale counters
			l.respond(h, h.Flags()&0x0c, redirect(err), refused.status)
			return refused
		}
		if final {
			return nil
		}
	}
}

// respond sends a login response. byte1 holds its flags and stages.
func (l *loginPhase) respond(req *pdu.Header, byte1 byte, text []byte, status loginStatus) {
	var h pdu.Header
	h.SetOpcode(pdu.LoginRsp)
	h[1] = byte1
	copy(h[8:14], req[8:14])
	binary.BigEndian.PutUint16(h[14:], l.tsih)
	h.SetWord(pdu.AtITT, req.ITT())
	binary.BigEndian.PutUint16(h[36:], uint16(status))
	cmdSN := req.Word(pdu.AtCmdSN)
	l.c.out.window = func() (uint32, uint32) { return cmdSN, cmdSN }
	l.c.out.send(&h, text, takesStatSN, nil)
}

// request handles one login PDU. If the PDU ends the negotiation, request opens the target.
func (l *loginPhase) request(ctx context.Context, h *pdu.Header, data []byte) (final bool, err error) {
	if err := l.check(h); err != nil {
		return false, err
	}
	if len(l.text)+len(data) > maxLoginText {
		return false, refuse(loginInitiator, "more than %d bytes of login text", maxLoginText)
	}
	l.text = append(l.text, data...)
	if h.Has(pdu.Continue) {
		if h.Has(pdu.Transit) {
			return false, refuse(loginInitiator, "a login request has both T and C")
		}
		l.respond(h, h.Flags()&0x0c, nil, loginOK)
		return false, nil
	}
	pairs, err := pdu.ParseText(l.text)
	l.text = l.text[:0]
	if err != nil {
		return false, refuse(loginInitiator, "%w", err)
	}
	keys, err := valuesOf(pairs)
	if err != nil {
		return false, refuse(loginInitiator, "%w", err)
	}
	var out []pdu.Pair
	if l.first {
		if out, err = l.declare(ctx, keys); err != nil {
			return false, err
		}
	}
	stage, next := int(h.Flags()>>2&3), int(h.Flags()&3)
	more, err := l.keys(stage, pairs, keys)
	if err != nil {
		return false, err
	}
	out = append(out, more...)
	transit := h.Has(pdu.Transit)
	if transit && stage == stageSecurity && !l.secure {
		transit = false // the security stage is not finished
	}
	if transit && next == stageFull && !l.secure {
		return false, refuse(loginAuth, "the initiator did not authenticate: %w", errAuthentication)
	}
	byte1 := h.Flags() & 0x0c
	if transit {
		byte1 |= pdu.Transit | byte(next)
		if l.stage = next; next == stageFull {
			return true, l.enter(ctx, h, byte1, out)
		}
	}
	l.respond(h, byte1, encode(out), loginOK)
	return false, nil
}

// valuesOf returns the values by key. A key may appear only once in a request.
func valuesOf(pairs []pdu.Pair) (map[string]string, error) {
	keys := map[string]string{}
	for _, p := range pairs {
		if _, twice := keys[p.Key]; twice {
			return nil, fmt.Errorf("key %s appears twice", p.Key)
		}
		keys[p.Key] = p.Value
	}
	return keys, nil
}

func encode(pairs []pdu.Pair) (text []byte) {
	for _, p := range pairs {
		text = pdu.AppendText(text, p.Key, p.Value)
	}
	return text
}

// check validates a login PDU's version and stages, and that it belongs to the same login as the earlier PDUs.
func (l *loginPhase) check(h *pdu.Header) error {
	stage, next := int(h.Flags()>>2&3), int(h.Flags()&3)
	if h[3] != 0 {
		return refuse(loginVersion, "the initiator requires at least version %d of the protocol", h[3])
	}
	cid := uint16(h.Word(pdu.AtCID) >> 16)
	if l.first && l.itt == 0 && l.cmdSN == 0 && len(l.text) == 0 {
		copy(l.isid[:], h[8:14])
		l.tsih, l.cid, l.itt, l.cmdSN, l.stage = binary.BigEndian.Uint16(h[14:]), cid, h.ITT(), h.Word(pdu.AtCmdSN),
			stage
	} else if l.isid != [6]byte(h[8:14]) || l.cid != cid || l.itt != h.ITT() {
		return refuse(loginInitiator, "a login request belongs to another login")
	}
	if stage == 2 || stage == stageFull || stage != l.stage {
		return refuse(loginInvalid, "login stage %d, expected %d", stage, l.stage)
	}
	if h.Has(pdu.Transit) && (next == 2 || next <= stage) {
		return refuse(loginInvalid, "login stage %d after %d", next, stage)
	}
	return nil
}

// declare handles the keys that the first request of a connection must contain.
func (l *loginPhase) declare(ctx context.Context, keys map[string]string) ([]pdu.Pair, error) {
	l.first = false
	l.initiator, l.target = strings.ToLower(keys["InitiatorName"]), strings.ToLower(keys["TargetName"])
	if l.initiator == "" {
		return nil, refuse(loginMissing, "InitiatorName is missing")
	}
	if n := max(len(l.initiator), len(l.target)); n > 223 {
		l.initiator, l.target = "", ""
		return nil, refuse(loginInitiator, "a name of %d bytes, but at most 223 are allowed", n)
	}
	switch keys["SessionType"] {
	case "Discovery":
		l.discovery, l.target = true, ""
	case "", "Normal":
		if l.target == "" {
			return nil, refuse(loginMissing, "TargetName is missing")
		}
	default:
		return nil, refuse(loginSessionType, "SessionType=%.20s", keys["SessionType"])
	}
	var err error
	l.access, err = l.c.s.targets.Access(ctx, l.target, l.who())
	if err != nil {
		return nil, err
	}
	l.auth.access = l.access
	l.known = len(l.access.Accounts) == 0
	// If nobody has to authenticate, a login may begin with operational keys.
	l.secure = l.known
	if l.discovery {
		return nil, nil
	}
	return []pdu.Pair{{Key: "TargetPortalGroupTag", Value: strconv.Itoa(int(l.c.s.opt.Tag))}}, nil
}

func (l *loginPhase) who() Initiator {
	return Initiator{Name: l.initiator, Addr: l.c.addr, User: l.auth.user, Socket: l.c.nc}
}

// securityKeys are valid only in the security stage.
var securityKeys = map[string]bool{"AuthMethod": true, "CHAP_A": true, "CHAP_N": true, "CHAP_R": true, "CHAP_I": true,
	"CHAP_C": true}

// keys negotiates the key=value pairs of a request and returns the pairs for the response.
func (l *loginPhase) keys(stage int, pairs []pdu.Pair, values map[string]string) ([]pdu.Pair, error) {
	var out []pdu.Pair
	if stage == stageSecurity {
		more, err := l.security(values)
		if err != nil {
			return nil, err
		}
		out = append(out, more...)
	}
	for _, p := range pairs {
		switch {
		case p.Key == "InitiatorName" || p.Key == "TargetName" || p.Key == "SessionType":
			continue
		case securityKeys[p.Key]:
			if stage != stageSecurity {
				return nil, refuse(loginInitiator, "%s in the operational stage", p.Key)
			}
			continue
		case p.Value == notUnderstood || p.Value == rejectValue || p.Value == irrelevant:
			continue
		case l.seen[p.Key]:
			return nil, refuse(loginInitiator, "%s is negotiated twice", p.Key)
		}
		l.seen[p.Key] = true
		answer, err := l.p.negotiate(p.Key, p.Value, l.discovery)
		if err != nil {
			return nil, refuse(loginInitiator, "%w", err)
		}
		if answer != "" {
			out = append(out, pdu.Pair{Key: p.Key, Value: answer})
		}
	}
	return out, nil
}

// security answers the keys of the security stage.
func (l *loginPhase) security(keys map[string]string) ([]pdu.Pair, error) {
	if method := keys["AuthMethod"]; method != "" {
		if l.known {
			if choose(method, "None") != "None" {
				return nil, refuse(loginAuth, "the initiator insists on %.40q, but the target has no accounts: %w",
					method, errAuthentication)
			}
			return []pdu.Pair{{Key: "AuthMethod", Value: "None"}}, nil
		}
		if choose(method, "CHAP") != "CHAP" {
			return nil, refuse(loginAuth, "the initiator offers %.40q, but CHAP is required: %w",
				method, errAuthentication)
		}
		return []pdu.Pair{{Key: "AuthMethod", Value: "CHAP"}}, nil
	}
	switch {
	case keys["CHAP_A"] != "" && !l.known && l.auth.hash == nil:
		out, err := l.auth.begin(keys["CHAP_A"])
		if err != nil {
			return nil, refuse(loginAuth, "%w", err)
		}
		return out, nil
	case keys["CHAP_R"] != "" && l.auth.hash != nil && !l.auth.done:
		out, err := l.auth.finish(keys)
		if err != nil {
			return nil, refuse(loginAuth, "%w", err)
		}
		l.known, l.secure = true, true
		return out, nil
	case keys["CHAP_A"] != "" || keys["CHAP_R"] != "":
		return nil, refuse(loginAuth, "CHAP keys out of order: %w", errAuthentication)
	}
	return nil, nil
}

// enter opens the target and answers the last request of the login.
func (l *loginPhase) enter(ctx context.Context, h *pdu.Header, byte1 byte, out []pdu.Pair) error {
	s, err := l.c.s.newSession(ctx, l)
	if err != nil {
		return err
	}
	l.tsih = s.tsih
	// Declare our own limit if the initiator has not asked.
	if !l.seen["MaxRecvDataSegmentLength"] {
		out = append(out, pdu.Pair{Key: "MaxRecvDataSegmentLength", Value: strconv.Itoa(ourRecvSegment)})
	}
	l.respond(h, byte1, encode(out), loginOK)
	return nil
}
