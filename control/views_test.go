package control

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// found returns the names on all pages of a search.
func (t tenant) found(r *api.FindVolumesRequest) string {
	var names []string
	for {
		page, err := t.views.FindVolumes(t.g.life, r)
		t.g.lab.ok(page, err)
		for _, v := range page.Volumes {
			names = append(names, v.Name)
		}
		if r.PageToken = page.NextPageToken; r.PageToken == "" {
			return strings.Join(names, " ")
		}
	}
}

func TestViewsFindVolumes(t *testing.T) {
	inLab(t, func(l *lab) {
		g := l.startGateway("gw").populate()
		ctx, me := g.life, g.tenant()
		want := func(names string, r *api.FindVolumesRequest) {
			if got := me.found(r); got != names {
				l.Errorf("%v finds %q, want %q", r, got, names)
			}
		}
		want("c v", &api.FindVolumesRequest{})
		l.ok(g.admin.CreateVolume(ctx, &api.CreateVolumeRequest{Name: "xLarge", SizeBytes: 1 << 30}))
		want("c v xLarge", &api.FindVolumesRequest{PageSize: 1})
		want("xLarge c v", &api.FindVolumesRequest{Order: "size", PageSize: 2})
		want("v c xLarge", &api.FindVolumesRequest{Order: "used"})
		want("xLarge", &api.FindVolumesRequest{Search: " lAR"})
		want("v", &api.FindVolumesRequest{Search: g.show("v").Id})
		want("", &api.FindVolumesRequest{PageToken: "from:99"})
		l.ok(g.admin.RenameVolume(ctx, &api.RenameVolumeRequest{Name: "c", NewName: "w"}))
		want("v w xLarge", &api.FindVolumesRequest{})
		want("w", &api.FindVolumesRequest{Only: "clones"})
		l.ok(g.snapshots.SetSchedule(ctx, &api.SetScheduleRequest{Volume: "v", Schedule: "daily:2"}))
		want("v", &api.FindVolumesRequest{Only: "scheduled"})
		l.ok(me.trash.Remove(ctx, &api.TrashRequest{Name: "w"}))
		want("v xLarge", &api.FindVolumesRequest{})
		for _, bad := range []*api.FindVolumesRequest{{Order: "x"}, {Only: "x"}, {PageToken: "1"},
			{PageToken: "from:-1"}, {PageToken: "from:99999999999999999999"}} {
			me.failsWith(block.Invalid)(me.views.FindVolumes(ctx, bad))
		}
	})
}

func TestViewsShareOneSurvey(t *testing.T) {
	inLab(t, func(l *lab) {
		g := l.startGateway("gw").populate()
		time.Sleep(10 * time.Minute) // idle volumes are detached
		survey := func(int) *clusterSurvey {
			c, err := g.survey(g.life)
			if err != nil {
				l.Error(err)
			}
			return c
		}
		all := slices.Compact(append(together(make([]int, 10), survey), survey(0)))
		if len(all) != 1 {
			l.Errorf("%d surveys of an idle cluster", len(all))
		}
		if all[0].latency[all[0].status.Nodes[0].Disks[0].Id].now.Writes.Count == 0 {
			l.Error("a single disk has no latency")
		}
		time.Sleep(maxSurveyAge)
		if survey(0) == all[0] {
			l.Error("an old survey is still used")
		}
		for _, cut := range []bool{true, false} {
			g.store.(labLinks).Store.(*meta.MemClient).SetCut(cut)
			s, err := viewsAPI{Server: g.Server}.Summary(g.life, nil)
			if l.ok(s, err); s.Status.Partial != cut || !cut && s.Totals.Volumes != 2 || s.Status.Volumes != nil {
				l.Errorf("etcd is cut off: %v, and the summary is %v", cut, s)
			}
		}
	})
}

func TestViewsOfATenant(t *testing.T) {
	inLab(t, func(l *lab) {
		g := l.startGateway("gw")
		ctx, me := g.life, g.tenant()
		l.ok(g.admin.CreateVolume(ctx, &api.CreateVolumeRequest{Name: "theirs", SizeBytes: 1 << 20}))
		for _, c := range [][2]string{{"theirs@theirs", "my-1"}, {"my-1@a", "my-2"}, {"my-1@b", "theirs-2"}} {
			l.ok(g.snapshots.CreateSnapshot(ctx, &api.CreateSnapshotRequest{Name: c[0]}))
			l.ok(g.snapshots.CloneSnapshot(ctx, &api.CloneSnapshotRequest{Name: c[0], Volume: c[1]}))
		}
		me.has("viewer my-*")
		mine, other := &api.VolumeViewRequest{Name: "my-1"}, &api.VolumeViewRequest{Name: "theirs"}
		s, err := me.views.Summary(ctx, &api.SummaryRequest{})
		if l.ok(s, err); s.Totals.Volumes != 2 || s.Disks != nil || me.found(&api.FindVolumesRequest{}) != "my-1 my-2" {
			l.Errorf("a tenant sees %v", s)
		}
		d, err := me.views.InspectVolume(ctx, mine)
		if l.ok(d, err); len(d.Family) != 2 || d.Family[0].ParentId != "" || d.Family[1].Snapshot != "a" {
			l.Errorf("a tenant sees the family %v", d.Family)
		}
		l.ok(me.views.MapVolume(ctx, mine))
		denied := me.failsWith(block.Denied)
		denied(me.views.InspectVolume(ctx, other))
		denied(me.views.MapVolume(ctx, other))
		denied(me.views.ListVolumeBackups(ctx, &api.ListVolumeBackupsRequest{Name: "theirs"}))
		d, err = viewsAPI{Server: g.Server}.InspectVolume(ctx, mine)
		if l.ok(d, err); len(d.Family) != 4 || d.Volume.Parent != "theirs@theirs" {
			l.Errorf("after a tenant, an admin sees %v", d)
		}
	})
}

