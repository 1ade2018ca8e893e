package policy

import (
	"context"
	"log/slog"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/job"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/settings"
	"firn.io/firn/tier"
	"firn.io/firn/tier/backup"
)

type bubbleClock struct{}

func (bubbleClock) Now() clock.Instant { return clock.Instant(time.Now().UnixNano()) }

// countingBucket counts the reads of manifests.
type countingBucket struct {
	*tier.Memory
	manifests atomic.Int64
}

func (b *countingBucket) Get(ctx context.Context, name string, off, n int64) ([]byte, error) {
	if strings.Contains(name, "/manifests/") {
		b.manifests.Add(1)
	}
	return b.Memory.Get(ctx, name, off, n)
}

// world is a catalog, a bucket and gateways in virtual time. The stores far and locked are both that bucket.
type world struct {
	*testing.T
	mem     *meta.Mem
	catalog meta.Store
	bucket  *countingBucket

	mu      sync.Mutex
	orders  []Order
	takes   time.Duration
	trouble error
}

func inWorld(t *testing.T, test func(*world)) {
	if err := startCodec(); err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(t *testing.T) {
		w := &world{T: t, mem: meta.NewMem(bubbleClock{}),
			bucket: &countingBucket{Memory: tier.NewMemory(rand.New(rand.NewPCG(1, 2)))}}
		w.catalog = w.mem.Client()
		w.bucket.SetClock(time.Now)
		w.must(meta.AddBackupStore(t.Context(), w.catalog, meta.BackupStore{Name: "far", URL: "a", MayDelete: true}))
		w.must(meta.AddBackupStore(t.Context(), w.catalog, meta.BackupStore{Name: "locked", URL: "b"}))
		test(w)
	})
}

func (w *world) must(err error) {
	if w.Helper(); err != nil {
		w.Fatal(err)
	}
}

func (w *world) store() *backup.Store { return backup.New(w.bucket, time.Now, backup.Pause) }

type gateway struct {
	*Keeper
	jobs   *job.Runner
	client *meta.MemClient
	stop   func()
}

func (w *world) gateway(id string) *gateway {
	g, log := &gateway{client: w.mem.Client()}, slog.New(slog.DiscardHandler)
	g.Keeper = New(Config{Log: log, Gateway: id, Catalog: g.client, Now: time.Now, BackUp: w.backUp,
		Jobs: func() Jobs { return g.jobs }, BackedUp: func(context.Context, string) {},
		Open:   func(context.Context, string) (*backup.Store, error) { return w.store(), nil },
		Pruned: func(meta.VolumeMeta, string) {}})
	g.jobs = job.NewRunner(job.Config{Log: log, Gateway: id, Store: g.client, Clock: bubbleClock{}, Kinds: g.Kinds()})
	ctx, cancel := context.WithCancel(w.Context())
	var running sync.WaitGroup
	running.Go(func() { g.Run(ctx) })
	running.Go(func() { g.jobs.Run(ctx) })
	g.stop = func() { cancel(); running.Wait() }
	w.Cleanup(g.stop)
	return g
}

// ones is a disk with one block of data in its second chunk.
type ones struct{}

const onesAt, onesBytes = 4 << 20, 4096

func (ones) Data(_ context.Context, from, to int64, each func(from, to int64)) error {
	if from <= onesAt && onesAt < to {
		each(onesAt, onesAt+onesBytes)
	}
	return nil
}

func (ones) Changes(context.Context, int64, int64, func(int64, int64, bool)) error { return nil }

func (ones) Read(_ context.Context, p []byte, _ int64) error {
	for i := range p {
		p[i] = 1
	}
	return nil
}

func (w *world) backUp(ctx context.Context, o Order) {
	w.mu.Lock()
	w.orders = append(w.orders, o)
	takes, err := w.takes, w.trouble
	w.mu.Unlock()
	if err == nil {
		err = backup.Pause(ctx, takes)
	}
	for i, v := range o.Volumes {
		if id, _ := block.ParseUUID(v.Id); err == nil {
			_, err = writeOnes(ctx, o.Store, id)
		}
		o.Ended(i, err)
	}
}

