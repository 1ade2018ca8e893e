// Package clock is the only source of time. Instants count nanoseconds on CLOCK_BOOTTIME, which keeps running
// while a machine is suspended. With a clock that stops during a suspend, a gateway would still trust its lease
// after the lease has ended (rule F3).
package clock

import (
	"time"

	"golang.org/x/sys/unix"
)

// Instant is a point in time on this machine's boot-time clock, in nanoseconds. Instants of
// different machines or different boots are not comparable.
type Instant int64

// Add returns the instant t+d.
func (t Instant) Add(d time.Duration) Instant { return t + Instant(d) }

// Sub returns the duration t-u.
func (t Instant) Sub(u Instant) time.Duration { return time.Duration(t - u) }

// Clock provides the current time. It has no calendar time: an operator or a time server may change
// that at any moment, so no decision may depend on it.
type Clock interface {
	// Now returns the time on the boot-time clock. It never goes back while the process lives.
	Now() Instant
}

// System is the machine's clock.
type System struct{}

// Now reads CLOCK_BOOTTIME.
func (System) Now() Instant {
	var ts unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &ts); err != nil {
		panic("clock: CLOCK_BOOTTIME cannot be read: " + err.Error())
	}
	return Instant(ts.Nano())
}
