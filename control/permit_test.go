package control

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	"firn.io/firn/api"
	"firn.io/firn/control/permit"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// tenant calls a lab's gateway over gRPC. No answer may name a volume whose name begins with "theirs".
type tenant struct {
	g         *labGateway
	admin     api.AdminClient
	snapshots api.SnapshotsClient
	trash     api.TrashAdminClient
	jobs      api.JobsClient
	backups   api.BackupsClient
	views     api.ViewsClient
}

func (g *labGateway) tenant() tenant {
	listener := bufconn.Listen(1 << 16)
	g.lab.Cleanup(g.ServeAlso(listener, permit.Door{}, func(err error) { g.lab.Error(err) }))
	conn, err := grpc.NewClient("passthrough:lab", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return listener.DialContext(ctx)
		}),
		grpc.WithUnaryInterceptor(func(ctx context.Context, method string, request, answer any, cc *grpc.ClientConn,
			invoke grpc.UnaryInvoker, _ ...grpc.CallOption) error {
			err := api.FromStatus(invoke(ctx, method, request, answer, cc), "lab")
			if strings.Contains(fmt.Sprint(answer, err), "theirs") && !strings.Contains(fmt.Sprint(request), "theirs") {
				g.lab.Errorf("%s tells too much: %v, %v", method, answer, err)
			}
			return err
		}))
	g.lab.ok(nil, err)
	g.lab.Cleanup(func() { conn.Close() })
	return tenant{g, api.NewAdminClient(conn), api.NewSnapshotsClient(conn), api.NewTrashAdminClient(conn),
		api.NewJobsClient(conn), api.NewBackupsClient(conn), api.NewViewsClient(conn)}
}

// has replaces the tenant's grants, each of which is a role and a pattern.
func (t tenant) has(grants ...string) {
	rules := authz.Rules{Mode: authz.Enforce}
	for _, g := range grants {
		role, pattern, _ := strings.Cut(g, " ")
		rules.Grants = append(rules.Grants,
			authz.Grant{Who: authz.Anonymous, Role: authz.Role(role), Pattern: authz.Pattern(pattern)})
	}
	t.g.guard.Set(rules)
}

func (t tenant) failsWith(kind block.Kind) func(any, error) {
	return func(_ any, err error) {
		if t.g.lab.Helper(); !errors.Is(err, kind) {
			t.g.lab.Errorf("got %v, want the kind %v", err, kind)
		}
	}
}

