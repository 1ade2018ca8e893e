package web

import (
	"cmp"
	"fmt"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/units"
)

// The severity levels of a text. They are class names in the style sheet.
const (
	levelOK      = "ok"
	levelWarning = api.SeverityWarning
	levelError   = api.SeverityError
)

// The maximum numbers of entries that a page shows.
const (
	maxProblems = 12
	maxVolumes  = 50
	maxNodes    = 60
	maxJobs     = 20
	maxSessions = 50
	maxTargets  = 50
)

// pageView is the content of a page.
type pageView struct {
	At     string
	Health healthView
	// Status is nil if the process has no cluster status. Then the fields below are empty.
	Status *api.StatusResponse
	Places []storageKind
	Jobs   []jobView
	More   int // jobs that are not in Jobs

	Plots   []plot
	PlotsAt string // the gateway that the plots describe
	Volumes volumePage
	Volume  *volumeRow // the only volume that this page is about, or nil

	Nodes     []nodeView
	MoreNodes int
	Marks     []fillMark
	Gateways  []gatewayView
	Etcd      []*api.EtcdMember
	ISCSI     *iscsiView
}

type healthView struct {
	Level, Verdict string
	Problems       []*api.Problem
	More           int
}

func healthOf(problems []*api.Problem) healthView {
	h := healthView{Level: levelOK}
	var errors, warnings []*api.Problem
	for _, p := range problems {
		if p.Severity == api.SeverityError {
			errors = append(errors, p)
		} else {
			warnings = append(warnings, p)
		}
	}
	if len(errors) > 0 {
		h.Level = levelError
	} else if len(warnings) > 0 {
		h.Level = levelWarning
	}
	h.Verdict = api.Verdict(len(errors), len(warnings))
	h.Problems, h.More = atMost(append(errors, warnings...), maxProblems)
	return h
}

// messageSpan is a part of a message. Messages have commands in backquotes.
type messageSpan struct {
	Text string
	Code bool
}

func spansOf(message string) (out []messageSpan) {
	for i, text := range strings.Split(message, "`") {
		out = append(out, messageSpan{text, i%2 == 1})
	}
	return out
}

// atMost returns at most n entries, and how many more there are.
func atMost[T any](all []T, n int) (first []T, more int) {
	n = min(n, len(all))
	return all[:n], len(all) - n
}

func clockTime(t time.Time) string { return t.Format("15:04:05 MST") }

// viewOf returns everything but the plots.
func viewOf(c *clusterState, history func(volume string) []*api.Activity, q pageQuery) *pageView {
	s := c.status
	v := &pageView{At: clockTime(c.at), Health: healthOf(s.Problems), Status: s}
	all := rowsOf(s, c.activity, c.flags)
	if q.volume != "" {
		if i := slices.IndexFunc(all, func(r volumeRow) bool { return r.Name == q.volume }); i >= 0 {
			v.Volume = &all[i]
			if !s.Partial {
				v.Volume.Commands = c.flags.commandsOf(s, all[i].Volume)
			}
		} else {
			v.Volume = &volumeRow{Volume: &api.Volume{Name: q.volume}, Missing: true}
		}
		return v
	}
	v.Volumes = volumesOf(all, q)
	v.Volumes.Create = c.flags.line("volume", "create", "NAME", "10G")
	v.Volumes.Import = c.flags.line("volume", "import", "FILE", "NAME")
	for i := range v.Volumes.Rows {
		v.Volumes.Rows[i].recall(history(v.Volumes.Rows[i].Id))
	}
	v.Places = storageKindsOf(s)
	v.Jobs, v.More = atMost(jobsOf(s), maxJobs)
	v.Nodes, v.MoreNodes = atMost(nodesOf(s), maxNodes)
	v.Marks = marksOf(s.Nodes)
	v.Gateways = gatewaysOf(s)
	v.Etcd = s.EtcdMembers
	v.ISCSI = iscsiOf(c)
	return v
}

// barPart is a piece of a bar. X and Width are in percent of the bar.
type barPart struct {
	Class    string
	X, Width float64
}

// leastPart is the minimum width of a part, so that small parts stay visible.
const leastPart = 1.0

// barOf returns the parts of a bar. all is the amount that the whole length of the bar represents.
func barOf(all int64, of ...amount) (parts []barPart) {
	x := 0.0
	for _, a := range of {
		if a.bytes <= 0 || all <= 0 {
			continue
		}
		width := min(100-x, max(leastPart, 100*float64(a.bytes)/float64(all)))
		parts = append(parts, barPart{a.class, x, width})
		x += width
	}
	return parts
}

type amount struct {
	class string
	bytes int64
}

// storageKind is a kind of storage (memory, SSD, disks or object store), with how much data of all
// volumes it holds.
type storageKind struct {
	Class, Name string
	Text, Note  string
	Parts       []barPart
}

func storageKindsOf(s *api.StatusResponse) (out []storageKind) {
	cached := func(class, name string, held, room int64) {
		if room > 0 {
			out = append(out, storageKind{class, name, units.FormatSize(held) + " of " + units.FormatSize(room),
				"copies, at this gateway", barOf(room, amount{class, held})})
		}
	}
	cached("memory", "Memory", s.Cache.GetHeldBytes(), s.Cache.GetRoomBytes())
	cached("ssd", "SSD", s.Cache.GetSsdHeldBytes(), s.Cache.GetSsdBytes())
	if s.Partial {
		return out
	}
	var taken, room int64
	for _, n := range s.Nodes {
		for _, d := range n.Disks {
			taken, room = taken+d.TakenBytes, room+d.RoomBytes
		}
	}
	if room > 0 {
		note := cmp.Or(api.RoomForNewData(s.Nodes, s.Volumes...), "with all replicas")
		out = append(out, storageKind{"disk", "Disks", units.FormatSize(taken) + " of " + units.FormatSize(room), note,
			barOf(room, amount{"disk", taken})})
	}
	if store := api.TierURL(s.Nodes); store != "" {
		hot, cold := api.HotAndCold(s.Volumes)
		cold = max(cold, s.GetColdBytes()) // with the trash
		store, _, _ = strings.Cut(store, "?")
		share := "nothing yet"
		if s.ColdBytes == nil {
			share = "unknown"
		}
		if cold > 0 {
			share = fmt.Sprintf("%s, %.0f %% of all data",
				units.FormatSize(cold), 100*float64(cold)/float64(hot+cold))
		}
		out = append(out, storageKind{"store", "Object store", share, store, barOf(hot+cold, amount{"store", cold})})
	}
	return out
}

// pageQuery is what a reader wants to see.
type pageQuery struct {
	volume string // the page of one volume
	find   string // part of a name
	sort   string
	from   int // the first row
}

func queryOf(v url.Values) pageQuery {
	q := pageQuery{volume: v.Get("volume"), find: strings.TrimSpace(v.Get("find")), sort: v.Get("sort")}
	q.from, _ = strconv.Atoi(v.Get("from")) // anything but a number means the first row
	return q
}

// link returns the address of the page that shows q.
func (q pageQuery) link() string {
	v := url.Values{}
	for key, value := range map[string]string{"find": q.find, "sort": q.sort} {
		if value != "" {
			v.Set(key, value)
		}
	}
	if q.from > 0 {
		v.Set("from", fmt.Sprint(q.from))
	}
	return "?" + v.Encode() + "#volumes"
}
