package control

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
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
		Problem: s.Problem, Tenure: s.Tenure, SizeBytes: s.SizeBytes, FreeBytes: s.FreeBytes, Hosts: s.Hosts,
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
	for _, g := range gateways {
		out.ApiAddrs = append(out.ApiAddrs, g.Addr)
	}
	return out, err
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
		return cmp.Or(cmp.Compare(b.Tenure, a.Tenure), cmp.Compare(a.Addr, b.Addr))
	})
	for i, s := range all {
		one := &api.FileServer{Addr: s.Addr, Host: s.Host, Role: s.Role, Problem: s.Problem}
		switch {
		case s.Role == api.FilesStopped:
		case s.Age(now) > meta.FileServerSilence, s.Role == api.FilesServing && i > 0:
			one.Role, one.Problem = api.FilesGone, ""
		case s.Role == api.FilesServing:
			one.Tenure, one.SizeBytes, one.FreeBytes = s.Tenure, s.SizeBytes, s.FreeBytes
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

// filesProblems reports file systems that have no server, no standby or no room. A file system whose
// servers were all stopped cleanly is out of use, and is not reported.
func filesProblems(all []*api.FileSystem) (out []*api.Problem) {
	warn := func(remedy, format string, args ...any) {
		out = append(out, &api.Problem{Severity: api.SeverityWarning, What: fmt.Sprintf(format, args...),
			Remedy: remedy})
	}
	for _, f := range all {
		serve := "`firn fs serve " + f.Name + "`"
		s := f.Serving()
		if s == nil {
			if len(f.HostsIn(api.FilesStopped)) < len(f.Servers) {
				warn("`firn fs status "+f.Name+"` asks its servers; if none runs, start "+serve,
					"no machine reports that it serves file system %s, so programs that use it may be waiting", f.Name)
			}
			continue
		}
		if len(f.HostsIn(api.FilesStandby)) == 0 {
			warn("run "+serve+" on another machine", "file system %s has a single server: programs wait if %s is lost",
				f.Name, textfmt.Printable(s.Host))
		}
		if api.NearlyFull(s.SizeBytes, s.FreeBytes) {
			warn("delete files, or run `firn fs grow "+f.Name+" SIZE`", "file system %s has only %s free", f.Name,
				units.FormatSize(s.FreeBytes))
		}
	}
	return out
}
