package control

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/tier/backup"
)

// patternDisk has pattern 1 wherever a lab's volume has data.
type patternDisk struct{ backup.Disk }

func (patternDisk) Data(_ context.Context, from, to int64, each func(from, to int64)) error {
	for off := from; off < min(to, labBlocks*labStride); off += labStride {
		each(off, off+block.Size)
	}
	return nil
}

func (patternDisk) Read(_ context.Context, p []byte, off int64) error {
	clear(p)
	for at := off; at < min(off+int64(len(p)), labBlocks*labStride); at += block.Size {
		if at%labStride == 0 {
			copy(p[at-off:], labBlock(1, at))
		}
	}
	return nil
}

// liveLab is a lab whose store "far" has a backup of a patternDisk.
type liveLab struct {
	*lab
	dir   string
	store *backup.Store
	m     *backup.Manifest
}

// liveBytes ends within a block.
const liveBytes = labBlocks*labStride + 512

func withBackup(l *lab, size int64) (*liveLab, *labGateway) {
	b := &liveLab{lab: l, dir: filepath.Join(l.TempDir(), "store"), m: &backup.Manifest{ID: block.NewUUID(),
		Cluster: l.id, Volume: block.NewUUID(), Name: "v", SizeBytes: size, Taken: time.Now(),
		Settings: backup.Settings{BlockSize: 512, Replicas: 1}}}
	l.ok(nil, os.Mkdir(b.dir, 0o700))
	var err error
	b.store, err = backup.Open("file://"+b.dir, time.Now)
	l.ok(nil, err)
	l.ok(nil, b.store.Begin(l.Context(), b.m.Volume, b.m.ID, nil))
	l.ok(nil, b.store.Write(l.Context(), b.m, nil, patternDisk{}, func(int64, int64) {}))
	b.addStore()
	return b, b.gateway("gw1")
}

func (b *liveLab) addStore() {
	b.ok(nil, meta.AddBackupStore(b.Context(), b.mem.Client(), meta.BackupStore{Name: "far", URL: "file://" + b.dir}))
}

func (b *liveLab) gateway(id string) *labGateway {
	g := b.startGateway(id)
	var running sync.WaitGroup
	running.Go(func() { g.tendLiveRestores(g.life) })
	b.Cleanup(func() {
		running.Wait()
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		_ = g.gateway.Close(ctx) // waits for an attach that the job has begun, which needs the loop
	})
	return g
}

func (b *liveLab) request(name string) *api.RestoreLiveRequest {
	return &api.RestoreLiveRequest{Store: "far", Volume: &api.CreateVolumeRequest{Name: name, SizeBytes: b.m.SizeBytes,
		QuotaBytes: 1 << 30, Origin: &api.Origin{VolumeId: b.m.Volume.String(), BackupId: b.m.ID.String()}}}
}

func (b *liveLab) restore(g *labGateway, name string) (*api.RestoreLiveResponse, error) {
	return liveAPI{Server: g.Server}.RestoreLive(g.life, b.request(name))
}

// paused restores v, and cancels the job before its first message has arrived.
func (b *liveLab) paused(g *labGateway) {
	made, err := b.restore(g, "v")
	b.ok(made, err)
	b.ok(g.jobs.Cancel(g.life, made.JobId))
}

func (b *liveLab) finish(g *labGateway) {
	b.Helper()
	b.ok(g.startJob(api.JobFlatten, "v"))
	b.until("v to be whole", func() bool { return g.show("v").RestoringFrom == "" })
	g.awaitJobs()
}

func (b *liveLab) pins() int {
	all, err := b.store.Pins(b.Context(), b.m.Volume)
	b.ok(all, err)
	return len(all)
}

func (b *liveLab) staysPinned() {
	b.Helper()
	time.Sleep(3 * liveEvery)
	if b.pins() != 1 {
		b.Fatal("the backup is needed, and has no pin")
	}
}

// awaitRelease waits until the backup has no pin, and then takes it away.
func (b *liveLab) awaitRelease(g *labGateway) {
	b.Helper()
	b.until("the pins to go", func() bool { return b.pins() == 0 })
	b.ok(nil, os.RemoveAll(b.dir))
	g.sources.Close()
}

