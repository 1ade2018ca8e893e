package web

import (
	"cmp"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/settings"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

// volumeRow is one volume.
type volumeRow struct {
	*api.Volume
	Missing bool   // there is no such volume
	Link    string // to the volume's own page
	// Parts is a bar that splits the volume's written data by where they are stored. Data describes the bar
	// in words.
	Parts []barPart
	Data  string
	// Reads is a bar that shows which share of the last hour's reads the gateway's cache answered from
	// memory, and which from the SSD. Hits describes the bar in words, and is empty if there were no reads.
	Reads []barPart
	Hits  string
	Notes []volumeNote
	// Backup says how old the newest backup is, and Stores has the status for each store.
	Backup string
	Stores []backupView
	// Now describes what clients did in the last few seconds. requests is their requests per second, for sorting.
	Now      string
	requests float64
	// Change is the command that is most likely needed next. Commands lists all suggested commands, and is
	// set only on the volume's own page.
	Change   string
	Commands []commandHint
}

// recall computes the cache hit rates from history, and stores them in r.Reads and r.Hits.
func (r *volumeRow) recall(history []*api.Activity) {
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

type volumeNote struct{ Level, Text string }

type commandHint struct{ What, Line string }

func rowsOf(s *api.StatusResponse, now *api.ActivityResponse, to commandFlags) []volumeRow {
	busy := map[string]*api.Activity{}
	for _, g := range now.GetGateways() {
		for _, v := range g.Volumes {
			busy[v.Id] = v.Activity
		}
	}
	out := make([]volumeRow, 0, len(s.Volumes))
	for _, v := range s.Volumes {
		r := volumeRow{Volume: v, Link: "?volume=" + url.QueryEscape(v.Name), Data: "not known", Notes: notesOf(v)}
		if v.UsedBytes != nil {
			used, cold := v.GetUsedBytes(), v.GetColdBytes()
			r.Parts = barOf(max(v.SizeBytes, used+cold), amount{"disk", used}, amount{"store", cold})
			r.Data = units.FormatSize(used) + " on disks"
			if only := v.GetSnapshotBytes(); only > 0 {
				r.Data += fmt.Sprintf(" (%s only for snapshots)", units.FormatSize(only))
			}
			if cold > 0 {
				r.Data += ", " + units.FormatSize(cold) + " cold"
			}
			switch source := cmp.Or(v.Parent, v.RestoringFrom); {
			case used+cold == 0 && source == "":
				r.Data = "no data yet"
			case used+cold == 0:
				r.Data = "reads all its data from " + source
			case source != "":
				r.Data += "; reads the rest from " + source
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

// backupView describes a volume's backups to one store.
type backupView struct{ Store, Text string }

func backupsOf(v *api.Volume, now time.Time) (newest string, stores []backupView) {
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
		stores = append(stores, backupView{store, text})
	}
	return newest, stores
}

func notesOf(v *api.Volume) (out []volumeNote) {
	add := func(level, format string, args ...any) {
		out = append(out, volumeNote{level, fmt.Sprintf(format, args...)})
	}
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
	for _, limit := range settings.Limits(v) {
		add("", "%s", limit)
	}
	if v.Snapshots > 0 {
		add("", "%d %s", v.Snapshots, textfmt.Plural(int(v.Snapshots), "snapshot"))
	}
	if v.ReadOnly {
		add("", "read-only")
	}
	if v.Standby != nil {
		add("", "standby, %s", v.Standby.Lag())
	}
	for _, s := range v.Standbys {
		add("", "its standby is %s", s.Lag())
	}
	if v.TierAfterSeconds < 0 {
		add("", "stays on disks")
	}
	return out
}

// commandFlags holds the flags that commands need to reach this gateway, with a space before each.
type commandFlags string

// line returns a command line.
func (f commandFlags) line(args ...string) string {
	for i, a := range args {
		args[i] = textfmt.Quote(a)
	}
	return "firn " + strings.Join(args, " ") + string(f)
}

// changeOf returns the command that people most likely need next for a volume.
func (f commandFlags) changeOf(v *api.Volume) string {
	switch {
	case v.State != "ready" || v.KeptBy != "":
		return f.line("volume", "show", v.Name)
	case v.NearQuota():
		return f.line("volume", "set", v.Name, "quota="+units.FormatSize(2*v.QuotaBytes))
	}
	return f.growthOf(v)
}

// growthOf returns the command that makes a volume a quarter larger.
func (f commandFlags) growthOf(v *api.Volume) string {
	return f.line("volume", "resize", v.Name, "+"+units.FormatSize(v.SizeBytes/4))
}

func (f commandFlags) commandsOf(s *api.StatusResponse, v *api.Volume) []commandHint {
	attach := "sudo firn attach " + textfmt.Quote(v.Name)
	if s.NbdAddr != api.DefaultNBD {
		attach += " --gateway " + textfmt.Quote(s.NbdAddr)
	}
	out := []commandHint{
		{"make it a device of this machine", attach},
		{"make it larger", f.growthOf(v)},
		{"limit what it takes on the disks",
			f.line("volume", "set", v.Name, "quota="+units.FormatSize(max(v.SizeBytes, v.QuotaBytes)))},
		{"refuse writes", f.line("volume", "set", v.Name, "read-only=on")},
	}
	if v.ReadOnly {
		out[len(out)-1] = commandHint{"allow writes", f.line("volume", "set", v.Name, "read-only=off")}
	}
	if api.Tiered(s.Nodes) {
		out = append(out, commandHint{"choose when its data moves to the object store",
			f.line("volume", "set", v.Name, "tier=30d")},
			commandHint{"move all of it there now", f.line("tier", "now", v.Name)})
	}
	if v.GetColdBytes() > 0 {
		out = append(out, commandHint{"bring it back to the disks", f.line("tier", "recall", v.Name)})
	}
	if v.AttachedTo != "" || v.KeptBy != "" {
		out = append(out, commandHint{"take it away from its gateway", f.line("detach", v.Name)})
	}
	return out
}

// volumePage is the part of the list that a page shows.
type volumePage struct {
	Rows       []volumeRow
	All, Found int
	First      int // number of the first row, from 1
	Find, Sort string
	Orders     []sortOrder
	// Create and Import are commands that make a volume.
	Create, Import string
	// Back and On are links to the previous and the next page of rows, or empty.
	Back, On string
}

// sortOrder is a way to sort volumes.
type sortOrder struct {
	Name, Link string
	Current    bool
	key        string
	compare    func(a, b volumeRow) int
}

var sortOrders = []sortOrder{
	{Name: "name", compare: func(a, b volumeRow) int { return 0 }}, // volumes are already sorted by name
	{Name: "busiest", key: "busy", compare: func(a, b volumeRow) int { return cmp.Compare(b.requests, a.requests) }},
	{Name: "most data", key: "data", compare: func(a, b volumeRow) int {
		return cmp.Compare(b.GetUsedBytes()+b.GetColdBytes(), a.GetUsedBytes()+a.GetColdBytes())
	}},
	{Name: "largest", key: "size", compare: func(a, b volumeRow) int { return cmp.Compare(b.SizeBytes, a.SizeBytes) }},
}

// volumesOf sorts and filters all in place, and returns the rows that q asks for.
func volumesOf(all []volumeRow, q pageQuery) volumePage {
	v := volumePage{All: len(all), Find: q.find, Sort: q.sort}
	for _, o := range sortOrders {
		o.Current, o.Link = o.key == q.sort, pageQuery{find: q.find, sort: o.key}.link()
		if o.Current {
			slices.SortStableFunc(all, o.compare)
		}
		v.Orders = append(v.Orders, o)
	}
	found := slices.DeleteFunc(all, func(r volumeRow) bool {
		return !strings.Contains(strings.ToLower(r.Name), strings.ToLower(q.find)) &&
			!strings.EqualFold(r.AttachedTo, q.find)
	})
	v.Found = len(found)
	from := max(0, min(q.from, (v.Found-1)/maxVolumes*maxVolumes))
	var more int
	v.Rows, more = atMost(found[from:], maxVolumes)
	v.First = from + 1
	if from > 0 {
		v.Back = pageQuery{find: q.find, sort: q.sort, from: max(0, from-maxVolumes)}.link()
	}
	if more > 0 {
		v.On = pageQuery{find: q.find, sort: q.sort, from: from + maxVolumes}.link()
	}
	return v
}

// Last returns the number of the last row.
func (v volumePage) Last() int { return v.First + len(v.Rows) - 1 }
