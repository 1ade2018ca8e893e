package nbd

import (
	"crypto/tls"
	"log/slog"
	"time"

	"firn.io/firn/nbd/wire"
)

// Options configure a [Server]. Zero values mean the defaults.
//
// Whatever clients send, the server's memory use is bounded. At most 9/8 x MaxConnections connections can have an
// export open, and each takes about 2 MiB, half of it payload. TotalBytes and another 80 MiB come on top of that.
// Listing the exports takes extra memory, for up to 64 clients at once.
type Options struct {
	// TLS, if set, lets clients start TLS (NBD_OPT_STARTTLS). RequireTLS refuses all other options until
	// the client has started TLS. With tls.RequireAndVerifyClientCert clients must show certificates;
	// [ClientOf] passes them to Exports.
	TLS        *tls.Config
	RequireTLS bool
	// MaxConnections limits how many connections from one host may have an export open. The limit for all hosts
	// together is one eighth higher. A client beyond the limit cannot open an export, but can still list the
	// exports. Default: 128.
	MaxConnections int
	// HandshakeTimeout limits the time from accept to the transmission phase, not counting the time spent
	// in Exports.Open. Once a client has sent NBD_OPT_LIST, the timeout restarts for each further option.
	// Default: 10 s.
	HandshakeTimeout time.Duration
	// OpenTimeout limits Exports.Open. Default: 60 s.
	OpenTimeout time.Duration
	// StallTimeout is how long a client may leave replies unread or a payload unfinished.
	// Default: 60 s.
	StallTimeout time.Duration
	// ConnectionBytes limits the payload in flight on one connection. When it is reached the server
	// stops reading that connection. Minimum and default: 64 MiB.
	ConnectionBytes int64
	// TotalBytes limits the payload in flight on all connections together, not counting the 1 MiB
	// that each connection may always hold. Clients that read no replies can use up all of it until
	// StallTimeout. Meanwhile each other client still has its 1 MiB. Minimum: 64 MiB. Default: 128
	// MiB.
	TotalBytes int64
	// Workers limits the concurrent calls to a Backend for one connection. Up to twice as many
	// requests may be in flight, including those whose replies are waiting to be written. Beyond
	// that the server stops reading. Default: 128.
	Workers int
	// Now is the clock for socket deadlines. Default: time.Now.
	Now func() time.Time
	// Log records when clients connect and disconnect. By default nothing is logged.
	Log *slog.Logger
}

// Limits that no option changes.
const (
	// maxOptions limits the options of one handshake. The limit rises by optionsPerExport for each export
	// that was listed to the client, because tools list the exports and then ask about each.
	maxOptions       = 32
	optionsPerExport = 8
	// maxAdvertised is how many exports of the last NBD_OPT_LIST a handshake remembers.
	maxAdvertised = 4096
	// maxOptionBytes limits the data of one option.
	maxOptionBytes = 64 << 10
	// maxGreeted limits the connections that are still in the handshake and have not opened an export.
	maxGreeted = 64
	// maxSkipOption and maxSkipPayload limit the data that the server reads only to discard it. If
	// there is more, it ends the connection.
	maxSkipOption  = 1 << 20
	maxSkipPayload = 2 * wire.MaxPayload

	maxPiece     = 1 << 20
	reserveBytes = maxPiece + headroom
	minBudget    = 2 * wire.MaxPayload

	inputBytes = 128 << 10
	// handshakeBytes is the size of the input buffer before the transmission phase.
	handshakeBytes = 4096
	// A batch holds batchBytes of replies, or one larger reply. It copies headers, and data shorter than
	// copyBelow, into its own buffer of batchCopied bytes. Longer data is written straight from the loan,
	// which was measured to be 0.15 us faster than copying at 4 KiB.
	batchBytes    = 256 << 10
	batchCopied   = 64 << 10
	maxBatchLoans = 256
	// lendPart is the most that one loan covers.
	lendPart  = 64 << 10
	copyBelow = 2 << 10
	// coalesceBytes is the size of the buffer that combines replies into one TLS write.
	coalesceBytes = 64 << 10

	// A block status reply has at most maxStates extents, and counts as statusBytes against the budget.
	maxStates   = 2048
	statusBytes = 128 << 10
	// keptHead is the largest reply buffer, in bytes, that a request keeps when it returns to its pool.
	keptHead = 1 << 10
	// maxErrorText limits the text of an error chunk.
	maxErrorText = 256

	pageBytes    = 4 << 10
	maxKeptPages = 64 << 20

	// maxContexts is the most metadata contexts that an export can have. maxStatusPayload is the size of
	// a BLOCK_STATUS payload that names them all: an 8-byte length, and 4 bytes per context.
	maxContexts      = 128
	maxStatusPayload = 8 + 4*maxContexts
	maxQueuedBytes   = 1 << 20
)

func (o Options) withDefaults() Options {
	if o.MaxConnections <= 0 {
		o.MaxConnections = 128
	}
	if o.HandshakeTimeout <= 0 {
		o.HandshakeTimeout = 10 * time.Second
	}
	if o.OpenTimeout <= 0 {
		o.OpenTimeout = time.Minute
	}
	if o.StallTimeout <= 0 {
		o.StallTimeout = time.Minute
	}
	o.ConnectionBytes = max(o.ConnectionBytes, minBudget)
	if o.TotalBytes <= 0 {
		o.TotalBytes = 128 << 20
	}
	o.TotalBytes = max(o.TotalBytes, minBudget)
	if o.Workers <= 0 {
		o.Workers = 128
	}
	if o.Now == nil {
		o.Now = time.Now
	}
	if o.Log == nil {
		o.Log = slog.New(slog.DiscardHandler)
	}
	return o
}