func (b *liveLab) awaitProblem(g *labGateway, code, says string) {
	b.Helper()
	b.until(code+": "+says, func() bool {
		st, err := g.statusOfCluster(g.life, statusTime)
		b.ok(st, err)
		return slices.ContainsFunc(append(st.Problems, g.stalledReads()...),
			func(p *api.Problem) bool { return p.Code == code && strings.Contains(p.What, says) })
	})
}

func (b *liveLab) use(g *labGateway, name string, fn func(*gateway.Handle) error) {
	b.Helper()
	h, err := g.gateway.Open(g.life, name)
	b.ok(h, err)
	defer h.Release()
	b.ok(nil, fn(h))
}

func (b *liveLab) trimChunk(g *labGateway, c block.Chunk) {
	b.use(g, "v", func(h *gateway.Handle) error { return h.Trim(g.life, block.Offset(c, 0), block.ChunkBytes, 0) })
}

// wantTrimmed checks that v is as its backup, except for zeros in one chunk.
func (b *liveLab) wantTrimmed(g *labGateway, c block.Chunk) {
	b.Helper()
	got, want := make([]byte, liveBytes), make([]byte, liveBytes)
	b.ok(nil, patternDisk{}.Read(g.life, want, 0))
	clear(want[block.Offset(c, 0):block.Offset(c+1, 0)])
	if b.use(g, "v", func(h *gateway.Handle) error { return h.ReadAt(g.life, got, 0) }); !bytes.Equal(got, want) {
		b.Error("v has other data")
	}
}

func TestLiveRestoreSurvivesAKillAtEachTransaction(t *testing.T) {
	atEachMoment(t, 10, func(l *lab, moment int64) bool {
		b, g := withBackup(l, liveBytes)
		g.txnFuse.Store(moment)
		_, err := b.restore(g, "v")
		g.awaitJobs()
		died := g.died()
		g.kill()
		g = b.gateway("gw2")
		if _, missing := g.catalog.find(g.life, "v"); missing != nil && err != nil {
			return died
		}
		l.until("v to be whole", func() bool { return g.show("v").RestoringFrom == "" })
		b.awaitRelease(g)
		g.wantData("v", 1)
		if v := g.show("v"); v.QuotaBytes != 1<<30 || v.SnapshotsNeed != "" || g.awaitJobs().State != api.JobDone {
			l.Error(v, g.awaitJobs())
		}
		return died
	})
}

func TestLiveRestoreKeepsWritesAndStaysThin(t *testing.T) {
	inLab(t, func(l *lab) {
		b, g := withBackup(l, 1<<40+1<<30)
		l.ok(b.restore(g, "v"))
		l.ok(b.restore(g, "w"))
		g.write("v", 2)
		b.awaitRelease(g)
		g.wantData("v", 2)
		g.wantData("w", 1)
		l.until("only the data to take room", func() bool { return g.show("w").GetUsedBytes() == labBlocks*block.Size })
	})
}

// S16: snapshots and clones from the time of the restore read the backup, and keep it.
func TestLiveRestoreWithSnapshots(t *testing.T) {
	inLab(t, func(l *lab) {
		b, g := withBackup(l, liveBytes)
		b.paused(g)
		b.awaitProblem(g, api.ProblemRestoreWaits, "canceled")
		l.ok(g.snapshots.CreateSnapshot(g.life, &api.CreateSnapshotRequest{Name: "v@early"}))
		l.ok(g.snapshots.CloneSnapshot(g.life, &api.CloneSnapshotRequest{Name: "v@early", Volume: "c"}))
		b.trimChunk(g, 0)
		b.finish(g)
		b.wantTrimmed(g, 0)
		b.awaitProblem(g, api.ProblemSnapshotNeedsBackup, "v@early")
		g.wantData("v@early", 1)

		b.trimChunk(g, 1)
		v, err := g.catalog.find(g.life, "v")
		l.ok(v, err)
		l.ok(g.snapshots.CreateSnapshot(g.life, &api.CreateSnapshotRequest{Name: "v@trimmed"}))
		l.until("the trim to leave a hole", func() bool { return b.isHole(g, "v@trimmed", 1) })
		l.ok(g.startJob(api.JobRevert, "v@early"))
		g.awaitJobs()
		g.wantData("v", 1)
		l.ok(g.snapshots.CreateSnapshot(g.life, &api.CreateSnapshotRequest{Name: "v@late"}))

		_, early, err := meta.FindSnapshot(g.life, g.store, "v@early")
		l.ok(early, err)
		l.ok(nil, meta.RemoveSnapshot(g.life, g.store, v.ID, early.ID))
		b.staysPinned()
		if _, err := meta.RemoveBackupStore(g.life, g.store, "far", 0, nil); !errors.Is(err, block.Busy) {
			l.Error("the store of a clone's data is removed:", err)
		}
		l.ok(g.startJob(api.JobFlatten, "c"))
		b.awaitRelease(g)
		g.wantData("c", 1)
		g.wantData("v@late", 1)
	})
}

