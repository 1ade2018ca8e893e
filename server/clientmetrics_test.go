package server

import (
	"errors"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"firn.io/firn/cluster/meta"
)

func TestEtcdMetrics(t *testing.T) {
	usage, silence := meta.Usage{}, errors.New("silent")
	collect := etcdMetrics(func() (meta.Usage, error) { return usage, silence })
	scrape := func() map[*prometheus.Desc]float64 {
		got := map[*prometheus.Desc]float64{}
		collect(func(d *prometheus.Desc, _ prometheus.ValueType, v float64, _ ...string) { got[d] = v })
		return got
	}
	if got := scrape(); len(got) != 1 || got[etcdResponses] != 0 {
		t.Errorf("of a silent etcd: %v", got)
	}
	silence, usage = nil, meta.Usage{Bytes: 700, QuotaBytes: 1000}
	got := scrape()
	if got[etcdResponses] != 1 || got[etcdBytes] != 700 || got[etcdQuota] != 1000 ||
		got[etcdAlarms] != 0 || got[etcdAlarm] != 1 {
		t.Errorf("%v", got)
	}
}
