package main

import (
	"cmp"
	"context"
	"fmt"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/units"
)

// In these lists for a shell, a description may follow a name, after a tab.

// offerVolumes lists the volumes, with their sizes.
func offerVolumes(ctx context.Context, c *client.Client) (names []string, err error) {
	answer, err := c.Admin.ListVolumes(ctx, &api.ListVolumesRequest{})
	for _, v := range answer.GetVolumes() {
		names = append(names, v.Name+"\t"+units.FormatSize(v.SizeBytes))
	}
	return names, err
}

// offerTrash lists the former names of the volumes in the trash.
func offerTrash(ctx context.Context, c *client.Client) (names []string, err error) {
	answer, err := c.Trash.List(ctx, &api.ListTrashRequest{})
	for _, t := range answer.GetVolumes() {
		names = append(names, t.Was)
	}
	return names, err
}

// offerServers lists the servers, with their hosts.
func offerServers(ctx context.Context, c *client.Client) (names []string, err error) {
	answer, err := c.Servers.ListServers(ctx, &api.ListServersRequest{})
	for _, s := range answer.GetServers() {
		names = append(names, s.Name+"\t"+s.Host)
	}
	return names, err
}

// offerNodes lists the nodes, with their addresses.
func offerNodes(ctx context.Context, c *client.Client) (ids []string, err error) {
	answer, err := c.Admin.ListNodes(ctx, &api.ListNodesRequest{})
	for _, n := range answer.GetNodes() {
		ids = append(ids, fmt.Sprintf("%d\t%s", n.Id, n.Addr))
	}
	return ids, err
}

// offerDisks lists the disks, with their sizes and nodes.
func offerDisks(ctx context.Context, c *client.Client) (ids []string, err error) {
	answer, err := c.Admin.ListNodes(ctx, &api.ListNodesRequest{})
	for _, n := range answer.GetNodes() {
		for _, d := range n.Disks {
			ids = append(ids, fmt.Sprintf("%s\t%s on node %d", d.Id, units.FormatSize(d.CapacityBytes), n.Id))
		}
	}
	return ids, err
}

// offerJobs lists the jobs that are running.
func offerJobs(ctx context.Context, c *client.Client) (ids []string, err error) {
	answer, err := c.Jobs.ListJobs(ctx, &api.ListJobsRequest{})
	for _, j := range answer.GetJobs() {
		if j.State == api.JobRunning {
			ids = append(ids, j.Id+"\t"+j.Kind+" of "+cmp.Or(j.Volume, j.Target))
		}
	}
	return ids, err
}

// offerSnapshots lists the snapshots of all volumes.
func offerSnapshots(ctx context.Context, c *client.Client) (names []string, err error) {
	answer, err := c.Snapshots.ListSnapshots(ctx, &api.ListSnapshotsRequest{})
	for _, s := range answer.GetSnapshots() {
		names = append(names, s.Volume+"@"+s.Name)
	}
	return names, err
}

// offerTargets lists the iSCSI targets.
func offerTargets(ctx context.Context, c *client.Client) (names []string, err error) {
	answer, err := c.ISCSI.ListTargets(ctx, &api.ListTargetsRequest{})
	for _, t := range answer.GetTargets() {
		names = append(names, t.Name)
	}
	return names, err
}