// isHole reports whether the groups have nothing at the start of a snapshot's chunk.
func (b *liveLab) isHole(g *labGateway, name string, c block.Chunk) bool {
	v, one, err := meta.FindSnapshot(g.life, g.store, name)
	b.ok(v, err)
	got, err := loop.Await(g.life, g.catalog.loop, func(done func([]block.Extent, error)) {
		g.catalog.client.OpenSnapshot(v, one).Map(g.life, c, c+1, done)
	}, nil)
	b.ok(got, err)
	return got[0].State == block.Hole
}

func TestLiveRestoreIsRevertedAndGrownMeanwhile(t *testing.T) {
	inLab(t, func(l *lab) {
		b, g := withBackup(l, liveBytes)
		b.paused(g)
		l.ok(g.snapshots.CreateSnapshot(g.life, &api.CreateSnapshotRequest{Name: "v@early"}))
		g.write("v", 2)
		b.trimChunk(g, 0)
		l.ok(g.admin.ResizeVolume(g.life, &api.ResizeVolumeRequest{Name: "v", SizeBytes: 64 << 20}))
		l.ok(g.startJob(api.JobFlatten, "v"))
		l.ok(g.startJob(api.JobRevert, "v@early"))
		g.awaitJobs()
		if g.wantData("v", 1); g.show("v").RestoringFrom != "" {
			l.Error("the restore has not ended")
		}
	})
}

func TestLiveRestoreWaitsForItsStore(t *testing.T) {
	inLab(t, func(l *lab) {
		b, g := withBackup(l, liveBytes)
		b.paused(g)
		l.ok(nil, os.Rename(b.dir, b.dir+".away"))
		l.ok(nil, os.Mkdir(b.dir, 0o700)) // as if it were not mounted
		l.ok(g.startJob(api.JobFlatten, "v"))
		var reading sync.WaitGroup
		reading.Go(func() { g.wantData("v", 1) })
		b.awaitProblem(g, api.ProblemRestoreReadsWait, b.dir)
		b.awaitProblem(g, api.ProblemRestoreWaits, b.dir)
		b.use(g, "v", func(h *gateway.Handle) error { return h.WriteAt(g.life, labBlock(2, 0), block.Size, 0) })
		l.ok(nil, errors.Join(os.Remove(b.dir), os.Rename(b.dir+".away", b.dir)))
		reading.Wait()
		b.awaitRelease(g)
	})
}

func TestLiveRestoreGoesPastLostData(t *testing.T) {
	for name, lost := range map[string][]block.Chunk{"0": {0}, "table": {0, 1, 2}} {
		inLab(t, func(l *lab) {
			b, g := withBackup(l, 3*block.ChunkBytes)
			l.ok(nil, os.Remove(filepath.Join(b.dir, "volume-"+b.m.Volume.String(), "0", name+"-"+b.m.ID.String())))
			l.ok(b.restore(g, "v"))
			b.awaitProblem(g, api.ProblemRestoreWaits, "has lost data")
			b.use(g, "v", func(h *gateway.Handle) error {
				if err := h.ReadAt(g.life, make([]byte, block.Size), 0); !errors.Is(err, block.Corrupt) {
					l.Error("a read of lost data:", err)
				}
				return nil
			})
			l.until("the rest", func() bool { return len(lost) > 1 || g.show("v").GetUsedBytes() == 40*block.Size })
			for _, c := range lost {
				b.trimChunk(g, c)
			}
			if b.awaitRelease(g); len(lost) == 1 {
				b.wantTrimmed(g, 0)
			}
		})
	}
}

