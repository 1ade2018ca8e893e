package control

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/clock"
)

type heldClock struct {
	clock.System
	now clock.Instant
}

func (c *heldClock) Now() clock.Instant { return c.now }

// TestEtcdUsage checks that requests share a result, or a failure, for etcdUsageEvery, and that
// there is a warning before etcd is full.
func TestEtcdUsage(t *testing.T) {
	clk, asked := &heldClock{}, 0
	now, silence := meta.Usage{}, errors.New("silent")
	e := NewEtcdUsage(func(context.Context) (meta.Usage, error) { asked++; return now, silence }, clk)
	for range 3 {
		if _, err := e.Latest(); err == nil || len(e.Problems()) > 0 {
			t.Errorf("of a silent etcd: %v, %v", err, e.Problems())
		}
	}
	now, silence = meta.Usage{Bytes: 700, QuotaBytes: 1000}, nil
	clk.now = clk.now.Add(etcdUsageEvery - time.Second)
	if _, err := e.Latest(); err == nil || asked != 1 {
		t.Errorf("asked %d times, %v", asked, err)
	}
	for _, c := range []struct {
		usage          meta.Usage
		severity, says string
	}{
		{now, "warning", "raise the quota"},
		{meta.Usage{Members: []meta.EtcdMember{{State: meta.MemberUp, Learner: true}, {State: meta.MemberUnknown}}},
			"", ""},
		{meta.Usage{Members: []meta.EtcdMember{{ID: 0xab, State: meta.MemberDown}}}, "error", "member remove ab"},
		{meta.Usage{Members: []meta.EtcdMember{{State: meta.MemberCutOff}}}, "error", "network between"},
		{meta.Usage{Members: []meta.EtcdMember{{State: meta.MemberDown, Learner: true}}, Embedded: true}, "warning",
			"firn server rm"},
		{meta.Usage{Bytes: 10, QuotaBytes: 1000, Version: "3.6.4"}, "", ""},
		{meta.Usage{Bytes: 10, QuotaBytes: 1000, Alarms: []string{"memberID:7 alarm:NOSPACE"}}, "error",
			"etcdctl alarm disarm"},
		{meta.Usage{Bytes: 10, QuotaBytes: 1000, Alarms: []string{"memberID:7 alarm:NOSPACE"}, Embedded: true}, "error",
			"by itself"},
		{meta.Usage{Bytes: 10, QuotaBytes: 1000, Alarms: []string{"memberID:7 alarm:CORRUPT"}}, "error",
			"do not disarm"},
		{meta.Usage{Bytes: 10, QuotaBytes: 1000, Alarms: []string{"etcdserver: no leader"}}, "error", "its members"},
		{meta.Usage{Bytes: 10, QuotaBytes: 1000, Version: "3.4.23"}, "warning", "install etcd 3.5.13"},
		{meta.Usage{Bytes: 10, QuotaBytes: 1000, Unnamed: []string{"http://b:2379", "http://c:2379"}}, "warning",
			"the others are http://b:2379,http://c:2379"},
	} {
		now = c.usage
		clk.now = clk.now.Add(etcdUsageEvery)
		severity, remedy := "", ""
		for _, p := range e.Problems() {
			severity, remedy = severity+p.Severity, remedy+p.Remedy
		}
		if severity != c.severity || !strings.Contains(remedy, c.says) {
			t.Errorf("%+v: %q, %q; want %q, %q", c.usage, severity, remedy, c.severity, c.says)
		}
	}
}
