package nbd

import (
	"net"
	"time"

	"firn.io/firn/internal/hangup"
)

// watchTicks is how many times a watch checks the client within disconnectWatch.timeout.
const watchTicks = 4

// disconnectWatch detects that a client has gone while the goroutine that reads its connection waits
// for something else. The watch polls the socket for a hangup, because a read would report EOF only
// after all earlier requests had been read.
//
// A client may send requests followed by NBD_CMD_DISC and close the connection at once. Those requests must still
// be carried out. So a hangup alone is not enough: the watch gives up on a client only if the reading goroutine
// stays in the same wait for about disconnectWatch.timeout after the hangup. Without the watch, a hung
// volume would keep its attachment and the connections of vanished clients forever (rule F6).
type disconnectWatch struct {
	nc      net.Conn
	timeout time.Duration
	timer   *time.Timer
	ticks   int           // checks since the client was first found gone
	every   time.Duration // between the checks of this wait

	// While target is limited, the watch closes hungUp as soon as the client has gone, which lifts the limit for this
	// connection. It also adds up the waits in stalled.
	target  *resolvedBackend
	hungUp  chan struct{} // nil once closed
	now     func() time.Time
	began   time.Time // of this wait; zero without a limit
	stalled time.Duration
}

// reset begins a wait.
func (w *disconnectWatch) reset() {
	w.ticks, w.every, w.began = 0, w.timeout/watchTicks, time.Time{}
	if w.target.limited() {
		w.every, w.began = min(w.every, hangupPoll), w.now()
		w.check() // each wait may be over before its first tick
	}
	if w.timer == nil {
		w.timer = time.NewTimer(w.every)
		return
	}
	w.timer.Reset(w.every)
}

// stop ends a wait.
func (w *disconnectWatch) stop() {
	w.timer.Stop()
	if !w.began.IsZero() {
		w.stalled += w.now().Sub(w.began)
	}
}

// tick returns a channel that gets a value when it is time to call left.
func (w *disconnectWatch) tick() <-chan time.Time { return w.timer.C }

// left checks the socket and reports whether the client has been gone long enough to give up on it.
func (w *disconnectWatch) left() bool {
	w.timer.Reset(w.every)
	if !w.check() {
		w.ticks = 0
		return false
	}
	w.ticks++
	return time.Duration(w.ticks+1)*w.every > w.timeout
}

// check reports whether the client has gone, and if so closes hungUp.
func (w *disconnectWatch) check() bool {
	left := hangup.Seen(clearConn(w.nc))
	if left && w.hungUp != nil {
		close(w.hungUp)
		w.hungUp = nil
	}
	return left
}
