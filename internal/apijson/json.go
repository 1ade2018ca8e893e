// Package apijson gives the messages of the admin API their stable JSON form.
package apijson

import (
	"cmp"
	"encoding/json"
	"time"

	"google.golang.org/protobuf/proto"

	"firn.io/firn/api"
)

// Of returns a message of the admin API as --json shows it.
func Of(m proto.Message) json.Marshaler { return jsonMessage{m} }

// Plain returns a message as the REST API shows it: with exactly the fields of its .proto file.
func Plain(m proto.Message) json.Marshaler { return fieldsOf(m, Plain) }

type jsonMessage struct{ proto.Message }

// MarshalJSON implements json.Marshaler.
func (m jsonMessage) MarshalJSON() ([]byte, error) { return objectOf(m.Message).MarshalJSON() }

// objectOf returns a message's fields as --json shows them. A new field needs no code here. The switch lists
// the exceptions: renamed fields, computed fields, and fields that are left out if they are empty or unknown.
// Programs that read the JSON rely on these exceptions.
func objectOf(m proto.Message) jsonObject {
	o := fieldsOf(m, Of)
	o.drop("next_page_token") // commands ask for whole lists
	switch m := m.(type) {
	case *api.Volume:
		o.dropEmpty(m, "replicas", "waits", "kept_by", "exclusive_to", "quota_bytes", "schedule", "snapshots",
			"parent", "template", "reverting_to", "least_replicas", "most_replicas", "backups")
		o.drop("ancestors")
		o.dropEmpty(m, "closed", "iops_limit", "bandwidth_limit")
		o.rename("snapshots", "snapshot_count")
		o.dropEmpty(m, "unfinished")
		o.rename("schedule", "snapshots")
		o.rename("tier_after_seconds", "tier")
		o.set("tier", Tier(m.TierAfterSeconds))
	case *api.Job:
		o.drop("steps", "error_kind")
		o.set("started", Time(m.Started))
		o.set("ended", Time(m.Ended))
	case *api.VolumeBackup:
		o.set("taken", Time(m.Taken))
		o.set("failed", Time(m.Failed))
		o.dropEmpty(m, "taken", "failed", "error", "lost", "encrypted", "by_policy")
	case *api.BackupPolicy:
		o.set("pruned", Time(m.Pruned))
		o.set("verified", Time(m.Verified))
		o.dropEmpty(m, "group", "pruned", "verified", "add_only", "upkeep_error", "damage")
	case *api.Snapshot:
		o.dropEmpty(m, "clones", "expendable")
		o.set("created", Time(m.Created))
		o.dropEmpty(m, "store")
	case *api.Node:
		o.drop("answered", "halted_reason")
		if !m.Answered {
			o.drop("replicas", "halted_replicas", "retired_replicas", "given_replicas", "missing_replicas")
		}
	case *api.Disk:
		o.set("state", cmp.Or(m.State, "unknown"))
		if m.State == "" {
			o.drop("room_bytes", "taken_bytes", "live_bytes", "log_bytes", "corrupt_reads")
		} else {
			o.set("fill_percent", m.FillPercent())
			o.set("free_bytes", m.FreeBytes())
		}
	case *api.DiskScrub:
		o.set("paused_since", Time(m.PausedSince))
		o.set("last_ended", Time(m.LastEnded))
		if o.dropEmpty(m, "problem", "paused_since", "last_ended", "left_seconds"); m.State == api.ScrubUnknown {
			o.keepOnly("node", "disk", "state", "problem")
		}
	case *api.Gateway:
		o.rename("api_addr", "api")
		o.rename("nbd_addr", "nbd")
		o.rename("iscsi_addr", "iscsi")
	case *api.StatusResponse:
		o.showStatus(m)
	case *api.HealthResponse:
		o.drop("version", "clock_ms")
		o.dropEmpty(m, "etcd_members", "advice")
	case *api.CacheStats:
		o.set("memory_percent", Percent(m.MemoryReads, Reads(m)))
	case *api.CacheVolume:
		o.set("memory_percent", Percent(m.MemoryReads, m.Reads))
	case *api.CacheResponse:
		o.drop("stats")
		o = append(o, objectOf(cmp.Or(m.Stats, &api.CacheStats{}))...)
	case *api.TierResponse:
		o.showTier(m)
	case *api.TierCheck:
		o.drop("left", "problem")
		o.rename("listed", "objects")
		o.rename("names", "foreign_names")
	case *api.TierRange:
		o.dropEmpty(m, "clones")
	case *api.ISCSILUN:
		o.rename("number", "lun")
	case *api.ISCSIRule:
		o.drop("mask")
		o.set("luns", shownLUNs(m))
	case *api.ISCSITarget:
		o.set("rules", Rules(m))
	case *api.ListTargetsResponse:
		o.dropEmpty(m, "nbd_rules")
		o.drop("discovery_chap", "discovery_accounts", "discovery_mutual")
		o.set("discovery", jsonObject{{"chap", m.DiscoveryChap},
			{"accounts", append([]string{}, m.DiscoveryAccounts...)},
			{"mutual", m.DiscoveryMutual}})
	case *api.ISCSISession:
		o = append(jsonObject{{"id", SessionID(m)}}, o...)
		o.rename("since_unix", "since")
		o.set("since", time.Unix(m.SinceUnix, 0).UTC())
	case *api.ListSessionsResponse:
		o.rename("silent", "silent_gateways")
	}
	return o
}

