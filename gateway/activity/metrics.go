package activity

import (
	"fmt"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// exported holds the bounds of the metrics' buckets, in seconds. The smallest bounds resolve reads
// from memory, and the largest resolve stalls.
var exported = []float64{.0001, .00025, .0005, .001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10}

var (
	requestSeconds = prometheus.NewDesc("firn_request_seconds",
		"Time that a volume took for a request of a frontend (of at most 1 MiB: larger ones are several).",
		[]string{"protocol", "operation"}, nil)
	volumeSeconds = prometheus.NewDesc("firn_volume_request_seconds",
		fmt.Sprintf("firn_request_seconds by volume: of those with clients in the last hour, and of %d at most.",
			MaxVolumes), []string{"volume", "protocol", "operation"}, nil)
)

// Describe implements prometheus.Collector.
func (r *Recorder) Describe(out chan<- *prometheus.Desc) {
	out <- requestSeconds
	out <- volumeSeconds
}

// Collect implements prometheus.Collector.
func (r *Recorder) Collect(out chan<- prometheus.Metric) {
	type labels struct{ volume, protocol string }
	r.mu.Lock()
	all, single := map[string][]*Times{}, map[labels][]*Times{}
	for protocol, t := range r.others {
		all[protocol] = append(all[protocol], t)
	}
	for _, v := range r.volumes {
		for protocol, t := range v.times {
			all[protocol] = append(all[protocol], t)
			// After a volume was removed or renamed, another one may have its name.
			l := labels{v.name, protocol}
			single[l] = append(single[l], t)
		}
	}
	r.mu.Unlock()
	for protocol, times := range all {
		for operation, h := range sum(times).operations() {
			out <- h.metric(requestSeconds, protocol, operation)
		}
	}
	for l, times := range single {
		for operation, h := range sum(times).operations() {
			if h.nanos.Load() > 0 { // most volumes never see most operations
				out <- h.metric(volumeSeconds, l.volume, l.protocol, operation)
			}
		}
	}
}

func sum(all []*Times) *Times {
	if len(all) == 1 {
		return all[0]
	}
	s := &Times{}
	for _, t := range all {
		s.add(t)
	}
	return s
}

func (h *Histogram) metric(d *prometheus.Desc, labels ...string) prometheus.Metric {
	below, all, next := make(map[float64]uint64, len(exported)), uint64(0), 0
	for i := range h.counts {
		all += h.counts[i].Load()
		if i < len(bounds) && next < len(exported) && bounds[i] == time.Duration(exported[next]*1e9) {
			below[exported[next]] = all
			next++
		}
	}
	return prometheus.MustNewConstHistogram(d, all, time.Duration(h.nanos.Load()).Seconds(), below, labels...)
}
