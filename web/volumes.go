package web

import (
	"cmp"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

// row is one volume.
type row struct {
	*api.Volume
	Missing bool   // there is no such volume
	Link    string // to the volume's own page
	// Parts is a bar that splits the volume's written data by where they are stored. Data describes the bar
	// in words.
	Parts []part
	Data  string
	// Reads is a bar that shows which share of the last hour's reads the gateway's cache answered from
	// memory, and which from the SSD. Hits describes the bar in words, and is empty if there were no reads.
	Reads []part
	Hits  string
	Notes []note
	// Backup says how old the newest backup is, and Stores has the status for each store.
	Backup string
	Stores []backup
	// Now describes what clients did in the last few seconds. requests is their requests per second, for sorting.
	Now      string
	requests float64
	// Change is the command that is most likely needed next. Commands lists all suggested commands, and is
	// set only on the volume's own page.
	Change   string
	Commands []command
}

// recall computes the cache hit rates from history, and stores them in r.Reads and r.Hits.
func (r *row) recall(history []*api.Activity) {
	var all, memory, ssd uint64
	for _, s := range history {
		all, memory, ssd = all+s.Reads, memory+s.MemoryReads, ssd+s.SsdReads
	}
	if all == 0 {
		return
	}
	percent := func(n uint64) float64 { return 100 * float64(n) / float64(all) }
	r.Reads = barOf(int64(all), amount{"memory", int64(memory)}, amount{"ssd", int64(ssd)})
	r.Hits = fmt.Sprintf("reads: %.0f %% memory, %.0f %% SSD", percent(memory), percent(ssd))
}

type note struct{ Level, Text string }

type command struct{ What, Line string }

func rowsOf(s *api.StatusResponse, now *api.ActivityResponse, to flags) []row {
	busy := map[string]*api.Activity{}
	for _, g := range now.GetGateways() {
		for _, v := range g.Volumes {
			busy[v.Id] = v.Activity
		}
	}
	out := make([]row, 0, len(s.Volumes))
	for _, v := range s.Volumes {
		r := row{Volume: v, Link: "?volume=" + url.QueryEscape(v.Name), Data: "not known", Notes: notesOf(v)}
		if v.UsedBytes != nil {
			used, cold := v.GetUsedBytes(), v.GetColdBytes()
			r.Parts = barOf(max(v.SizeBytes, used+cold), amount{"disk", used}, amount{"store", cold})
			r.Data = units.FormatSize(used) + " on disks"
			if only := v.GetSnapshotBytes(); only > 0 {
				r.Data += fmt.Sprintf(" (%s only for snapshots)", units.FormatSize(only))
			}
			if used+cold == 0 {
				r.Data = "no data yet"
			}
			if cold > 0 {
				r.Data += ", " + units.FormatSize(cold) + " cold"
			}
		}
		if !s.Partial {
			r.Backup, r.Stores = backupsOf(v, time.Now())
		}
		if b, attached := busy[v.Id]; attached {
			r.requests = b.PerSecond(b.Reads + b.Writes)
			r.Now = fmt.Sprintf("%s/s, %s", formatCount(r.requests),
				formatRate(b.PerSecond(b.ReadBytes+b.WrittenBytes)))
			if r.requests == 0 {
				r.Now = "idle"
			}
		}
		if !s.Partial { // commands need etcd, too
			r.Change = to.changeOf(v)
		}
		out = append(out, r)
	}
	return out
}

// backup describes a volume's backups to one store.
type backup struct{ Store, Text string }

func backupsOf(v *api.Volume, now time.Time) (newest string, stores []backup) {
	newest = "none"
	for i, b := range v.Backups {
		text := "none"
		if b.Taken != 0 {
			text = spell(now.Sub(time.Unix(b.Taken, 0))) + " ago"
		}
		if b.Lost != "" {
			text += ", but " + b.Lost
		}
		if i == 0 {
			newest = text
		}
		if b.State == api.BackupFailed && b.Failed != 0 {
			text += fmt.Sprintf("; one failed %s ago: %s", spell(now.Sub(time.Unix(b.Failed, 0))), b.Error)
		}
		store, _, _ := strings.Cut(b.Store, "?")
		stores = append(stores, backup{store, text})
	}
	return newest, stores
}

func notesOf(v *api.Volume) (out []note) {
	add := func(level, format string, args ...any) { out = append(out, note{level, fmt.Sprintf(format, args...)}) }
	if v.State != "ready" {
		add(levelWarning, "%s", v.State)
	}
	if v.Waits != "" {
		add(levelWarning, "waits: %s", v.Waits)
	}
	if v.KeptBy != "" {
		add(levelWarning, "not given back by %s", v.KeptBy)
	}
	if state := v.BackupState(); state != api.BackupOK {
		add(levelWarning, "backup %s", state)
	}
	if slices.ContainsFunc(v.Backups, (*api.VolumeBackup).GetRunning) {
		add("", "backup running")
	}
	if v.QuotaBytes > 0 {
		level := ""
		if v.NearQuota() {
			level = levelWarning
		}
		add(level, "quota %s", units.FormatSize(v.QuotaBytes))
	}
	if v.ReadOnly {
		add("", "read-only")
	}
	if v.TierAfterSeconds < 0 {
		add("", "stays on disks")
	}
	return out
}

// flags holds the flags that commands need to reach this gateway, with a space before each.
type flags string

// line returns a command line.
func (f flags) line(args ...string) string {
	for i, a := range args {
		args[i] = textfmt.Quote(a)
	}
	return "firn " + strings.Join(args, " ") + string(f)
}

// changeOf returns the command that people most likely need next for a volume.
func (f flags) changeOf(v *api.Volume) string {
	switch {
	case v.State != "ready" || v.KeptBy != "":
		return f.line("volume", "show", v.Name)
	case v.NearQuota():
		return f.line("volume", "set", v.Name, "quota="+units.FormatSize(2*v.QuotaBytes))
	}
	return f.growthOf(v)
}

// growthOf returns the command that makes a volume a quarter larger.
func (f flags) growthOf(v *api.Volume) string {
	return f.line("volume", "resize", v.Name, "+"+units.FormatSize(v.SizeBytes/4))
}

func (f flags) commandsOf(s *api.StatusResponse, v *api.Volume) []command {
	attach := "sudo firn attach " + textfmt.Quote(v.Name)
	if s.NbdAddr != api.DefaultNBD {
		attach += " --gateway " + textfmt.Quote(s.NbdAddr)
	}
	out := []command{
		{"make it a device of this machine", attach},
		{"make it larger", f.growthOf(v)},
		{"limit what it takes on the disks",
			f.line("volume", "set", v.Name, "quota="+units.FormatSize(max(v.SizeBytes, v.QuotaBytes)))},
		{"refuse writes", f.line("volume", "set", v.Name, "read-only=on")},
	}
	if v.ReadOnly {
		out[len(out)-1] = command{"allow writes", f.line("volume", "set", v.Name, "read-only=off")}
	}
	if api.Tiered(s.Nodes) {
		out = append(out, command{"choose when its data moves to the object store",
			f.line("volume", "set", v.Name, "tier=30d")},
			command{"move all of it there now", f.line("tier", "now", v.Name)})
	}
	if v.GetColdBytes() > 0 {
		out = append(out, command{"bring it back to the disks", f.line("tier", "recall", v.Name)})
	}
	if v.AttachedTo != "" || v.KeptBy != "" {
		out = append(out, command{"take it away from its gateway", f.line("detach", v.Name)})
	}
	return out
}

// volumes is the part of the list that a page shows.
type volumes struct {
	Rows       []row
	All, Found int
	First      int // number of the first row, from 1
	Find, Sort string
	Orders     []order
	// Create and Import are commands that make a volume.
	Create, Import string
	// Back and On are links to the previous and the next page of rows, or empty.
	Back, On string
}

// order is a way to sort volumes.
type order struct {
	Name, Link string
	Current    bool
	key        string
	compare    func(a, b row) int
}

var orders = []order{
	{Name: "name", compare: func(a, b row) int { return 0 }}, // volumes are already sorted by name
	{Name: "busiest", key: "busy", compare: func(a, b row) int { return cmp.Compare(b.requests, a.requests) }},
	{Name: "most data", key: "data", compare: func(a, b row) int {
		return cmp.Compare(b.GetUsedBytes()+b.GetColdBytes(), a.GetUsedBytes()+a.GetColdBytes())
	}},
	{Name: "largest", key: "size", compare: func(a, b row) int { return cmp.Compare(b.SizeBytes, a.SizeBytes) }},
}

// volumesOf sorts and filters all in place, and returns the rows that q asks for.
func volumesOf(all []row, q query) volumes {
	v := volumes{All: len(all), Find: q.find, Sort: q.sort}
	for _, o := range orders {
		o.Current, o.Link = o.key == q.sort, query{find: q.find, sort: o.key}.link()
		if o.Current {
			slices.SortStableFunc(all, o.compare)
		}
		v.Orders = append(v.Orders, o)
	}
	found := slices.DeleteFunc(all, func(r row) bool {
		return !strings.Contains(strings.ToLower(r.Name), strings.ToLower(q.find)) &&
			!strings.EqualFold(r.AttachedTo, q.find)
	})
	v.Found = len(found)
	from := max(0, min(q.from, (v.Found-1)/maxVolumes*maxVolumes))
	var more int
	v.Rows, more = atMost(found[from:], maxVolumes)
	v.First = from + 1
	if from > 0 {
		v.Back = query{find: q.find, sort: q.sort, from: max(0, from-maxVolumes)}.link()
	}
	if more > 0 {
		v.On = query{find: q.find, sort: q.sort, from: from + maxVolumes}.link()
	}
	return v
}

// Last returns the number of the last row.
func (v volumes) Last() int { return v.First + len(v.Rows) - 1 }
