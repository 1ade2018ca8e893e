// Package rates turns the counters of gateways into rates and latencies, and ranks volumes by them.
package rates

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/apijson"
)

// Rates holds the request rates, throughput and latencies of clients.
type Rates struct {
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

func ratesOf(a *api.Activity) (v Rates) {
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
func (v *Rates) IOPS() float64 { return v.ReadsPerSecond + v.WritesPerSecond }

// slowest returns the higher of the read and write P99 latencies, or 0.
func (v *Rates) slowest() float64 {
	var slowest float64
	for _, s := range []*float64{v.ReadP99Seconds, v.WriteP99Seconds} {
		if s != nil {
			slowest = max(slowest, *s)
		}
	}
	return slowest
}

// Gateway has the rates of all volumes of a gateway.
type Gateway struct {
	Gateway string `json:"gateway"`
	// Problem is why the gateway did not answer. If it is set, the gateway's volumes are not listed.
	Problem string `json:"problem,omitempty"`
	Rates
}

// Volume has the rates of an attached volume.
type Volume struct {
	Name    string `json:"name"`
	ID      string `json:"id"`
	Gateway string `json:"gateway"`
	Clients uint32 `json:"clients"`
	HeldBy  string `json:"held_by,omitempty"`
	Rates
}

// Cluster is the result of `firn top`.
type Cluster struct {
	Gateways []Gateway `json:"gateways"`
	// Problem is why gateways may be missing.
	Problem string   `json:"problem,omitempty"`
	Volumes []Volume `json:"volumes"`
}

// Orders maps each value of --sort to its comparison. Every order except "name" puts the largest
// value first.
var Orders = map[string]func(a, b *Volume) int{
	"iops":    func(a, b *Volume) int { return cmp.Compare(b.IOPS(), a.IOPS()) },
	"read":    func(a, b *Volume) int { return cmp.Compare(b.ReadBytesPerSecond, a.ReadBytesPerSecond) },
	"write":   func(a, b *Volume) int { return cmp.Compare(b.WrittenBytesPerSecond, a.WrittenBytesPerSecond) },
	"latency": func(a, b *Volume) int { return cmp.Compare(b.slowest(), a.slowest()) },
	"name":    func(a, b *Volume) int { return 0 },
}

// Of computes the rates, and sorts the volumes by one of [Orders].
func Of(r *api.ActivityResponse, order func(a, b *Volume) int) Cluster {
	v := Cluster{Gateways: []Gateway{}, Problem: r.Problem, Volumes: []Volume{}}
	for _, g := range r.Gateways {
		v.Gateways = append(v.Gateways, Gateway{g.Gateway, g.Problem, ratesOf(g.All)})
		for _, vol := range g.Volumes {
			v.Volumes = append(v.Volumes, Volume{vol.Name, vol.Id, g.Gateway, vol.Clients,
				vol.Activity.HeldBy(), ratesOf(vol.Activity)})
		}
	}
	slices.SortFunc(v.Volumes, func(a, b Volume) int {
		return cmp.Or(order(&a, &b), strings.Compare(a.Name, b.Name), strings.Compare(a.Gateway, b.Gateway))
	})
	return v
}
