//go:build e2e || system || long

package e2e

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/gateway/activity"
	"firn.io/firn/internal/block"
	statuspage "firn.io/firn/web"
)

// sample is a cluster with n volumes, for pages.
func sample(n int) *api.StatusResponse {
	dice := rand.New(rand.NewPCG(1, 2))
	s := &api.StatusResponse{ClusterId: "0b7d1f1e-6f0c-4a51-9f43-2d4f5d1c7a10", Version: "0.9.0", Gateway: "gw1",
		NbdAddr: "10.0.0.1:10809", Groups: 64,
		Cache: &api.CacheStats{MemoryBytes: 4 << 30, RoomBytes: 4 << 30, HeldBytes: 3 << 30, SsdBytes: 100 << 30,
			SsdHeldBytes: 37 << 30}}
	for i := range 4 {
		node := &api.Node{Id: uint32(i + 1), Addr: fmt.Sprintf("10.0.0.%d:7410", i+1),
			Zone: []string{"a", "b", "c"}[i%3], Alive: true, Answered: true, Replicas: 48, GivenReplicas: 48,
			Tier: &api.NodeTier{Url: "s3://firn-cold/prod?endpoint=https://s3.example:9000", Store: "x"}}
		for j := range 2 {
			room := int64(1800) << 30
			node.Disks = append(node.Disks, &api.Disk{Id: fmt.Sprintf("%d%d6e4fd2-0f4e-4bb1-8f2c-6a7e3f1c9d00", i,
				j), CapacityBytes: room, RoomBytes: room, TakenBytes: room / 100 * int64(30+17*i+9*j), State: "ok"})
		}
		s.Nodes = append(s.Nodes, node)
	}
	for i := range 3 {
		s.Gateways = append(s.Gateways, &api.Gateway{Id: fmt.Sprintf("gw%d", i+1),
			ApiAddr: fmt.Sprintf("10.0.0.%d:7400", i+1), NbdAddr: fmt.Sprintf("10.0.0.%d:10809", i+1),
			IscsiAddr: fmt.Sprintf("10.0.0.%d:3260", i+1)})
	}
	for i := range n {
		size := int64(10) << (30 + dice.IntN(6))
		used := size / 100 * int64(dice.IntN(70))
		cold := size / 100 * int64(dice.IntN(30)) * int64(i%2)
		due := uint64(i % 7)
		v := &api.Volume{Name: fmt.Sprintf("%s-%04d", []string{"vm", "db", "mail", "archive"}[i%4], i),
			Id: volumeID(i).String(), SizeBytes: size, Replicas: 3, State: "ready",
			UsedBytes: &used, ColdBytes: &cold, DueChunks: &due}
		if i%5 > 0 {
			v.AttachedTo, v.Clients = fmt.Sprintf("gw%d", 1+i%3), uint32(i%3)
		}
		if i%4 < 3 {
			v.Backups = []*api.VolumeBackup{{Store: "s3://firn-backups/prod?endpoint=https://s3.example:9000",
				State: api.BackupOK, Taken: time.Now().Add(-9 * time.Hour).Unix()}}
		}
		s.Volumes = append(s.Volumes, v)
	}
	return s
}

func volumeID(i int) (id block.VolumeID) {
	id[14], id[15] = byte(i>>8), byte(i)
	return id
}

// troubled is a cluster with problems, work in progress, and texts that try to be HTML.
func troubled() *api.StatusResponse {
	s := sample(7)
	s.Nodes[1].Alive, s.Nodes[1].Answered, s.Nodes[1].Disks[0].Failed = false, false, true
	s.Nodes[1].Disks[0].Reason = `write /srv/<b>disk</b>: input/output error`
	s.Nodes[3].Disks[1].State, s.Nodes[3].Disks[1].Reason = "slow", "it is filled to 90 %: writes are slowed"
	s.Nodes[0].Tier.UploadRate, s.Nodes[2].Tier.UploadRate = 41<<20, 38<<20
	s.Nodes[2].Tier.FetchRate, s.Nodes[2].Tier.WaitingReads = 12<<20, 3
	due := uint64(20000)
	s.Volumes[0].DueChunks = &due
	s.Volumes[1].QuotaBytes, s.Volumes[2].ReadOnly = max(1, *s.Volumes[1].UsedBytes), true
	s.Volumes[3].KeptBy, s.Volumes[3].AttachedTo = "gw2", ""
	s.Volumes[4].State, s.Volumes[4].Waits, s.Volumes[4].UsedBytes = "creating", "a node with room", nil
	only, failed := *s.Volumes[0].UsedBytes/3, s.Volumes[1].Backups[0]
	s.Volumes[0].SnapshotBytes = &only
	failed.State, failed.Failed, failed.Error = api.BackupFailed, time.Now().Unix()-600, "the keys may not do <b>this</b>"
	s.DegradedGroups = 12
	s.Repairs = []*api.Repair{
		{Group: 7, Replica: 9, Node: 3, Replaces: 4, ReplacesNode: 2, State: api.RepairCopying, FromNode: 1,
			DoneChunks: 310, TotalChunks: 900, Bytes: 13 << 28, TotalBytes: 37 << 28, LeftSeconds: 340},
		{Group: 8, Replica: 9, Node: 4, Replaces: 4, ReplacesNode: 2, State: api.RepairWaiting},
		{Group: 9, Replica: 5, Node: 1, Replaces: 3, ReplacesNode: 4, State: api.RepairCopying, FromNode: 4,
			Reason: api.RepairBalance, DoneChunks: 90, TotalChunks: 900, Bytes: 1 << 30, TotalBytes: 10 << 30,
			LeftSeconds: 700},
	}
	s.Problems = []*api.Problem{
		{Severity: api.SeverityWarning,
			What:   "volume db-0001 uses 93% of its quota; at that, it takes no new data",
			Remedy: "trim or delete data in it, or raise the quota: `firn volume set db-0001 quota=SIZE`"},
		{Severity: api.SeverityError, What: "node 2 at 10.0.0.2:7410 is down",
			Remedy: "start it again with the same --id and --disk; it catches up by itself. If its disks are lost: with the same --id and an empty one, see docs/reference/repair.md"},
		{Severity: api.SeverityError, What: "12 of 64 groups are degraded, 0 have no majority",
			Remedy: "stop no other node until they are whole: bring back the nodes that are down, and check that each node has its right disks (--disk) mounted"},
	}
	return s
}

