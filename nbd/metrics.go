package nbd

import (
	"sync/atomic"

	"firn.io/firn/nbd/wire"
)

// Stats are a server's counters since it was made, and its current state.
type Stats struct {
	// Connections is the number of open connections, and Entered the number of those that have opened an export.
	// MaxConnections is Options.MaxConnections.
	Connections, Entered, MaxConnections int
	// InFlightBytes is the payload held now.
	InFlightBytes int64
	// Accepted counts connections. Refused counts clients that were turned away at the connection limit,
	// and connections that were dropped during the handshake to make room for newer ones.
	// HandshakeFailures counts connections that ended before they opened an export, unless the client sent
	// NBD_OPT_ABORT.
	Accepted, Refused, HandshakeFailures uint64
	// Violations counts connections that ended because the client broke the protocol or stalled in
	// the transmission phase.
	Violations uint64
	// Encrypted counts connections that started TLS.
	Encrypted uint64
	// Superseded counts connections that a newer one of the same session replaced.
	Superseded uint64
	// Moved counts connections that the server closed instead of answering a request, because it no
	// longer serves the export. It does that only to clients that may reconnect.
	Moved uint64
	Counts
}

// Counts are totals over all connections.
type Counts struct {
	// Requests are counted by command, unknown commands in UnknownRequests.
	Requests        [wire.NumCommands]uint64
	UnknownRequests uint64
	// ReadBytes and WrittenBytes are the payload of successful requests.
	ReadBytes, WrittenBytes uint64
	// MemoryReads counts reads answered from a Lender's memory.
	MemoryReads uint64
	// Errors are counted by error number, in the order of wire.Errnos.
	Errors [len(wire.Errnos)]uint64
}

func (c *Counts) add(d Counts) {
	for i := range c.Requests {
		c.Requests[i] += d.Requests[i]
	}
	for i := range c.Errors {
		c.Errors[i] += d.Errors[i]
	}
	c.UnknownRequests += d.UnknownRequests
	c.ReadBytes += d.ReadBytes
	c.WrittenBytes += d.WrittenBytes
	c.MemoryReads += d.MemoryReads
}

// connCounters are the Counts of one open connection. Each connection has its own, so that they share
// no cache lines.
type connCounters struct {
	requests                                             [wire.NumCommands]atomic.Uint64
	unknownRequests, readBytes, writtenBytes, memoryRead atomic.Uint64
	errors                                               [len(wire.Errnos)]atomic.Uint64
}

func (c *connCounters) request(cmd wire.Command) {
	if cmd < wire.NumCommands {
		c.requests[cmd].Add(1)
	} else {
		c.unknownRequests.Add(1)
	}
}

func (c *connCounters) failed(e wire.Errno) {
	for i, known := range wire.Errnos {
		if e == known {
			c.errors[i].Add(1)
		}
	}
}

func (c *connCounters) load() (n Counts) {
	for i := range c.requests {
		n.Requests[i] = c.requests[i].Load()
	}
	for i := range c.errors {
		n.Errors[i] = c.errors[i].Load()
	}
	n.UnknownRequests = c.unknownRequests.Load()
	n.ReadBytes = c.readBytes.Load()
	n.WrittenBytes = c.writtenBytes.Load()
	n.MemoryReads = c.memoryRead.Load()
	return n
}
