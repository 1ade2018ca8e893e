package web

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/gateway/activity"
	"firn.io/firn/internal/units"
)

// The size of a plot, in SVG user units.
const (
	plotWidth  = 1000.0
	plotHeight = 100.0
)

// spans are the times that a plot can cover. The shorter ones are for gateways that started
// recently.
var spans = []time.Duration{6 * time.Minute, 20 * time.Minute, activity.Samples * activity.Interval}

// plot is a chart of at most an hour. The browser stretches the drawing to the available space, so the axis
// labels are not part of it.
type plot struct {
	Title string
	Lines []plotLine
	// Marks are the labels of the vertical axis, evenly spaced from the top down.
	Marks []string
	// Grid has the heights of the marks in the drawing.
	Grid []float64
	// Minutes is how many minutes ago the plot begins.
	Minutes int
	// None is the text that explains why the plot has no lines. It is empty if there are lines.
	None string
}

// plotLine is one line of a plot, with gaps.
type plotLine struct {
	Name, Class string
	Path        string
	Last        string // the latest value
}

// plotScale is a vertical axis.
type plotScale struct {
	marks []string
	// at returns the height of a value, from 0 to 1.
	at func(float64) float64
}

// plotCurve extracts the values of one line from the samples. NaN leaves a gap.
type plotCurve struct {
	name, class string
	of          func(*api.Activity) float64
}

// plotPeriod is the time that the horizontal axis covers.
type plotPeriod struct {
	now  time.Time
	long time.Duration
}

// plotsOf returns the plots of a history that ends now.
func plotsOf(history []*api.Activity, end time.Time) []plot {
	now := plotPeriod{end, spans[len(spans)-1]}
	for _, long := range slices.Backward(spans) {
		if len(history) == 0 || end.Sub(history[0].End()) <= long {
			now.long = long
		}
	}
	latency := func(nanos int64) float64 {
		if nanos == 0 { // there were no such requests
			return math.NaN()
		}
		return float64(nanos)
	}
	return []plot{
		plotOf("Requests per second", "", history, now, countScale, formatCount,
			plotCurve{"reads", "read", func(s *api.Activity) float64 { return s.PerSecond(s.Reads) }},
			plotCurve{"writes", "write", func(s *api.Activity) float64 { return s.PerSecond(s.Writes) }}),
		plotOf("Throughput", "", history, now, bytesScale, formatRate,
			plotCurve{"read", "read", func(s *api.Activity) float64 { return s.PerSecond(s.ReadBytes) }},
			plotCurve{"written", "write", func(s *api.Activity) float64 { return s.PerSecond(s.WrittenBytes) }}),
		plotOf("Read latency", "no reads in the last hour", history, now, timeScale, formatTime,
			plotCurve{"p50", "read", func(s *api.Activity) float64 { return latency(s.ReadP50Nanoseconds) }},
			plotCurve{"p99", "read tail", func(s *api.Activity) float64 { return latency(s.ReadP99Nanoseconds) }}),
		plotOf("Write latency", "no writes in the last hour", history, now, timeScale, formatTime,
			plotCurve{"p50", "write", func(s *api.Activity) float64 { return latency(s.WriteP50Nanoseconds) }},
			plotCurve{"p99", "write tail", func(s *api.Activity) float64 { return latency(s.WriteP99Nanoseconds) }}),
	}
}

