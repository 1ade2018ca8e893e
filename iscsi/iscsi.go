// Package iscsi is an iSCSI target (RFC 7143). It implements logins, sessions and tasks; package
// scsi implements the units. Each session has one connection (MaxConnections 1) and runs at
// ErrorRecoveryLevel 0: an error on the wire ends the session, and the initiator logs in again.
//
// One goroutine reads a connection. It parses requests in place, and answers a read itself if the data is in
// memory. All other commands go to workers. Responses leave through a combining writer: a goroutine that finds
// the connection idle writes everything that is ready.
//
// [Options] limit what a session can hold. The CmdSN window limits its commands, and SessionBytes limits its
// data. The target requests the data of a write (R2T) only when it has memory for that data. So the reading
// goroutine never waits for memory that only later input could free.
//
// A session counts as ended when none of its tasks can touch storage any more. A session that
// replaces it waits for that, and so does an abort of its tasks.
package iscsi

import (
	"context"
	"log/slog"
	"net"
	"net/netip"
	"time"

	"firn.io/firn/iscsi/scsi"
)

// DefaultPort is the port that IANA assigned to iSCSI.
const DefaultPort = "3260"

// NamePrefix is the start of Firn's target names.
const NamePrefix = "iqn.2026-11.io.firn:"

// Initiator identifies the initiator that makes a request: by the name that it claims, and by its
// address.
type Initiator struct {
	Name string
	Addr netip.AddrPort
	// User is the account that authenticated by CHAP. It is empty before that, and if no
	// authentication is required.
	User string
	// Socket is the connection. Only the server may read and write it. Closing it ends the session.
	Socket net.Conn
}

// Account is a CHAP name and its secret.
type Account struct{ Name, Secret string }

// Access says how an initiator must authenticate.
type Access struct {
	// Accounts are the accounts that may log in. If there are none, no authentication is required.
	Accounts []Account
	// Mutual, if set, is the account by which the target authenticates itself to initiators that
	// ask for it.
	Mutual *Account
}

// Targets is what a Server serves. All methods may be called concurrently. Errors have the kinds
// NotFound, Denied, Busy and Unavailable.
type Targets interface {
	// List returns the names of the targets that the initiator may see.
	List(ctx context.Context, who Initiator) ([]string, error)
	// Access returns how the initiator must authenticate for the target, or for discovery if target
	// is empty. It opens nothing.
	Access(ctx context.Context, target string, who Initiator) (Access, error)
	// Open opens the target for one session. A MovedError redirects the initiator to another
	// portal.
	Open(ctx context.Context, target string, who Initiator) (*Target, error)
}

// Target is a target that a session has opened.
type Target struct {
	Name string
	// LUNs are the target's units, in ascending order of their numbers. There may be none.
	LUNs []LUN
	// Review, if set, rechecks the session's access. It receives the session's current LUNs and returns the LUNs
	// that the session may use from now on. LUNs that stay are returned unchanged, and Review opens any new ones.
	// An error of kind Denied or NotFound means that the session may no longer use the target at all. On any
	// error, no new LUN is left open. Calls do not overlap.
	Review func(ctx context.Context, now []LUN) ([]LUN, error)
	// Away, if set, reports whether the LUN of that number exists but cannot be reached now. It is
	// called for numbers that are not among the session's LUNs. It must not block.
	Away func(number uint16) bool
	// Close ends the session's use of the target. It is called after the Close of each LUN, when
	// the session has detached from all units.
	Close func()
}

// LUN is a unit and its number, which is at most scsi.MaxLUN.
type LUN struct {
	Number uint16
	Unit   *scsi.Unit
	// ReadOnly keeps the session from changing the unit, and from disturbing its other sessions.
	ReadOnly bool
	// Close, if set, ends the session's use of the unit.
	Close func()
}