func writeOnes(ctx context.Context, s *backup.Store, volume block.VolumeID) (*backup.Manifest, error) {
	m := &backup.Manifest{ID: block.NewUUID(), Volume: volume, Name: "v", SizeBytes: onesAt + onesBytes,
		Taken: time.Now().Truncate(time.Second), Settings: backup.Settings{BlockSize: 512, Replicas: 1}}
	if err := s.Begin(ctx, m.Volume, m.ID, nil); err != nil {
		return nil, err
	}
	return m, s.Write(ctx, m, nil, ones{}, func(_, _ int64) {})
}

// startCodec makes the channels of the shared compressor, which must not belong to a bubble.
var startCodec = sync.OnceValue(func() error {
	s := backup.New(tier.NewMemory(rand.New(rand.NewPCG(1, 2))), time.Now, backup.Pause)
	m, err := writeOnes(context.Background(), s, block.NewUUID())
	if err == nil {
		_, err = s.Verify(context.Background(), []*backup.Manifest{m}, func(_, _ int64) {})
	}
	return err
})

// behave says how long backups take from now on, or why they fail.
func (w *world) behave(takes time.Duration, trouble error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.takes, w.trouble = takes, trouble
}

// pass lets time pass, and returns the backups that were begun since the last call.
func (w *world) pass(d time.Duration) (begun []Order) {
	time.Sleep(d)
	synctest.Wait()
	w.mu.Lock()
	defer w.mu.Unlock()
	begun, w.orders = w.orders, nil
	return begun
}

func (w *world) begins(n int, within time.Duration) []Order {
	w.Helper()
	begun := w.pass(within)
	if len(begun) != n {
		w.Fatalf("%d backups have begun in %v, want %d", len(begun), within, n)
	}
	return begun
}

func (w *world) volume(name string) meta.VolumeMeta {
	v := meta.VolumeMeta{V: meta.Format, ID: block.NewUUID(), Name: name, State: meta.Ready, SizeBytes: 8 << 20,
		BlockSize: 512, Replicas: 1, Generation: 1, Settings: 1, Spans: [][]block.GroupID{{1}}}
	w.put(v)
	return v
}

func (w *world) put(v meta.VolumeMeta) {
	_, err := w.catalog.Txn(w.Context(),
		meta.Txn{Then: []meta.Op{meta.Put(meta.VolumeKey(v.ID), meta.EncodeVolume(v), 0)}})
	w.must(err)
}

func (g *gateway) set(words string, volumes ...meta.VolumeMeta) error {
	r, _, err := settings.CutPolicy(strings.Fields(words))
	if err != nil {
		return err
	}
	for _, v := range volumes {
		r.VolumeIds = append(r.VolumeIds, v.ID.String())
	}
	r.ForNewVolumes = len(volumes) == 0
	_, err = g.Set(context.Background(), r)
	return err
}

func (w *world) policy(v meta.VolumeMeta) meta.BackupPolicy {
	p, err := meta.GetBackupPolicy(w.Context(), w.catalog, v.ID)
	w.must(err)
	return p
}

func (w *world) state(v meta.VolumeMeta) string {
	shown := &api.Volume{}
	Show(shown, v, w.policy(v), time.Now())
	return shown.BackupState()
}

func (w *world) listed(v meta.VolumeMeta) int {
	all, err := w.store().Backups(w.Context(), v.ID)
	w.must(err)
	return len(all)
}

func (w *world) running() (out []meta.JobMeta) {
	all, err := meta.ListJobs(w.Context(), w.catalog)
	w.must(err)
	for _, j := range all {
		if j.State == api.JobRunning {
			out = append(out, j)
		}
	}
	return out
}
