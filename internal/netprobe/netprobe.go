// Package netprobe tests the network from this machine to a TLS port of another one. All figures are the kernel's, and
// the other kernel answers by itself. So a busy or paused process at either end does not look like a bad link, and
// a test needs neither a certificate nor a certain build there.
package netprobe

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// testTime limits a test.
	testTime = 2500 * time.Millisecond
	// bursts is the number of connections of a test. Together they outlast the allowance of a usual traffic shaper.
	bursts = 3
	// pollEvery is the pause between two looks at a connection.
	pollEvery = 5 * time.Millisecond

	// slowRoundTrip is the interval of etcd's heartbeats.
	slowRoundTrip = 100 * time.Millisecond
	// slowTransfer is what the bursts take at 5 Mbit/s. TCP's slow start adds startTrips round trips to each.
	slowTransfer = 236 * time.Millisecond
	startTrips   = 3
	// A test has lost too much from lossyPercent of its packets on, and no fewer than lossyPackets.
	lossyPercent, lossyPackets = 2, 2
	// confirmations is how many tests in a row must fail for Confirm.
	confirmations = 2
)

// burst is the first 48 KiB of a longer TLS handshake message. A server waits for the rest, where it would reset the
// connection at other bytes. It fits the first receive window, so nobody has to read it.
var burst = bytes.Repeat(append([]byte{22, 3, 1, 0x40, 0, 1, 0, 0xff, 0xff}, make([]byte, 0x4000-4)...), 3)

// Fault says what is wrong with a link. Servers tell each other these values.
type Fault string

// The faults. A sound link has none.
const (
	Unreachable  Fault = "unreachable"
	LargePackets Fault = "large_packets"
	Slow         Fault = "slow"
	Lossy        Fault = "lossy"
)

// Blocks reports whether no data gets through at all.
func (f Fault) Blocks() bool { return f == Unreachable || f == LargePackets }

// Remedy tells an operator where to look.
func (f Fault) Remedy() string {
	switch f {
	case Unreachable:
		return "check the firewalls and routes between them"
	case LargePackets:
		return "give the servers and all switch ports between them the same MTU"
	}
	return "check the cable, the speed and error counters of the ports (`ethtool`, `ip -s link`), and what else loads the link"
}

// Result is what a test has found.
type Result struct {
	Fault     Fault         `json:"fault,omitzero"`
	RoundTrip time.Duration `json:"round_trip"`
	// MTU is the size of the packets. Of those that were Sent, the Lost ones had to be repeated.
	MTU  int `json:"mtu"`
	Sent int `json:"sent"`
	Lost int `json:"lost"`
	// Bytes have arrived, within Took.
	Bytes int           `json:"bytes"`
	Took  time.Duration `json:"took"`
}

// String completes "from here to there,".
func (r Result) String() string {
	trip := r.RoundTrip.Round(time.Microsecond)
	switch r.Fault {
	case "":
		return fmt.Sprintf("a round trip takes %v, and packets of %d bytes arrive", trip, r.MTU)
	case Unreachable:
		return "no connection can be made"
	case LargePackets:
		return fmt.Sprintf("large packets (%d bytes) are lost, while small ones arrive", r.MTU)
	}
	return fmt.Sprintf("the link is %s (%.1f Mbit/s, a round trip of %v, %d of %d packets lost)", r.Fault,
		float64(r.Bytes)*8/1e6/max(r.Took, time.Millisecond).Seconds(), trip, r.Lost, r.Sent)
}

func (r Result) judge() Fault {
	switch {
	case r.Bytes == 0 && r.Took > testTime/2: // what the own device drops does not count as lost
		return LargePackets
	case r.RoundTrip > slowRoundTrip, r.Took > slowTransfer+bursts*startTrips*r.RoundTrip:
		return Slow
	case r.Lost >= lossyPackets && 100*r.Lost >= lossyPercent*r.Sent:
		return Lossy
	}
	return ""
}

// Test sends 144 KiB to addr. One bad result means little: see Confirm and History.
func Test(ctx context.Context, addr string) (r Result) {
	ctx, cancel := context.WithTimeout(ctx, testTime)
	defer cancel()
	for i := range bursts {
		c, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
		if err != nil && i == 0 {
			return Result{Fault: Unreachable}
		} else if err != nil {
			break
		}
		info, err := send(ctx, c.(*net.TCPConn))
		if err != nil { // that says nothing about the link
			break
		}
		trip := time.Duration(min(info.Min_rtt, info.Rtt)) * time.Microsecond
		r.RoundTrip, r.MTU = min(cmp.Or(r.RoundTrip, trip), trip), packetSize(info)
		r.Sent += int(info.Data_segs_out)
		if info.Bytes_retrans > 0 { // not only the SYN
			r.Lost += max(0, int(info.Total_retrans)-int(info.Dsack_dups))
		}
		r.Bytes += max(0, int(info.Bytes_acked)-1) // the SYN counts as one
		r.Took += time.Duration(info.Busy_time-info.Rwnd_limited-info.Sndbuf_limited) * time.Microsecond
	}
	r.Fault = r.judge()
	return r
}

// packetSize is the route's MTU, unless the other side has asked for less.
func packetSize(info *unix.TCPInfo) int {
	return int(info.Pmtu) - max(0, int(info.Advmss)-int(info.Snd_mss))
}

// send closes c once a burst is acknowledged or ctx has ended, and returns its last state.
func send(ctx context.Context, c *net.TCPConn) (info *unix.TCPInfo, _ error) {
	defer c.Close()
	deadline, _ := ctx.Deadline()
	raw, err := c.SyscallConn()
	if err = errors.Join(err, c.SetLinger(0), c.SetWriteBuffer(2*len(burst)), c.SetDeadline(deadline)); err != nil {
		return nil, err
	}
	_, _ = c.Write(burst) // the state says how far it got
	for {
		closed := raw.Control(func(fd uintptr) {
			info, err = unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
		})
		switch err := errors.Join(closed, err); {
		case err != nil:
			return nil, err
		case info.State != unix.BPF_TCP_ESTABLISHED:
			return nil, net.ErrClosed
		case info.Unacked == 0 && info.Notsent_bytes == 0, ctx.Err() != nil:
			return info, nil
		}
		select {
		case <-time.After(pollEvery):
		case <-ctx.Done():
		}
	}
}

// Confirm is like Test, but reports a fault only if a second test fails, too. It takes up to 5 s.
func Confirm(ctx context.Context, addr string) (r Result) {
	for range confirmations {
		if r = Test(ctx, addr); r.Fault == "" {
			break
		}
	}
	return r
}