// history is an hour of activity with a pause in it.
func history(volume string) (out []*api.Activity) {
	if strings.HasSuffix(volume, "1") { // nobody used it
		return nil
	}
	dice := rand.New(rand.NewPCG(uint64(len(volume)), 2))
	now := time.Now()
	for i := range activity.Samples {
		if i > 200 && i < 240 {
			continue
		}
		load := 3 + 2*math.Sin(float64(i)/40) + dice.Float64()
		c := &api.Activity{Reads: uint64(9000 * load), MemoryReads: uint64(6000 * load),
			SsdReads: uint64(1500 * load), ReadBytes: uint64(9000 * load * 16384), Writes: uint64(4000 * load),
			WrittenBytes:       uint64(4000 * load * 8192),
			ReadP50Nanoseconds: int64(load * 90e3), ReadP99Nanoseconds: int64(load * load * 400e3),
			WriteP50Nanoseconds: int64(load * 300e3), WriteP99Nanoseconds: int64(load * load * 900e3)}
		if i%97 == 0 {
			c.WriteP99Nanoseconds = 900e6
		}
		if i > 100 && i < 140 {
			c.Reads, c.MemoryReads, c.SsdReads, c.ReadBytes = 0, 0, 0, 0
			c.ReadP50Nanoseconds, c.ReadP99Nanoseconds = 0, 0
		}
		c.EndMilliseconds = now.Add(time.Duration(i+1-activity.Samples) * activity.Interval).UnixMilli()
		c.LengthMilliseconds = activity.Interval.Milliseconds()
		out = append(out, c)
	}
	return out
}

// busy is what clients do now with the volumes that are attached.
func busy(volumes []*api.Volume) *api.ActivityResponse {
	g := &api.GatewayActivity{Gateway: "gw1"}
	for i, v := range volumes {
		if v.AttachedTo != "" {
			g.Volumes = append(g.Volumes, &api.VolumeActivity{Id: v.Id,
				Activity: &api.Activity{LengthMilliseconds: 2000, Reads: uint64(i * 100),
					ReadBytes: uint64(i * 1000000)}})
		}
	}
	return &api.ActivityResponse{Gateways: []*api.GatewayActivity{g}}
}

func siteOf(s *api.StatusResponse) *statuspage.Site {
	return statuspage.New(statuspage.Source{
		Status: func(context.Context) (*api.StatusResponse, error) { return s, nil },
		ISCSI: func(context.Context) (*api.ListTargetsResponse, *api.ListSessionsResponse, error) {
			return &api.ListTargetsResponse{Serving: true, Automatic: true,
					Targets: []*api.ISCSITarget{{Name: "iqn.2024-01.io.firn:vms", Chap: true,
						Rules: []*api.ISCSIRule{{}},
						Luns:  []*api.ISCSILUN{{Number: 0, Volume: "vm-0000"}, {Number: 1, Volume: "db-0001"}}}}},
				&api.ListSessionsResponse{Sessions: []*api.ISCSISession{{Gateway: "gw1",
					Initiator: `iqn.1993-08.org.debian:01:<img src=x onerror=alert(1)>`, Address: "10.0.1.7:51234",
					Target:    "iqn.2024-01.io.firn:vms",
					SinceUnix: time.Now().Add(-5 * time.Hour).Unix()}}, Silent: []string{"gw3"}}, nil
		},
		Activity: func(context.Context, *api.ActivityRequest) (*api.ActivityResponse, error) {
			return busy(s.Volumes), nil
		},
		History: history,
		Flags:   " --api 10.0.0.1:7400 --tls-cert /etc/firn/n1.pem --tls-key /etc/firn/n1.key --tls-ca /etc/firn/ca.pem",
	})
}
