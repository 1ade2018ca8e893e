package server

import (
	"cmp"
	"context"

	"github.com/prometheus/client_golang/prometheus"

	"firn.io/firn/cluster/transport/link"
	"firn.io/firn/cluster/transport/rdma"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/payload"
	"firn.io/firn/internal/units"
)

// RDMAConfig says whether long payloads travel between processes over RDMA.
type RDMAConfig struct {
	On bool
	// Unencrypted accepts that TLS does not protect these payloads.
	Unencrypted bool
	// Memory is the size of the arena, and Min the length from which a payload is long. 0 means the default.
	Memory, Min units.Size
}

func (c *RDMAConfig) check(withTLS bool) error {
	switch {
	case !c.On:
		return nil
	case withTLS && !c.Unencrypted:
		return block.Errorf(block.Invalid,
			"--rdma: the cluster's connections use TLS, but payloads over RDMA are not encrypted; if you trust every machine on that network, add --rdma-unencrypted")
	case c.Memory != 0 && (c.Memory < rdma.MinArenaBytes || c.Memory > rdma.MaxArenaBytes):
		return block.Errorf(block.Invalid, "--rdma-memory %s: use %s to %s", c.Memory.String(),
			units.FormatSize(rdma.MinArenaBytes), units.FormatSize(rdma.MaxArenaBytes))
	case c.Min < 0 || c.Min > payload.SlabBytes:
		return block.Errorf(block.Invalid, "--rdma-min %s: no payload is longer than %s", c.Min.String(),
			units.FormatSize(payload.SlabBytes))
	}
	if _, err := rdma.FindProgram(); err != nil {
		return block.Wrap(block.Invalid, err, "--rdma")
	}
	return nil
}

// rdmaHooks join RDMA to networks and nodes. They are nil without it.
type rdmaHooks struct {
	upgrade     link.Upgrade
	connections func() []wire.Connection
}

// open starts RDMA for the process that others know by name. Call it before any network is made.
func (c *RDMAConfig) open(name string, metrics *prometheus.Registry, parts *daemon.Stack) (rdmaHooks, error) {
	if !c.On {
		return rdmaHooks{}, nil
	}
	program, err := rdma.FindProgram()
	if err != nil {
		return rdmaHooks{}, err
	}
	o := rdma.Options{Name: name, Program: program, ArenaBytes: cmp.Or(int(c.Memory), rdma.DefaultArenaBytes),
		MinBytes: cmp.Or(int(c.Min), rdma.DefaultMinBytes), Log: parts.Log}
	s, err := rdma.Open(o)
	if err != nil {
		return rdmaHooks{}, err
	}
	parts.Push("RDMA", func(context.Context) error { s.Close(); return nil })
	metrics.MustRegister(rdmaMetrics(s, o.ArenaBytes))
	return rdmaHooks{s.Upgrade, func() (all []wire.Connection) {
		for _, c := range s.Connections() {
			all = append(all, wire.Connection(c))
		}
		return all
	}}, nil
}

var (
	rdmaConnections = daemon.Describe("rdma_connections",
		"Data connections, by what carries their long payloads: tcp, or ucx and its devices.", "peer", "transport")
	rdmaBytes = daemon.Describe("rdma_bytes_total",
		"Payloads over UCX: sent, received, and those of them that were copied into or out of the arena.", "what")
	rdmaEvents = daemon.Describe("rdma_events_total",
		"By event: failed_trial, fallback (an upgraded connection broke), start (of the firn-ucx that carries payloads).",
		"event")
	rdmaArena = daemon.Describe("rdma_memory_bytes", "The arena of --rdma-memory: size, used.", "what")
)

func rdmaMetrics(s *rdma.Service, arenaBytes int) daemon.Collector {
	return func(emit func(*prometheus.Desc, prometheus.ValueType, float64, ...string)) {
		counts := map[[2]string]int{}
		for _, c := range s.Connections() {
			counts[[2]string{c.Peer, c.Transport}] += c.Count
		}
		for labels, n := range counts {
			emit(rdmaConnections, prometheus.GaugeValue, float64(n), labels[:]...)
		}
		st := s.Stats()
		emit(rdmaBytes, prometheus.CounterValue, float64(st.SentBytes), "sent")
		emit(rdmaBytes, prometheus.CounterValue, float64(st.ReceivedBytes), "received")
		emit(rdmaBytes, prometheus.CounterValue, float64(st.CopiedBytes), "copied")
		emit(rdmaEvents, prometheus.CounterValue, float64(st.FailedTrials), "failed_trial")
		emit(rdmaEvents, prometheus.CounterValue, float64(st.Fallbacks), "fallback")
		emit(rdmaEvents, prometheus.CounterValue, float64(st.DriverStarts), "start")
		emit(rdmaArena, prometheus.GaugeValue, float64(arenaBytes), "size")
		emit(rdmaArena, prometheus.GaugeValue, float64(st.ArenaUsedBytes), "used")
	}
}
