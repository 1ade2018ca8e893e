package daemon

import (
	"github.com/prometheus/client_golang/prometheus"

	"firn.io/firn/internal/certs"
)

// Collector emits metrics at each scrape. It reads them from counters that a part of Firn keeps anyway.
type Collector func(emit func(*prometheus.Desc, prometheus.ValueType, float64, ...string))

// Describe implements prometheus.Collector. It sends nothing, which makes the collector
// "unchecked": its metrics are not known in advance.
func (Collector) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector.
func (c Collector) Collect(out chan<- prometheus.Metric) {
	c(func(d *prometheus.Desc, t prometheus.ValueType, v float64, labels ...string) {
		out <- prometheus.MustNewConstMetric(d, t, v, labels...)
	})
}

// Describe returns the description of a metric. It adds the prefix "firn_" to name.
func Describe(name, help string, labels ...string) *prometheus.Desc {
	return prometheus.NewDesc("firn_"+name, help, labels, nil)
}

var certificateExpiry = Describe("certificate_expiry_timestamp_seconds",
	"When a certificate, or the last authority of a file, expires.", "use", "what", "file")

// CertificateMetrics returns metrics of when certificates expire. It ignores nil ones.
func CertificateMetrics(all ...*certs.Certificates) Collector {
	return func(emit func(*prometheus.Desc, prometheus.ValueType, float64, ...string)) {
		for _, c := range all {
			for _, e := range c.Expiries() {
				emit(certificateExpiry, prometheus.GaugeValue, float64(e.At.Unix()), e.Use, e.What, e.File)
			}
		}
	}
}
