package attach

import (
	"context"

	"github.com/prometheus/client_golang/prometheus"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/nbd/attach"
)

var (
	attachLive   = daemon.Describe("attach_connections", "Connections that the device has.", "volume", "device")
	attachWanted = daemon.Describe("attach_connections_wanted", "Connections that the device should have.",
		"volume", "device")
	attachReconnects = daemon.Describe("attach_reconnects_total", "Connections that replaced lost ones.",
		"volume", "device")
	attachMoves = daemon.Describe("attach_moves_total", "Times that the device moved to another gateway.",
		"volume", "device")
	attachDown    = daemon.Describe("attach_down_seconds_total", "Time without any connection.", "volume", "device")
	attachLongest = daemon.Describe("attach_longest_down_seconds", "The longest time without any connection.",
		"volume", "device")
	attachSize = daemon.Describe("attach_size_bytes", "Size of the device.", "volume", "device")
)

func attachMetrics(d *attach.Device) daemon.Collector {
	return func(emit func(*prometheus.Desc, prometheus.ValueType, float64, ...string)) {
		s, path := d.Status(), d.Path()
		emit(attachLive, prometheus.GaugeValue, float64(s.Live), s.Export, path)
		emit(attachWanted, prometheus.GaugeValue, float64(s.Connections), s.Export, path)
		emit(attachReconnects, prometheus.CounterValue, float64(s.Reconnects), s.Export, path)
		emit(attachMoves, prometheus.CounterValue, float64(s.Moves), s.Export, path)
		emit(attachDown, prometheus.CounterValue, float64(s.DownMillis)/1000, s.Export, path)
		emit(attachLongest, prometheus.GaugeValue, float64(s.LongestMillis)/1000, s.Export, path)
		emit(attachSize, prometheus.GaugeValue, float64(s.Bytes), s.Export, path)
	}
}

// serveHTTP serves the HTTP pages if --http is set. takenUp is true if the device was taken over from an earlier
// process. Such a device may be mounted and must stay attached, so a failure to listen is then only logged.
func (a *deviceAttachment) serveHTTP(d *attach.Device, takenUp bool) (stop func(), err error) {
	if a.options.HTTP == "" {
		return func() {}, nil
	}
	parts := daemon.Stack{Log: a.log}
	_, page, err := daemon.OpenHTTP(daemon.HTTPConfig{Addr: a.options.HTTP, Summary: a.options.Summary}, &parts)
	if err != nil && takenUp {
		a.log.Warn("the device is kept, but its HTTP pages are not served", "addr", a.options.HTTP, "err", err)
		return func() {}, nil
	}
	if err != nil {
		return nil, err
	}
	page.Metrics.MustRegister(attachMetrics(d), daemon.CertificateMetrics(a.options.certificates))
	page.Set(func(context.Context) error {
		if s := d.Status(); s.Live == 0 {
			return block.Errorf(block.Unavailable, "the device has no connection: %s", s.Problem)
		}
		return nil
	}, nil)
	return func() { _ = parts.Close() }, nil // closing the pages cannot fail
}