func plotOf(title, none string, history []*api.Activity, now plotPeriod,
	axis func(least, most float64) plotScale, format func(float64) string, curves ...plotCurve) plot {
	p := plot{Title: title, Minutes: int(now.long / time.Minute)}
	least, most := math.Inf(1), 0.0
	for _, c := range curves {
		for _, s := range history {
			if v := c.of(s); !math.IsNaN(v) {
				least, most = min(least, v), max(most, v)
			}
		}
	}
	if math.IsInf(least, 1) {
		p.None = none
		if len(history) == 0 {
			p.None = "the record begins now"
		}
		least = 0
	}
	y := axis(least, most)
	p.Marks = y.marks
	for i := range p.Marks {
		p.Grid = append(p.Grid, plotHeight*float64(i)/float64(len(p.Marks)-1))
	}
	for _, c := range curves {
		l := plotLine{Name: c.name, Class: c.class, Path: pathOf(history, now, c.of, y.at), Last: "–"}
		if len(history) > 0 {
			if v := c.of(history[len(history)-1]); !math.IsNaN(v) {
				l.Last = format(v)
			}
		}
		p.Lines = append(p.Lines, l)
	}
	return p
}

// pathOf draws one curve. It leaves a gap for times without samples, for example while the machine
// was paused.
func pathOf(history []*api.Activity, now plotPeriod, of func(*api.Activity) float64,
	at func(float64) float64) string {
	var path strings.Builder
	var before time.Time // the end of the last sample drawn; zero after a gap
	for _, s := range history {
		v, x := of(s), plotWidth*(1-now.now.Sub(s.End()).Seconds()/now.long.Seconds())
		if math.IsNaN(v) || x < 0 {
			before = time.Time{}
			continue
		}
		draw := "L"
		if before.IsZero() || s.End().Sub(before) > 2*activity.Interval {
			draw = "M"
		}
		fmt.Fprintf(&path, "%s%.1f %.1f", draw, x, plotHeight*(1-at(v)))
		if draw == "M" {
			path.WriteString("h0") // makes a single sample visible
		}
		before = s.End()
	}
	return path.String()
}

// linear returns an axis from 0 to top.
func linear(top float64, format func(float64) string) plotScale {
	return plotScale{marks: []string{format(top), format(top / 2), "0"}, at: func(v float64) float64 { return v / top }}
}

// countScale returns a linear axis that ends at 2, 4, 10, 20, 40 and so on.
func countScale(_, most float64) plotScale {
	for top := 10.0; ; top *= 10 {
		for _, part := range []float64{.2, .4, 1} {
			if most <= top*part {
				return linear(top*part, formatCount)
			}
		}
	}
}

// bytesScale returns a linear axis that ends at a power of two.
func bytesScale(_, most float64) plotScale {
	top := 1024.0
	for top < most {
		top *= 2
	}
	return linear(top, formatBytes)
}

// timeScale returns a logarithmic axis with a mark for each power of ten, since the slowest requests may take
// a thousand times as long as typical ones.
func timeScale(least, most float64) plotScale {
	if most == 0 {
		least, most = 1e5, 1e5
	}
	low, high := math.Floor(math.Log10(max(least, 1000))), math.Ceil(math.Log10(max(most, 1000)))
	if low == high { // center the values
		low--
	}
	high = max(high, low+2)
	y := plotScale{at: func(v float64) float64 { return max(0, (math.Log10(v)-low)/(high-low)) }}
	for mark := high; mark >= low; mark-- {
		y.marks = append(y.marks, formatTime(math.Pow(10, mark)))
	}
	return y
}

func formatCount(n float64) string {
	switch {
	case n >= 1e6:
		return fmt.Sprintf("%.3gM", n/1e6)
	case n >= 1e4:
		return fmt.Sprintf("%.3gk", n/1e3)
	case n > 0 && n < 10 && n != math.Trunc(n):
		return fmt.Sprintf("%.1f", n)
	}
	return fmt.Sprintf("%.0f", n)
}

func formatBytes(n float64) string { return units.FormatSize(int64(n)) }

func formatRate(n float64) string { return formatBytes(n) + "/s" }

func formatTime(nanos float64) string {
	for _, unit := range []struct {
		name  string
		nanos float64
	}{{"s", 1e9}, {"ms", 1e6}} {
		if nanos >= unit.nanos {
			return fmt.Sprintf("%.3g %s", nanos/unit.nanos, unit.name)
		}
	}
	return fmt.Sprintf("%.3g µs", nanos/1e3)
}
