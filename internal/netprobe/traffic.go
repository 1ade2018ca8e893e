package netprobe

import (
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"
)

// busyRate, in bytes a second, is ten times what a slow link carries.
const busyRate = 50e6 / 8

// Traffic watches the counters of a network interface.
type Traffic struct {
	bytes uint64
	at    time.Time
}

// Busy reports whether the interface with that address has carried much since the last call.
func (t *Traffic) Busy(ip net.IP, now time.Time) bool {
	was := *t
	t.bytes, t.at = carried(ip), now
	return was.bytes > 0 && t.bytes > was.bytes && float64(t.bytes-was.bytes) > busyRate*t.at.Sub(was.at).Seconds()
}

// carried returns the bytes in both directions, or 0 if they are not known.
func carried(ip net.IP) (sum uint64) {
	all, _ := net.Interfaces()
	for _, one := range all {
		addrs, _ := one.Addrs()
		if !slices.ContainsFunc(addrs, func(a net.Addr) bool { n, ok := a.(*net.IPNet); return ok && n.IP.Equal(ip) }) {
			continue
		}
		for _, counter := range []string{"rx_bytes", "tx_bytes"} {
			text, _ := os.ReadFile(filepath.Join("/sys/class/net", one.Name, "statistics", counter))
			n, _ := strconv.ParseUint(strings.TrimSpace(string(text)), 10, 64)
			sum += n
		}
		break
	}
	return sum
}
