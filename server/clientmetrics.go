package server

import (
	"github.com/prometheus/client_golang/prometheus"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/daemon"
)

var (
	clientRequests = daemon.Describe("client_requests_total", "Requests of the gateway to nodes, retries included.",
		"kind")
	clientRetries = daemon.Describe("client_retries_total", "Requests that were not the first attempt.", "kind")
	clientTrouble = daemon.Describe("client_trouble_total", "What made the gateway try again, or give up.", "why")
	etcdResponses = daemon.Describe("etcd_up", "1: a member of etcd answered when it was last asked.")
	etcdBytes     = daemon.Describe("etcd_database_bytes", "Size of the fullest member's database.")
	etcdQuota     = daemon.Describe("etcd_quota_bytes", "What that may grow to; 0: it does not say.")
	etcdAlarms    = daemon.Describe("etcd_alarms", "Alarms that members of etcd have raised.")
	etcdAlarm     = daemon.Describe("etcd_alarm",
		"1: operators should look after etcd (60 % of the quota, or an alarm).")
	etcdMemberUp = daemon.Describe("etcd_member_up", "1: this member of etcd answers, and knows a leader.",
		"member", "addr")
	etcdMemberVoter  = daemon.Describe("etcd_member_voter", "1: it votes; 0: it is a learner.", "member", "addr")
	etcdMemberLeader = daemon.Describe("etcd_member_leader", "1: it is the leader.", "member", "addr")
)

// clientMetrics returns the combined metrics of a gateway's cluster clients. It queries each client
// on its loop.
func clientMetrics(clients []clientLoop) daemon.Collector {
	return func(emit func(*prometheus.Desc, prometheus.ValueType, float64, ...string)) {
		var c cluster.Counters
		for _, one := range clients {
			if !one.loop.Call(func() { c.Add(one.client.Counters()) }) {
				return
			}
		}
		emit(clientRequests, prometheus.CounterValue, float64(c.Commands), "command")
		emit(clientRequests, prometheus.CounterValue, float64(c.Queries), "query")
		emit(clientRetries, prometheus.CounterValue, float64(c.CommandRetries), "command")
		emit(clientRetries, prometheus.CounterValue, float64(c.QueryRetries), "query")
		for _, t := range []struct {
			why string
			n   uint64
		}{
			{"lost", c.Lost}, {"redirect", c.Redirects}, {"not_ready", c.NotReady}, {"busy", c.Busy},
			{"dropped", c.Dropped},
			{"stale_layout", c.StaleLayouts}, {"fenced", c.Fenced}, {"no_space", c.NoSpace}, {"bad_read", c.BadReads},
			{"corrupt", c.Corrupt}, {"stray", c.Stray},
		} {
			emit(clientTrouble, prometheus.CounterValue, float64(t.n), t.why)
		}
	}
}

// etcdMetrics returns metrics that show how full etcd is, and its members.
func etcdMetrics(usage func() (meta.Usage, error)) daemon.Collector {
	return func(emit func(*prometheus.Desc, prometheus.ValueType, float64, ...string)) {
		u, err := usage()
		if err != nil {
			emit(etcdResponses, prometheus.GaugeValue, 0)
			return
		}
		emit(etcdResponses, prometheus.GaugeValue, 1)
		emit(etcdBytes, prometheus.GaugeValue, float64(u.Bytes))
		emit(etcdQuota, prometheus.GaugeValue, float64(u.QuotaBytes))
		emit(etcdAlarms, prometheus.GaugeValue, float64(len(u.Alarms)))
		flag := func(d *prometheus.Desc, set bool, labels ...string) {
			value := 0.0
			if set {
				value = 1
			}
			emit(d, prometheus.GaugeValue, value, labels...)
		}
		flag(etcdAlarm, u.Alarm())
		for _, m := range u.Members {
			flag(etcdMemberVoter, !m.Learner, m.Name, m.Addr)
			flag(etcdMemberLeader, m.Leader, m.Name, m.Addr)
			if m.State != meta.MemberUnknown {
				flag(etcdMemberUp, m.State == meta.MemberUp, m.Name, m.Addr)
			}
		}
	}
}
