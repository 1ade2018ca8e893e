package audit

import (
	"net"
	"slices"
	"time"
)

const (
	// window is how long repetitions are counted before their number is logged.
	window = time.Minute
	// maxBurst different events of a kind get an entry each. Each window allows perWindow more, up to that number.
	maxBurst, perWindow = 400, 20
	// A client that has had fairShare entries in a window leaves half of maxBurst to others.
	fairShare = 5
	// maxFloods bounds the clients whose further events are counted under their own names.
	maxFloods = 10
	// various is the action of an entry that counts different events.
	various = "(various)"
)

// coalescer bounds the entries of a kind that clients can cause at will. It drops no event: what gets no entry of its
// own is counted in another.
type coalescer struct {
	spent   int              // of maxBurst
	counted map[Entry]*Entry // what has not been logged yet, by what the events have in common
	shares  map[Entry]int    // by client
	floods  int
}

func newCoalescer() *coalescer {
	return &coalescer{counted: map[Entry]*Entry{}, shares: map[Entry]int{}}
}

// admit reports whether e is to be logged now. Otherwise it counts it.
func (c *coalescer) admit(e Entry) bool {
	same := e
	same.Time = time.Time{}
	if host, _, err := net.SplitHostPort(e.From); err == nil {
		same.From = host
	}
	client := Entry{Kind: e.Kind, Who: e.Who, From: same.From, Action: various, Result: e.Result}
	switch {
	case c.counted[same] != nil:
	case c.spent < maxBurst/2 || c.spent < maxBurst && c.shares[client] < fairShare:
		c.spent++
		c.shares[client]++
		c.counter(same)
		return true
	case c.counted[client] != nil:
		same = client
	case c.floods < maxFloods:
		c.floods++
		same = client
	default:
		same = Entry{Kind: e.Kind, Action: various, Result: e.Result}
	}
	sum := c.counter(same)
	sum.Time, sum.Count = e.Time, sum.Count+1
	return false
}

func (c *coalescer) counter(common Entry) *Entry {
	if c.counted[common] == nil {
		sum := common
		sum.Count = 0
		c.counted[common] = &sum
	}
	return c.counted[common]
}

// counts returns entries for what was counted since the last call.
func (c *coalescer) counts() (out []Entry) {
	for _, sum := range c.counted {
		if sum.Count > 0 {
			out = append(out, *sum)
			sum.Count = 0
		}
	}
	slices.SortFunc(out, byTime)
	return out
}

// nextWindow forgets the events so far. Call counts first.
func (c *coalescer) nextWindow() {
	clear(c.counted)
	clear(c.shares)
	c.spent, c.floods = max(0, c.spent-perWindow), 0
}

func byTime(a, b Entry) int { return a.Time.Compare(b.Time) }