// Options configure a Server. Zero fields take their defaults.
type Options struct {
	// Portals are the addresses that discovery returns, as "host:port". If there are none, it
	// returns the address that the initiator connected to.
	Portals []string
	// OtherPortals, if set, returns the portals of other gateways that serve the same targets. It
	// must not block.
	OtherPortals func() []Portal
	// Tag is the target portal group tag. It is also the SCSI target port group and the relative
	// target port. The gateways of a cluster must have different tags. Default: 1.
	Tag uint16
	// MaxSessions limits the sessions that are logged in to a target. The same number of additional connections
	// may be in login or discovery. Each session may hold 512 KiB of unsolicited data, and the data of one task
	// for each of its units. Default: 1024.
	MaxSessions int
	// QueueDepth limits the unanswered commands of a session. When there are many sessions, new ones get a
	// lower depth, but at least 8: see TotalBytes. Default: 128.
	QueueDepth int
	// SessionBytes limits the data that a session holds in memory, not counting unsolicited data.
	// Default: 16 MiB.
	SessionBytes int64
	// TotalBytes limits the data that all sessions together hold in memory. Each session may exceed the limit by
	// one task per unit. Unsolicited data is counted separately: each session has a guaranteed share of it, and
	// beyond those shares all sessions together may hold another TotalBytes. Default: 512 MiB.
	TotalBytes int64
	// LoginTimeout limits a login (default: 15 s), and OpenTimeout the opening of its target
	// (default: 10 s).
	LoginTimeout, OpenTimeout time.Duration
	// StallTimeout limits how long it may take to send or receive a message once it has begun (default: 30 s). An
	// initiator that is silent for PingInterval gets a ping (default: 20 s).
	StallTimeout, PingInterval time.Duration
	Log                        *slog.Logger
	// Refused, if set, is told of each login that is forbidden or fails to authenticate. It must not block.
	Refused func(who Initiator, target string, why error)
	// Now is the clock. Tests replace it.
	Now func() time.Time
}

func (o Options) withDefaults() Options {
	def := func(d *time.Duration, v time.Duration) {
		if *d == 0 {
			*d = v
		}
	}
	if o.Tag == 0 {
		o.Tag = 1
	}
	if o.MaxSessions == 0 {
		o.MaxSessions = 1024
	}
	if o.QueueDepth == 0 {
		o.QueueDepth = 128
	}
	if o.SessionBytes == 0 {
		o.SessionBytes = 16 << 20
	}
	if o.TotalBytes == 0 {
		o.TotalBytes = 512 << 20
	}
	def(&o.LoginTimeout, 15*time.Second)
	def(&o.OpenTimeout, 10*time.Second)
	def(&o.StallTimeout, 30*time.Second)
	def(&o.PingInterval, 20*time.Second)
	if o.Log == nil {
		o.Log = slog.New(slog.DiscardHandler)
	}
	if o.Now == nil {
		o.Now = time.Now
	}
	return o
}

// The values that this target offers when operational parameters are negotiated.
const (
	ourRecvSegment = 256 << 10
	ourFirstBurst  = 64 << 10
	ourMaxBurst    = 1 << 20
	ourOutstanding = 4
	defaultSegment = 8192
	// lazyWorkers is how many idle workers a session keeps.
	lazyWorkers = 32
)

// Stats are a Server's counters and its current state.
type Stats struct {
	// Accepted counts connections, Logins and FailedLogins count logins.
	Accepted, Logins, FailedLogins uint64
	// Redirected counts logins that were sent to another portal.
	Redirected uint64
	// Denied counts the failed logins that were answered with a reason, by that reason.
	Denied map[Denial]uint64
	// Withdrawn counts sessions that ended because they may no longer use their target.
	Withdrawn uint64
	// Commands counts commands. InBytes counts the data sent to initiators, OutBytes the data received
	// from them.
	Commands, InBytes, OutBytes uint64
	// Inline counts commands that were answered from memory. Conditions counts commands that ended
	// with a status other than GOOD.
	Inline, Conditions uint64
	// Aborted counts aborted tasks. Rejected counts PDUs that were answered with Reject.
	Aborted, Rejected uint64
	// Sessions is the number of current sessions, and Entered is how many of them are logged in to a target.
	// MaxSessions is the limit for Entered.
	Sessions, Entered, MaxSessions int
}

// SessionInfo describes a session, for display.
type SessionInfo struct {
	TSIH      uint16
	Initiator string
	// User is the account that logged in, or "".
	User string
	Addr string
	// Target is empty for a discovery session. LUNs are those that the session sees.
	Target   string
	LUNs     []uint16
	Since    time.Time
	Commands uint64
	InFlight int
}