func TestViewsOfALargeFamily(t *testing.T) {
	all := []meta.VolumeMeta{{ID: block.NewUUID()}}
	for i := range maxRelatives + 10 {
		all = append(all, meta.VolumeMeta{ID: block.NewUUID(), Name: fmt.Sprint(i),
			Parent: &meta.ParentMeta{Volume: all[0].ID}})
	}
	last := all[len(all)-1].ID
	all = append(all, meta.VolumeMeta{ID: block.NewUUID(), Name: "child", Parent: &meta.ParentMeta{Volume: last}})
	family, more := familiesOf(all, nil).of(t.Context(), last.String())
	if len(family)+int(more) != len(all) || more != 10 || family[1].Id != last.String() || family[2].Name != "child" {
		t.Errorf("%d and %d more, beginning with %v", len(family), more, family[:3])
	}
}

func TestViewsMapFollowsTheData(t *testing.T) {
	inLab(t, func(l *lab) {
		g := l.startGateway("gw")
		l.ok(g.admin.CreateVolume(g.life, &api.CreateVolumeRequest{Name: "v", SizeBytes: 3*chunkBytes + 512}))
		h, err := g.gateway.Open(g.life, "v")
		l.ok(h, err)
		l.ok(nil, h.WriteAt(g.life, slices.Repeat([]byte{1}, 1<<20), 2*chunkBytes, 0))
		h.Release()
		none, third := make([]int64, 4), []int64{0, 0, 1 << 20, 0}
		for _, step := range []struct {
			job                string
			memory, disk, cold []int64
		}{{"", none, third, none}, {api.JobWarm, third, third, none}, {api.JobOffload, third, none, third}} {
			if step.job != "" {
				l.ok(g.startJob(step.job, "v"))
				g.awaitJobs()
			}
			l.until("the map after the job "+step.job, func() bool {
				m, err := viewsAPI{Server: g.Server}.MapVolume(g.life, &api.VolumeViewRequest{Name: "v"})
				l.ok(m, err)
				return slices.Equal(m.MemoryBytes, step.memory) && slices.Equal(m.DiskBytes, step.disk) &&
					slices.Equal(m.ColdBytes, step.cold)
			})
		}
		l.dead.Store(g.network, true)
		m, err := viewsAPI{Server: g.Server}.MapVolume(g.life, &api.VolumeViewRequest{Name: "v"})
		if l.ok(m, err); m.DiskBytes != nil || m.ColdBytes != nil {
			l.Errorf("without a node, the map is %v", m)
		}
	})
}

func TestViewsListBackups(t *testing.T) {
	inLab(t, func(l *lab) {
		b, g := withBackup(l, liveBytes)
		l.ok(g.admin.createVolume(g.life, b.m.Volume,
			&api.CreateVolumeRequest{Name: "renamed", SizeBytes: 1 << 20}, nil))
		list := func() *api.ListVolumeBackupsResponse {
			r, err := viewsAPI{Server: g.Server}.ListVolumeBackups(g.life,
				&api.ListVolumeBackupsRequest{Name: "renamed"})
			l.ok(r, err)
			return r
		}
		r := list()
		if len(r.Backups) != 1 || r.Problems != nil || r.Backups[0].Restore.GetSizeBytes() != liveBytes ||
			r.Backups[0].Taken != b.m.Taken.Unix() {
			l.Errorf("the list is %v", r)
		}
		l.ok(nil, os.RemoveAll(b.dir))
		if r := list(); r.Backups != nil || len(r.Problems) != 1 {
			l.Errorf("without its store, the list is %v", r)
		}
	})
}

func TestViewsForecast(t *testing.T) {
	var g diskGrowth
	now, h := time.Now(), &wire.NodeHealth{Disks: []wire.DiskHealth{{Disk: block.NewUUID()}}}
	d := &api.Disk{Id: h.Disks[0].Disk.String(), RoomBytes: 1000_000, LiveBytes: 400_000}
	grow := func(took time.Duration, perSecond int64) *api.DiskTrend {
		for range took / growthEvery {
			now = now.Add(growthEvery)
			h.Disks[0].LiveBytes += perSecond * int64(growthEvery/time.Second)
			g.note(now, h)
		}
		return g.trend(d)
	}
	if got := grow(minGrowthWindow, 2); got.ObservedSeconds != 0 || got.FullInSeconds != nil {
		t.Errorf("too early: %v", got)
	}
	h.Replicas++
	grow(growthEvery, 1000)
	if got := grow(time.Hour, 2); got.GetFullInSeconds() != 250_000 || got.GrowthBytesPerDay != 2*86400 {
		t.Errorf("steady growth, and a replica that has moved in: %v", got)
	}
	if got := grow(growthWindow, 0); got.FullInSeconds != nil || got.GrowthBytesPerDay != 0 {
		t.Errorf("after a quiet week: %v", got)
	}
	if got := grow(time.Hour, -1); got.FullInSeconds != nil || got.GrowthBytesPerDay >= 0 {
		t.Errorf("while it shrinks: %v", got)
	}
}
