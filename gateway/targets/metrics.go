package targets

import (
	"github.com/prometheus/client_golang/prometheus"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/daemon"
)

var (
	iscsiTargets = daemon.Describe("iscsi_targets", "iSCSI targets that were made by command, in the cluster.")
	iscsiLUNs    = daemon.Describe("iscsi_luns", "LUNs of the targets that were made by command.")
	iscsiClosed  = daemon.Describe("iscsi_closed_targets",
		"Targets made by command that admit nobody: they have no rule, or require CHAP but have no account.")
)

// emitTargets emits the metrics of the targets that users have created. c is nil until this gateway has read
// the configuration.
func emitTargets(emit func(*prometheus.Desc, prometheus.ValueType, float64, ...string), c *meta.ISCSIConfig) {
	if c == nil {
		return
	}
	luns, closed := 0, 0
	for _, t := range c.Targets {
		luns += len(t.LUNs)
		if len(t.Rules) == 0 || t.CHAP && len(t.Accounts) == 0 {
			closed++
		}
	}
	emit(iscsiTargets, prometheus.GaugeValue, float64(len(c.Targets)))
	emit(iscsiLUNs, prometheus.GaugeValue, float64(luns))
	emit(iscsiClosed, prometheus.GaugeValue, float64(closed))
}
