package audit

import (
	"cmp"
	"regexp"
	"slices"
	"strings"
	"time"

	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/textfmt"
)

// Entry is one line of the log. The names of its fields are stored, and programs rely on them.
type Entry struct {
	Time time.Time `json:"time"`
	// Kind comes early in the line, under a name that tells it from the other lines of a journal.
	Kind        Kind         `json:"audit"`
	Who         string       `json:"who,omitempty"`
	From        string       `json:"from,omitempty"`
	Door        string       `json:"door,omitempty"`
	Action      string       `json:"action"`
	Volume      string       `json:"volume,omitempty"`
	Result      authz.Result `json:"result"`
	Detail      string       `json:"detail,omitempty"`
	Error       string       `json:"error,omitempty"`
	VolumeID    string       `json:"volume_id,omitempty"`
	Fingerprint string       `json:"fingerprint,omitempty"`
	// Count is the number of events that the entry stands for. Time is that of the last one.
	Count  int64  `json:"count"`
	Server string `json:"server"`
	ID     string `json:"id"`
}

// namesInDetail finds the volumes in the detail of a call, which may be about several: a rename, or emptying the trash.
var namesInDetail = regexp.MustCompile(`(?:^| )(?:names?|new_name|volume|deleted|snapshot)=([^ @]+)`)

// Concerns reports whether the entry is about a volume that matches.
func (e Entry) Concerns(p authz.Pattern) bool {
	return strings.EqualFold(string(p), e.VolumeID) || p.Matches(authz.Volume{Name: e.Volume}) ||
		slices.ContainsFunc(namesInDetail.FindAllStringSubmatch(e.Detail, -1),
			func(found []string) bool { return p.Matches(authz.Volume{Name: found[1]}) })
}

// Kind sorts entries. Each kind has room of its own, in memory and in etcd, so that none pushes out another.
type Kind string

// The kinds.
const (
	Change     Kind = "change"     // a call of the API that has changed something
	Automatic  Kind = "automatic"  // what the cluster has deleted by itself
	Failure    Kind = "failure"    // what was allowed, and has failed
	Refusal    Kind = "refusal"    // what was refused, or would be
	Connection Kind = "connection" // a client of a volume
)

// Kinds lists all kinds.
var Kinds = []Kind{Change, Automatic, Failure, Refusal, Connection}

const (
	// ownDoor and ownName mark the cluster's own work. The colon keeps certificates and tokens from that name.
	ownDoor, ownName = "cluster", "firn:cluster"
	// maxNameBytes and maxTextBytes bound the fields of an entry, which clients choose.
	maxNameBytes, maxTextBytes = 256, 1024
)

// Deleted returns the event for something of a volume that the cluster has deleted by itself.
func Deleted(action string, v authz.Volume, why string) authz.Event {
	return authz.Event{Result: authz.Done, Detail: why, Request: authz.Request{
		Who: authz.Principal{Names: []string{ownName}}, Door: ownDoor, Action: action, Volume: v}}
}

// Expired returns the event for a volume whose time in the trash was over.
func Expired(v authz.Volume) authz.Event {
	return Deleted("DeleteVolume", v, "its time in the trash is over")
}

func kindOf(e authz.Event) Kind {
	switch {
	case e.Result == authz.Refused || e.Result == authz.WouldRefuse:
		return Refusal
	case e.Result != authz.Done:
		return Failure
	case e.Door == "api", e.Door == "join" && e.Action == "Join":
		return Change
	case e.Door == ownDoor:
		return Automatic
	}
	return Connection
}

func entryOf(e authz.Event) Entry {
	out := Entry{Time: time.Now().UTC(), Kind: kindOf(e), Door: e.Door, Result: e.Result, Count: 1,
		Who: plain(e.Who.String(), maxNameBytes), From: plain(e.Who.From, maxNameBytes),
		Action: plain(e.Action, maxNameBytes), Volume: plain(e.Volume.Name, maxNameBytes),
		Detail: plain(e.Detail, maxTextBytes), Fingerprint: plain(e.Who.Fingerprint, maxNameBytes)}
	if !e.Volume.ID.IsZero() {
		out.VolumeID = e.Volume.ID.String()
	}
	if e.Err != nil {
		out.Error = plain(e.Err.Error(), maxTextBytes)
	}
	if e.Result == authz.WouldRefuse {
		out.Detail = cmp.Or(out.Detail, "needs the role "+string(e.Right.Weakest()))
	}
	return out
}

// plain returns one line of valid UTF-8 without controls or tokens, of at most limit bytes.
func plain(text string, limit int) string {
	const more = "..."
	line := textfmt.OneLine(authz.WithoutTokens(text[:min(len(text), limit+1)]))
	if len(line) > limit {
		return strings.ToValidUTF8(line[:limit-len(more)], "") + more
	}
	return strings.Clone(line) // it may be part of a long request
}