func TestLiveRestoreInTheTrash(t *testing.T) {
	for _, back := range []bool{true, false} {
		inLab(t, func(l *lab) {
			b, g := withBackup(l, liveBytes)
			trash := trashAPI{Server: g.Server}
			l.latency.Store(int64(10 * labLatency))
			l.ok(b.restore(g, "v"))
			l.until("the job to have v", func() bool { return len(g.gateway.Volumes()) > 0 })
			l.ok(trash.Remove(g.life, &api.TrashRequest{Name: "v"}))
			if b.staysPinned(); back {
				l.ok(trash.Restore(g.life, &api.RestoreRequest{Name: "v", NewName: "w"}))
			} else {
				l.ok(trash.Empty(g.life, &api.EmptyTrashRequest{}))
			}
			if b.awaitRelease(g); back {
				g.wantData("w", 1)
			}
		})
	}
}

// The store is removed before the gateway has looked for pins that are due.
func TestStoreRemovalTakesDuePinsAlong(t *testing.T) {
	for _, away := range []bool{false, true} {
		inLab(t, func(l *lab) {
			b, g := withBackup(l, liveBytes)
			g.kill()
			g = l.startGateway("gw2") // does not tend live restores
			id := block.VolumeID(block.NewUUID())
			l.ok(nil, b.store.Pin(g.life, b.m, backup.Holder{Volume: id}))
			l.ok(g.catalog.CreateVolume(g.life, meta.NewVolume{ID: id, Name: "v", SizeBytes: liveBytes,
				Source: &meta.SourceMeta{Store: "far", Volume: b.m.Volume, Backup: block.VolumeID(b.m.ID),
					SizeBytes: liveBytes}}))
			trash := trashAPI{Server: g.Server}
			l.ok(trash.Remove(g.life, &api.TrashRequest{Name: "v"}))
			l.ok(trash.Empty(g.life, &api.EmptyTrashRequest{}))
			l.until("the pin to be due", func() bool {
				due, err := meta.ListUnpins(g.life, g.store)
				return err == nil && len(due) == 1
			})
			if away {
				l.ok(nil, os.RemoveAll(b.dir))
			}
			l.ok(storeAPI{Server: g.Server}.RemoveStore(g.life, &api.StoreRequest{Name: "far"}))
			if !away && b.pins() != 0 {
				l.Error("the backup stays pinned for good")
			}
		})
	}
}

func TestDeletedStandbyLeavesNoPin(t *testing.T) {
	for _, promoted := range []bool{false, true} {
		inLab(t, func(l *lab) {
			b, g := withBackup(l, liveBytes)
			id := block.VolumeID(block.NewUUID())
			l.ok(nil, b.store.Pin(g.life, b.m, backup.Holder{Volume: id}))
			l.ok(g.catalog.CreateVolume(g.life, meta.NewVolume{ID: id, Name: "v", SizeBytes: liveBytes,
				Site: &meta.SiteMeta{Store: "far", Family: b.m.Volume, Standby: !promoted, Pinned: b.m.Volume}}))
			trash := trashAPI{Server: g.Server}
			l.ok(nil, os.Rename(b.dir, b.dir+".away"))
			l.ok(trash.Remove(g.life, &api.TrashRequest{Name: "v"}))
			l.ok(nil, os.Rename(b.dir+".away", b.dir))
			l.ok(trash.Empty(g.life, &api.EmptyTrashRequest{}))
			b.awaitRelease(g)
		})
	}
}

