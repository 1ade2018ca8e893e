package control

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// filesAPI implements the API for the servers of shared file systems.
type filesAPI struct {
	api.UnimplementedFilesServer
	*Server
}

// ReportFileServer implements clusterpb.FilesServer.
func (a filesAPI) ReportFileServer(ctx context.Context,
	r *api.ReportFileServerRequest) (*api.ReportFileServerResponse, error) {
	s := r.Server
	if err := address.Check("the address of a file server", s.GetAddr()); err != nil {
		return nil, err
	}
	v, err := a.catalog.find(ctx, r.Volume)
	if err != nil {
		return nil, err
	}
	notes, err := meta.ReportFileServer(ctx, a.store, v.ID, meta.FileServer{Addr: s.Addr, Host: s.Host, Role: s.Role,
		Problem: s.Problem, AttachEpoch: s.Tenure, SizeBytes: s.SizeBytes, FreeBytes: s.FreeBytes, Hosts: s.Hosts,
		OpenFiles: s.OpenFiles, Received: s.ReceivedRate, Sent: s.SentRate}, time.Now())
	if err != nil {
		return nil, err
	}
	out := &api.ReportFileServerResponse{FileSystem: presentFiles(v.Name, v.ID, notes, time.Now())}
	snapshots, err := meta.GetSnapshots(ctx, a.store, v.ID)
	if err != nil {
		return nil, err
	}
	for _, one := range snapshots.Listed() {
		if one.State == meta.SnapshotReady {
			out.Snapshots = append(out.Snapshots, presentSnapshot(v, one))
		}
	}
	gateways, err := meta.ListGateways(ctx, a.store)
	if err != nil {
		return nil, err
	}
	for _, g := range gateways {
		out.ApiAddrs = append(out.ApiAddrs, g.Addr)
	}
	granted := authz.Volume{Name: v.Name, ID: v.ID}
	a.auditFileEvents(ctx, granted, r.Events)
	out.Rules = a.fileRules(granted)
	return out, nil
}

// ShowFileSystem implements clusterpb.FilesServer.
func (a filesAPI) ShowFileSystem(ctx context.Context,
	r *api.ShowFileSystemRequest) (*api.FileSystem, error) {
	v, err := a.catalog.find(ctx, r.Volume)
	if err != nil {
		return nil, err
	}
	notes, err := meta.GetFiles(ctx, a.store, v.ID)
	return presentFiles(v.Name, v.ID, notes, time.Now()), err
}

func presentFiles(volume string, id block.VolumeID, notes meta.FilesMeta, now time.Time) *api.FileSystem {
	out := &api.FileSystem{Name: strings.TrimSuffix(volume, meta.FilesEnd), Volume: volume, VolumeId: id.String()}
	all := slices.Clone(notes.Servers)
	slices.SortFunc(all, func(a, b meta.FileServer) int {
		return cmp.Or(cmp.Compare(b.AttachEpoch, a.AttachEpoch), cmp.Compare(a.Addr, b.Addr))
	})
	for i, s := range all {
		one := &api.FileServer{Addr: s.Addr, Host: s.Host, Role: s.Role, Problem: s.Problem}
		switch {
		case s.Role == api.FilesStopped:
		case s.Age(now) > meta.FileServerSilence, s.Role == api.FilesServing && i > 0:
			one.Role, one.Problem = api.FilesGone, ""
		case s.Role == api.FilesServing:
			one.Tenure, one.SizeBytes, one.FreeBytes = s.AttachEpoch, s.SizeBytes, s.FreeBytes
			one.Hosts, one.OpenFiles, one.ReceivedRate, one.SentRate = s.Hosts, s.OpenFiles, s.Received, s.Sent
		}
		out.Servers = append(out.Servers, one)
	}
	return out
}

// fileSystems returns the shared file systems on the given volumes. It skips volumes for which no file server
// has reported.
func (s *Server) fileSystems(ctx context.Context, volumes []*api.Volume) ([]*api.FileSystem, error) {
	all, err := meta.ListFiles(ctx, s.store)
	if err != nil || len(all) == 0 {
		return nil, err
	}
	notes := map[string]meta.FilesMeta{}
	for _, of := range all {
		notes[of.Volume.String()] = of
	}
	var out []*api.FileSystem
	for _, v := range volumes {
		if of, ok := notes[v.Id]; ok {
			out = append(out, presentFiles(v.Name, of.Volume, of, time.Now()))
		}
	}
	return out, nil
}