func TestNoWayAroundGrants(t *testing.T) {
	inLab(t, func(l *lab) {
		g := l.startGateway("gw")
		ctx, me, trash := g.life, g.tenant(), trashAPI{Server: g.Server}
		denied, missing, busy := me.failsWith(block.Denied), me.failsWith(block.NotFound), me.failsWith(block.Busy)
		id := map[string]string{}
		for _, name := range []string{"my-1", "theirs", "theirs-old", "exact"} {
			l.ok(g.admin.CreateVolume(ctx, &api.CreateVolumeRequest{Name: name, SizeBytes: 1 << 20}))
			s, err := g.snapshots.CreateSnapshot(ctx, &api.CreateSnapshotRequest{Name: name + "@s"})
			l.ok(s, err)
			id[name], id[name+"@s"] = g.show(name).Id, s.Id
			l.ok(backupAPI{Server: g.Server}.ReportBackup(ctx,
				&api.ReportBackupRequest{VolumeId: id[name], Store: "file:///" + name, Error: "failed"}))
		}
		l.ok(g.snapshots.CloneSnapshot(ctx, &api.CloneSnapshotRequest{Name: "my-1@s", Volume: "theirs-clone"}))
		l.ok(g.snapshots.CloneSnapshot(ctx, &api.CloneSnapshotRequest{Name: "theirs@s", Volume: "my-clone"}))
		l.ok(trash.Remove(ctx, &api.TrashRequest{Name: "theirs-old"}))
		l.ok(trash.Remove(ctx, &api.TrashRequest{Name: "exact"}))
		job, err := g.startJob(api.JobWarm, "theirs")
		l.ok(job, err)
		me.has("owner my-*", "owner exact", "owner new", "owner 0*")

		for _, name := range []string{"theirs", "THEIRS", "absent", "THEIRS@s", id["theirs"], id["theirs@s"],
			id["theirs"] + "@s", strings.ToUpper(id["theirs"]), id["theirs-old"]} {
			denied(me.admin.ShowVolume(ctx, &api.ShowVolumeRequest{Name: name}))
			denied(me.admin.RenameVolume(ctx, &api.RenameVolumeRequest{Name: name, NewName: "my-2"}))
			denied(me.snapshots.CloneSnapshot(ctx, &api.CloneSnapshotRequest{Name: name, Volume: "my-2"}))
			denied(me.snapshots.RemoveSnapshots(ctx, &api.RemoveSnapshotsRequest{Names: []string{"my-1@s", name}}))
			denied(me.snapshots.CreateSnapshots(ctx, &api.CreateSnapshotsRequest{Names: []string{"my-1@x", name + "@x"}}))
			denied(me.jobs.StartJob(ctx, &api.StartJobRequest{Kind: api.JobRecall, Name: name}))
		}

		// An own name beside another's UUID.
		other := id["theirs"]
		denied(me.snapshots.CreateSnapshots(ctx,
			&api.CreateSnapshotsRequest{Names: []string{"my-1@x"}, VolumeIds: []string{other}}))
		denied(me.snapshots.FlattenVolume(ctx, &api.FlattenVolumeRequest{Name: "my-1", Id: other}))
		denied(me.snapshots.DiffSnapshots(ctx,
			&api.DiffSnapshotsRequest{Older: "my-1@s", Newer: "my-1@s", NewerId: id["theirs@s"]}))
		missing(me.snapshots.DiffSnapshots(ctx, &api.DiffSnapshotsRequest{Older: id["theirs@s"], Newer: "my-1@s"}))
		missing(me.snapshots.CloneSnapshot(ctx,
			&api.CloneSnapshotRequest{Name: "my-1@" + id["theirs@s"], Volume: "my-2"}))
		denied(me.admin.Tier(ctx, &api.TierRequest{Volume: "my-1", VolumeId: other}))
		denied(me.admin.Tier(ctx, &api.TierRequest{VolumeId: id["my-1"]}))
		denied(me.backups.DismissBackups(ctx, &api.DismissBackupsRequest{Volume: "my-1", VolumeId: other}))
		missing(me.trash.Remove(ctx, &api.TrashRequest{Name: "my-1", Id: other}))
		denied(me.jobs.StartJob(ctx, &api.StartJobRequest{Kind: api.JobWarm, Name: "my-1", Id: job.Id}))
		denied(me.jobs.ReportJob(ctx, &api.Job{Kind: "import", VolumeId: id["my-1"], Id: job.Id}))
		denied(me.jobs.ReportJob(ctx, &api.Job{Kind: "backup", Volume: "my-1", VolumeId: other, Id: other}))
		denied(me.jobs.GetJob(ctx, &api.GetJobRequest{Id: job.Id[:4]}))
		denied(me.jobs.CancelJob(ctx, &api.CancelJobRequest{Id: job.Id}))

		// Answers and errors.
		l.ok(me.admin.Status(ctx, &api.StatusRequest{}))
		l.ok(me.admin.Cache(ctx, &api.CacheRequest{}))
		l.ok(me.admin.ShowVolume(ctx, &api.ShowVolumeRequest{Name: "MY-CLONE"}))
		l.ok(me.admin.Recall(ctx, &api.TierRequest{Volume: "my-clone", Order: 1}))
		l.ok(me.snapshots.ListSnapshots(ctx, &api.ListSnapshotsRequest{}))
		l.ok(me.backups.ListBackups(ctx, &api.ListBackupsRequest{}))
		l.ok(me.jobs.ListJobs(ctx, &api.ListJobsRequest{}))
		busy(me.trash.Remove(ctx, &api.TrashRequest{Name: "my-1"}))
		missing(me.admin.ShowVolume(ctx, &api.ShowVolumeRequest{Name: job.Id}))
		if page, err := me.admin.ListVolumes(ctx, &api.ListVolumesRequest{PageSize: 2}); len(page.GetVolumes()) != 2 ||
			page.NextPageToken != "" {
			l.Error(page, err)
		}
		if page, err := me.trash.List(ctx, &api.ListTrashRequest{PageSize: 1}); len(page.GetVolumes()) != 1 ||
			page.NextPageToken != "" {
			l.Error(page, err)
		}

		// New names, and the trash.
		for _, name := range []string{"elsewhere", "new.part", "new.fs", "0" + other[1:]} {
			denied(me.admin.CreateVolume(ctx, &api.CreateVolumeRequest{Name: name, SizeBytes: 1 << 20}))
			denied(me.admin.RenameVolume(ctx, &api.RenameVolumeRequest{Name: "my-1", NewName: name}))
			denied(me.snapshots.CloneSnapshot(ctx, &api.CloneSnapshotRequest{Name: "my-1@s", Volume: name}))
			denied(me.trash.Restore(ctx, &api.RestoreRequest{Name: "exact", NewName: name}))
		}
		l.ok(me.admin.CreateVolume(ctx,
			&api.CreateVolumeRequest{Name: "new.part", SizeBytes: 1 << 20, Unfinished: true}))
		l.ok(me.admin.RenameVolume(ctx, &api.RenameVolumeRequest{Name: "new.part", NewName: "new"}))
		denied(me.trash.Restore(ctx, &api.RestoreRequest{Name: id["theirs-old"][:8], NewName: "my-2"}))
		denied(me.trash.Empty(ctx, &api.EmptyTrashRequest{Names: []string{"exact"}}))
		l.ok(me.trash.Restore(ctx, &api.RestoreRequest{Name: "exact"}))
		denied(me.admin.RemoveVolume(ctx, &api.RemoveVolumeRequest{Name: "exact"}))
		l.ok(me.snapshots.CreateSnapshot(ctx, &api.CreateSnapshotRequest{Name: "exact@backup-by-hand"}))

		me.has("backup " + id["exact"])
		s, err := me.snapshots.CreateSnapshot(ctx, &api.CreateSnapshotRequest{Name: "exact@backup-" + job.Id})
		l.ok(s, err)
		denied(me.snapshots.CreateSnapshot(ctx, &api.CreateSnapshotRequest{Name: "exact@x", Store: "file:///x"}))
		for _, name := range []string{"exact@s", "exact@*", "exact@backup-*", "exact@backup-by-hand", id["exact@s"]} {
			denied(me.snapshots.RemoveSnapshots(ctx, &api.RemoveSnapshotsRequest{Names: []string{s.Id, name}}))
		}
		l.ok(me.snapshots.RemoveSnapshots(ctx, &api.RemoveSnapshotsRequest{Names: []string{s.Id}}))
	})
}
