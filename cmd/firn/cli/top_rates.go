package cli

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/apijson"
)

// rates holds the request rates, throughput and latencies of clients.
type rates struct {
	ReadsPerSecond        float64 `json:"reads_per_second"`
	WritesPerSecond       float64 `json:"writes_per_second"`
	ReadBytesPerSecond    float64 `json:"read_bytes_per_second"`
	WrittenBytesPerSecond float64 `json:"written_bytes_per_second"`
	// The latencies are null if there were no requests.
	ReadP50Seconds  *float64 `json:"read_p50_seconds"`
	ReadP99Seconds  *float64 `json:"read_p99_seconds"`
	WriteP50Seconds *float64 `json:"write_p50_seconds"`
	WriteP99Seconds *float64 `json:"write_p99_seconds"`
	// HitPercent is the percentage of reads that the gateway's cache answered.
	HitPercent *float64 `json:"hit_percent"`
}

func ratesOf(a *api.Activity) (v rates) {
	if a.GetLengthMilliseconds() <= 0 {
		return v
	}
	v.ReadsPerSecond, v.WritesPerSecond = a.PerSecond(a.Reads), a.PerSecond(a.Writes)
	v.ReadBytesPerSecond, v.WrittenBytesPerSecond = a.PerSecond(a.ReadBytes), a.PerSecond(a.WrittenBytes)
	seconds := func(nanos int64) *float64 {
		if nanos <= 0 {
			return nil
		}
		s := time.Duration(nanos).Seconds()
		return &s
	}
	v.ReadP50Seconds, v.ReadP99Seconds = seconds(a.ReadP50Nanoseconds), seconds(a.ReadP99Nanoseconds)
	v.WriteP50Seconds, v.WriteP99Seconds = seconds(a.WriteP50Nanoseconds), seconds(a.WriteP99Nanoseconds)
	if a.Reads > 0 {
		hits := apijson.Percent(a.MemoryReads+a.SsdReads, a.Reads)
		v.HitPercent = &hits
	}
	return v
}

// IOPS returns the reads and writes per second.
func (v *rates) IOPS() float64 { return v.ReadsPerSecond + v.WritesPerSecond }

// slowest returns the higher of the read and write P99 latencies, or 0.
func (v *rates) slowest() float64 {
	var slowest float64
	for _, s := range []*float64{v.ReadP99Seconds, v.WriteP99Seconds} {
		if s != nil {
			slowest = max(slowest, *s)
		}
	}
	return slowest
}

// gatewayRates has the rates of all volumes of a gateway.
type gatewayRates struct {
	Gateway string `json:"gateway"`
	// Problem is why the gateway did not answer. If it is set, the gateway's volumes are not listed.
	Problem string `json:"problem,omitempty"`
	rates
}

// volumeRates has the rates of an attached volume.
type volumeRates struct {
	Name    string `json:"name"`
	ID      string `json:"id"`
	Gateway string `json:"gateway"`
	Clients uint32 `json:"clients"`
	HeldBy  string `json:"held_by,omitempty"`
	rates
}

// clusterRates is the result of `firn top`.
type clusterRates struct {
	Gateways []gatewayRates `json:"gateways"`
	// Problem is why gateways may be missing.
	Problem string        `json:"problem,omitempty"`
	Volumes []volumeRates `json:"volumes"`
}

// topOrders maps each value of --sort to its comparison. Every order except "name" puts the largest
// value first.
var topOrders = map[string]func(a, b *volumeRates) int{
	"iops":    func(a, b *volumeRates) int { return cmp.Compare(b.IOPS(), a.IOPS()) },
	"read":    func(a, b *volumeRates) int { return cmp.Compare(b.ReadBytesPerSecond, a.ReadBytesPerSecond) },
	"write":   func(a, b *volumeRates) int { return cmp.Compare(b.WrittenBytesPerSecond, a.WrittenBytesPerSecond) },
	"latency": func(a, b *volumeRates) int { return cmp.Compare(b.slowest(), a.slowest()) },
	"name":    func(a, b *volumeRates) int { return 0 },
}

// rankedRates computes the rates, and sorts the volumes by one of [topOrders].
func rankedRates(r *api.ActivityResponse, order func(a, b *volumeRates) int) clusterRates {
	v := clusterRates{Gateways: []gatewayRates{}, Problem: r.Problem, Volumes: []volumeRates{}}
	for _, g := range r.Gateways {
		v.Gateways = append(v.Gateways, gatewayRates{g.Gateway, g.Problem, ratesOf(g.All)})
		for _, vol := range g.Volumes {
			v.Volumes = append(v.Volumes, volumeRates{vol.Name, vol.Id, g.Gateway, vol.Clients,
				vol.Activity.HeldBy(), ratesOf(vol.Activity)})
		}
	}
	slices.SortFunc(v.Volumes, func(a, b volumeRates) int {
		return cmp.Or(order(&a, &b), strings.Compare(a.Name, b.Name), strings.Compare(a.Gateway, b.Gateway))
	})
	return v
}
