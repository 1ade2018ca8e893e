package health

import (
	"errors"
	"strings"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
)

// TestCodes spoils a healthy cluster in one way at a time. The codes are spelled out, since they must never change.
func TestCodes(t *testing.T) {
	t.Parallel()
	now := time.Unix(1e9, 0)
	down := func(c *Cluster, nodes ...int) {
		for _, i := range nodes {
			c.Nodes[i].Alive = false
		}
		c.Replicas = aliveOf(c.Nodes)
	}
	disk := func(state wire.DiskState, reason string) func(*Cluster) {
		return func(c *Cluster) {
			c.Nodes[0].Disks[0].State, c.Nodes[0].Disks[0].Reason = state.String(), reason
			c.Reports = []NodeReport{{Node: c.Nodes[0], Leased: true, Health: &wire.NodeHealth{}}}
		}
	}
	backup := func(b *api.VolumeBackup) func(*Cluster) {
		return func(c *Cluster) { c.Volumes[0].Backups = []*api.VolumeBackup{b} }
	}
	for want, spoil := range map[string]func(*Cluster){
		"":                          func(*Cluster) {},
		"empty_node_down":           func(c *Cluster) { down(c, 3) },
		"node_down groups_degraded": func(c *Cluster) { down(c, 0) },

		"node_down node_down groups_without_majority": func(c *Cluster) { down(c, 0, 1) },

		"node_unreachable": func(c *Cluster) {
			c.Reports = []NodeReport{{Node: c.Nodes[0], Leased: true, Err: errors.New("silent")}}
		},
		"node_without_lease": func(c *Cluster) {
			c.Reports = []NodeReport{{Node: c.Nodes[0], Health: &wire.NodeHealth{}}}
		},
		"disk_full":          disk(wire.DiskFull, "95 % full"),
		"disk_filling":       disk(wire.DiskSlow, "86 % full"),
		"disk_copy_on_write": disk(wire.DiskOK, wire.KeepsOverwritten),
		"disk_overcommitted": disk(wire.DiskOK, "it may fill 200 MiB"),

		"backup_overdue":   backup(&api.VolumeBackup{State: api.BackupOverdue, Taken: 1}),
		"backup_failed":    backup(&api.VolumeBackup{State: api.BackupFailed, Taken: 1}),
		"backup_lost":      backup(&api.VolumeBackup{State: api.BackupFailed, Taken: 1, Lost: api.BackupMissing}),
		"backup_in_future": backup(&api.VolumeBackup{State: api.BackupOK, Taken: 2e9}),

		"volume_lacks_nodes":    func(c *Cluster) { c.Volumes[0].Replicas, c.Volumes[0].LeastReplicas = 5, 2 },
		"volume_lacks_replicas": func(c *Cluster) { c.Volumes[0].LeastReplicas = 1 },
		"gateway_down":          func(c *Cluster) { c.KnownGateways = []meta.GatewayMeta{{ID: "gw"}, {ID: "gw2"}} },
		"volume_single_replica": func(c *Cluster) { c.Volumes[0].Replicas = 1 },
		"snapshots_expended":    func(c *Cluster) { c.NextExpendable = "vm@monday" },
		"gateway_without_lease": func(c *Cluster) { c.Gateways = nil },
		"tier_data_lost":        func(c *Cluster) { c.Tier.Lost = []*api.TierRange{{Volume: "vm", Bytes: 4096}} },
		"revert_unfinished": func(c *Cluster) {
			c.Reverts = []Revert{{Volume: meta.VolumeMeta{Revert: &meta.RevertMeta{}}}}
		},
		// Each gateway reports etcd, and it is listed once. An older gateway sends no code.
		"etcd_without_tls cache_failed unknown": func(c *Cluster) {
			plain := []string{"db1:2379"}
			c.Own = CheckGateway(Gateway{ID: "gw", PlainEtcd: plain})
			c.Others = append(CheckGateway(Gateway{ID: "gw2", PlainEtcd: plain, CacheTrouble: errors.New("gone")}),
				&api.Problem{Severity: api.SeverityWarning, What: "something"})
		},
	} {
		c := Cluster{Now: now, Gateway: "gw", Gateways: []*api.Gateway{{Id: "gw"}}, Nodes: nodesIn("", "", "", ""),
			Groups: []meta.GroupMeta{groupOn(1, 1, 2, 3)}, Volumes: []*api.Volume{{Name: "vm", Replicas: 3}}}
		c.Replicas = aliveOf(c.Nodes)
		spoil(&c)
		var codes []string
		for _, p := range Check(c) {
			codes = append(codes, p.Code)
		}
		if got := strings.Join(codes, " "); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