func TestLiveRestoreWithARestoredCatalog(t *testing.T) {
	t.Run("that lacks volume and store", func(t *testing.T) {
		inLab(t, func(l *lab) {
			b, g := withBackup(l, liveBytes)
			l.ok(meta.RemoveBackupStore(g.life, g.store, "far", 0, nil))
			old := l.mem.Backup()
			b.addStore()
			b.paused(g)
			b.trimChunk(g, 0)
			g.kill()
			l.mem.Restore(old)
			g = b.gateway("gw2")
			b.awaitProblem(g, api.ProblemRestoreReadsWait, "no store")
			b.staysPinned()
			b.addStore()
			b.awaitRelease(g)
			b.wantTrimmed(g, 0)
		})
	})
	t.Run("that lacks the end and a snapshot", func(t *testing.T) {
		inLab(t, func(l *lab) {
			b, g := withBackup(l, liveBytes)
			b.paused(g)
			old := l.mem.Backup()
			l.ok(g.snapshots.CreateSnapshot(g.life, &api.CreateSnapshotRequest{Name: "v@early"}))
			b.finish(g)
			b.trimChunk(g, 0)
			g.kill()
			l.mem.Restore(old)
			g = b.gateway("gw2")
			b.wantTrimmed(g, 0)
			b.awaitProblem(g, api.ProblemSnapshotNeedsBackup, "v@")
			b.staysPinned()
		})
	})
}

func TestLiveRestoresTakeTurns(t *testing.T) {
	inLab(t, func(l *lab) {
		b, g := withBackup(l, block.Size)
		l.ok(g.admin.CreateVolume(g.life, &api.CreateVolumeRequest{Name: "groups", SizeBytes: block.Size}))
		l.latency.Store(int64(25 * labLatency))
		for i := range maxFilling + 1 {
			l.ok(g.catalog.CreateVolume(g.life, meta.NewVolume{ID: block.NewUUID(), Name: strings.Repeat("v", i+1),
				SizeBytes: block.Size, Source: &meta.SourceMeta{Store: "far", Volume: b.m.Volume,
					Backup: block.VolumeID(b.m.ID), SizeBytes: block.Size}}))
		}
		l.until("all to be whole", func() bool {
			jobs, err := g.liveJobs(g.life)
			l.ok(jobs, err)
			all := len(jobs)
			jobs = slices.DeleteFunc(jobs, func(j meta.JobMeta) bool { return j.State == api.JobDone })
			if len(jobs) > maxFilling {
				l.Fatal(len(jobs), "jobs copy at once")
			}
			return all == maxFilling+1 && len(jobs) == 0
		})
	})
}

func TestLiveRestoreRefusals(t *testing.T) {
	inLab(t, func(l *lab) {
		b, g := withBackup(l, liveBytes)
		b.paused(g)
		for i, c := range []struct {
			kind  block.Kind
			spoil func(*api.RestoreLiveRequest)
		}{
			{block.Invalid, func(r *api.RestoreLiveRequest) { r.Volume = nil }},
			{block.Invalid, func(r *api.RestoreLiveRequest) { r.Volume.SizeBytes = block.Size }},
			{block.Exists, func(r *api.RestoreLiveRequest) { r.Volume.Name = "v" }},
			{block.NotFound, func(r *api.RestoreLiveRequest) { r.Store = "near" }},
			{block.NotFound, func(r *api.RestoreLiveRequest) { r.Volume.Origin.BackupId = l.id.String() }},
		} {
			r := b.request("w")
			c.spoil(r)
			if _, err := (liveAPI{Server: g.Server}).RestoreLive(g.life, r); !errors.Is(err, c.kind) || b.pins() != 1 {
				l.Errorf("request %d: %v, and %d pins", i, err, b.pins())
			}
		}
		v, err := g.catalog.find(g.life, "v")
		if l.ok(v, err); takesScheduled(v) {
			l.Error("a schedule would keep the backup for as long as its snapshots")
		}
		for _, want := range []cluster.Settings{{ReadOnly: new(true)}, {SizeBytes: block.Size, Shrink: true}} {
			if _, err := g.change(g.life, v.ID, want); !errors.Is(err, block.Busy) {
				l.Errorf("%+v: %v", want, err)
			}
		}
	})
}
