package activity

import (
	"slices"
	"sync/atomic"
	"time"
)

const (
	decades   = 7 // from 1 µs to 10 s
	perDecade = 10
	// buckets includes one for everything above the last bound.
	buckets = decades*perDecade + 1
)

// bounds holds the upper bounds of all buckets but the last. Each is about a quarter above the one
// before, so that quantiles are nearly exact. They include the bounds of the metrics' buckets.
var bounds = func() (b [buckets - 1]time.Duration) {
	steps := [perDecade]time.Duration{1250, 1600, 2000, 2500, 3200, 4000, 5000, 6300, 8000, 10000}
	decade := time.Duration(1)
	for i := range b {
		b[i] = steps[i%perDecade] * decade
		if i%perDecade == perDecade-1 {
			decade *= 10
		}
	}
	return b
}()

// Histogram counts requests by the time that they took. Any goroutine may use it.
type Histogram struct {
	counts [buckets]atomic.Uint64
	nanos  atomic.Uint64
}

// Since counts a request that began at begin and ends now.
func (h *Histogram) Since(begin time.Time) { h.observe(time.Since(begin)) }

func (h *Histogram) observe(d time.Duration) {
	i, _ := slices.BinarySearch(bounds[:], d)
	h.counts[i].Add(1)
	h.nanos.Add(uint64(max(0, d)))
}

// add adds the counts of from to h.
func (h *Histogram) add(from *Histogram) {
	for i := range from.counts {
		h.counts[i].Add(from.counts[i].Load())
	}
	h.nanos.Add(from.nanos.Load())
}

// bucketCounts is the number of requests in each bucket.
type bucketCounts [buckets]uint64

func (t *bucketCounts) add(h *Histogram) {
	for i := range t {
		t[i] += h.counts[i].Load()
	}
}

// since returns what was counted since before.
func (t *bucketCounts) since(before *bucketCounts) (more bucketCounts) {
	for i := range t {
		more[i] = t[i] - before[i]
	}
	return more
}

// quantile returns the q-quantile of the latencies. It is 0 if there were no requests, and at most
// the last bound.
func (t *bucketCounts) quantile(q float64) time.Duration {
	var all uint64
	for _, n := range t {
		all += n
	}
	if all == 0 {
		return 0
	}
	rank, below, from := q*float64(all), 0.0, time.Duration(0)
	for i, to := range bounds {
		n := float64(t[i])
		if n > 0 && below+n >= rank {
			return from + time.Duration((rank-below)/n*float64(to-from))
		}
		below, from = below+n, to
	}
	return from
}
