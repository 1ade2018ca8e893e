package image

import (
	"context"
	"fmt"
	"net"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/host/locate"
	"firn.io/firn/internal/progress"
)

// Remote is a cluster, with whoever waits for the work on it.
type Remote struct {
	Client *client.Client
	// Found is nil if the flags alone say where the cluster is.
	Found locate.Cluster
	progress.Reporter
	// DialNBD, if set, connects to the gateway's NBD, whatever a Reach says.
	DialNBD func(context.Context) (net.Conn, error)
	// JobProgress is set if the work is part of a job already. It gets the progress, and Track adds no job.
	JobProgress func(done, all int64)
	// job is set within Track.
	job *client.JobReport
}

// Warnf formats a warning.
func (r Remote) Warnf(format string, args ...any) { r.Warn(fmt.Sprintf(format, args...)) }

// Volume returns the volume with that name or UUID.
func (r Remote) Volume(ctx context.Context, name string) (*api.Volume, error) {
	return progress.Call(ctx, r, "asking for "+name, r.Client.Admin.ShowVolume, &api.ShowVolumeRequest{Name: name})
}

// CountNodes returns how many nodes run, and how many the cluster has.
func CountNodes(ctx context.Context, r Remote) (up, all int, err error) {
	nodes, err := progress.Call(ctx, r, "listing nodes", r.Client.Admin.ListNodes, &api.ListNodesRequest{})
	for _, n := range nodes.GetNodes() {
		if all++; n.Alive || n.Answered {
			up++
		}
	}
	return up, all, err
}