func (o *jsonObject) showStatus(s *api.StatusResponse) {
	o.rename("nbd_addr", "nbd")
	o.drop("trash_volumes", "trash_bytes", "degraded_group_ids", "stuck_group_ids")
	o.dropEmpty(s, "file_systems", "etcd_members")
	o.set("healthy", api.Healthy(s.Problems))
	if s.Partial { // leave out what only etcd and the nodes know
		o.drop("nodes", "gateways", "groups", "degraded_groups", "stuck_groups", "repairs", "backlog",
			"cold_bytes")
		o.set("volumes", Each(s.Volumes, func(v *api.Volume) jsonObject {
			o := objectOf(v)
			o.drop("replicas", "generation", "epoch", "groups", "used_bytes", "cold_bytes", "snapshot_bytes",
				"quota_bytes", "tier", "due_chunks")
			return o
		}))
		return
	}
	if free := api.FreeByReplicas(s.Nodes, s.Volumes...); len(free) > 0 {
		o.set("free_for_data", free)
	}
	if s.TrashVolumes > 0 {
		trash := jsonObject{{"volumes", s.TrashVolumes}}
		if s.TrashBytes != nil {
			trash.set("used_bytes", s.TrashBytes)
		}
		o.set("trash", trash)
	}
}

// showTier reduces volumes and nodes to the fields that concern the object store.
func (o *jsonObject) showTier(t *api.TierResponse) {
	hot, cold, known := t.Totals()
	*o = append(jsonObject{{"url", api.TierURL(t.Nodes)}, {"hot_bytes", hot}, {"cold_bytes", cold}}, *o...)
	o.drop("left_chunks", "check", "parents")
	if !known {
		o.drop("hot_bytes", "cold_bytes")
	}
	short := func(v *api.Volume) jsonObject {
		o := objectOf(v)
		o.keepOnly("name", "id", "used_bytes", "cold_bytes", "tier", "due_chunks")
		o.rename("used_bytes", "hot_bytes")
		return o
	}
	o.set("volumes", Each(t.Volumes, short))
	o.set("trash", Each(t.Trash, short))
	o.dropEmpty(t, "trash", "unlisted_cold_bytes", "silent_groups")
	o.set("nodes", Each(t.Nodes, func(n *api.Node) jsonObject {
		o := jsonObject{{"id", n.Id}}
		if n.Tier != nil {
			o = append(o, objectOf(n.Tier)...)
		}
		return o
	}))
}

// Rules returns the rules of the targets, each with the name of its target.
func Rules(targets ...*api.ISCSITarget) []json.Marshaler {
	all := []json.Marshaler{}
	for _, t := range targets {
		for _, r := range t.Rules {
			all = append(all, append(jsonObject{{"target", t.Name}}, objectOf(r)...))
		}
	}
	return all
}
