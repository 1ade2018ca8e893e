// Package latency counts how long operations take.
package latency

import "time"

// Bounds are the upper ends of a Histogram's buckets.
var Bounds = [...]time.Duration{100 * time.Microsecond, 300 * time.Microsecond, time.Millisecond,
	3 * time.Millisecond, 10 * time.Millisecond, 30 * time.Millisecond, 100 * time.Millisecond,
	300 * time.Millisecond, time.Second, 3 * time.Second}

// Total is a number of operations, and the time that they took together.
type Total struct {
	Count uint64        `json:"count"`
	Sum   time.Duration `json:"sum"`
}

// Add counts an operation.
func (t *Total) Add(took time.Duration) { t.Count, t.Sum = t.Count+1, t.Sum+took }

// Since returns what was added after t had the value earlier.
func (t Total) Since(earlier Total) Total {
	return Total{Count: t.Count - earlier.Count, Sum: t.Sum - earlier.Sum}
}

// Mean returns 0 if there was no operation.
func (t Total) Mean() time.Duration { return t.Sum / max(1, time.Duration(t.Count)) }

// Histogram is a Total with buckets. Operations above the last bound are in none of them.
type Histogram struct {
	Total
	Buckets [len(Bounds)]uint64
}

// Add counts an operation.
func (h *Histogram) Add(took time.Duration) {
	h.Total.Add(took)
	for i, bound := range Bounds {
		if took <= bound {
			h.Buckets[i]++
			return
		}
	}
}

// Cumulative returns how many operations took at most each bound, in seconds.
func (h *Histogram) Cumulative() map[float64]uint64 {
	out, sum := map[float64]uint64{}, uint64(0)
	for i, bound := range Bounds {
		sum += h.Buckets[i]
		out[bound.Seconds()] = sum
	}
	return out
}
