package server

import (
	"github.com/prometheus/client_golang/prometheus"

	"firn.io/firn/cluster/node"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/latency"
)

var (
	diskLatency = daemon.Describe("disk_latency_seconds",
		"How long the disk takes, by operation: write (a batch of the log, until it is durable), read (for a client).",
		"node", "disk", "operation")
	diskSlow = daemon.Describe("disk_slow",
		"1: the disk or its node is much slower than its peers, and leaders and reads avoid it.", "node", "disk")
)

// latencyMetrics collects the latencies of a node's disks.
type latencyMetrics struct {
	node   string
	status func() (node.Status, bool)
}

// Describe implements prometheus.Collector, as daemon.Collector does.
func (*latencyMetrics) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector.
func (m *latencyMetrics) Collect(out chan<- prometheus.Metric) {
	s, _ := m.status() // a node that has stopped has no disks
	for _, d := range s.Disks {
		if d.Failed != "" {
			continue
		}
		disk, slow := d.ID.String(), 0.0
		for op, h := range map[string]latency.Histogram{"write": d.Log.Latency, "read": d.Reads} {
			out <- prometheus.MustNewConstHistogram(diskLatency, h.Count, h.Sum.Seconds(), h.Cumulative(),
				m.node, disk, op)
		}
		if d.Slow {
			slow = 1
		}
		out <- prometheus.MustNewConstMetric(diskSlow, prometheus.GaugeValue, slow, m.node, disk)
	}
}
