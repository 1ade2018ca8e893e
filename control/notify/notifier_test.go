package notify

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/health"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// world is three gateways in virtual time. Nothing is really sent.
type world struct {
	*testing.T
	now      clock.Instant
	etcd     *meta.Mem
	gateways []*gateway
	problems []*api.Problem
	looks    int
	full     bool // etcd refuses changes
	// answer is what a channel's server says.
	answer func(g *gateway, channel string) error

	mu       sync.Mutex
	got, ids []string
}

type gateway struct {
	*Notifier
	*meta.MemClient
	w     *world
	lease meta.LeaseID
}

func (g *gateway) Txn(ctx context.Context, t meta.Txn) (meta.TxnResult, error) {
	if g.w.full {
		return meta.TxnResult{}, block.Errorf(block.NoSpace, "full")
	}
	return g.MemClient.Txn(ctx, t)
}

func (w *world) Now() clock.Instant { return w.now }

func (w *world) must(_ any, err error) {
	if w.Helper(); err != nil {
		w.Fatal(err)
	}
}

func newWorld(t *testing.T) *world {
	w := &world{T: t}
	w.etcd = meta.NewMem(w)
	for _, id := range []string{"a", "b", "c"} {
		g := &gateway{w: w, MemClient: w.etcd.Client()}
		g.lease, _ = g.Grant(t.Context(), 1000*time.Hour)
		w.must(g.Txn(t.Context(), meta.Txn{Then: []meta.Op{
			meta.Put(meta.GatewayKey(id), fmt.Appendf(nil, `{"v":1,"id":%q}`, id), g.lease)}}))
		g.start(id, t.TempDir())
		w.gateways = append(w.gateways, g)
	}
	w.add(&api.AddChannelRequest{Name: "ops"})
	w.expect(time.Minute)
	return w
}

func (g *gateway) start(id, dir string) {
	w := g.w
	g.Notifier = New(slog.New(slog.DiscardHandler), id, dir)
	g.clock = w
	g.send = func(_ context.Context, c meta.Channel, m message) error {
		w.mu.Lock()
		defer w.mu.Unlock()
		if w.answer != nil {
			if err := w.answer(g, c.Name); err != nil {
				return err
			}
		}
		line := c.Name
		for _, a := range m.Begun {
			line += " +" + a.Key
		}
		for _, a := range m.Ended {
			line += " -" + a.Key
		}
		w.got, w.ids = append(w.got, line), append(w.ids, m.ID)
		return nil
	}
	g.Attach(Source{Store: g, Status: func(ctx context.Context) (*api.StatusResponse, error) {
		w.looks++
		if _, err := g.Get(ctx, meta.ClusterKey); err != nil {
			return &api.StatusResponse{Partial: true, Problems: []*api.Problem{health.EtcdUnavailable(err)}}, nil
		}
		return &api.StatusResponse{Problems: slices.Concat(w.problems, g.Problems())}, nil
	}})
	g.load()
}

func (w *world) add(r *api.AddChannelRequest) {
	r.Url, r.NoTest = "https://hook.invalid/key", true
	w.must(w.gateways[0].API().AddChannel(w.Context(), r))
}

func (w *world) remove(name string) {
	w.must(w.gateways[0].API().RemoveChannel(w.Context(), &api.ChannelRequest{Name: name}))
}

func (w *world) killFirst() {
	w.must(nil, w.etcd.Client().Revoke(w.Context(), w.gateways[0].lease))
	w.gateways = w.gateways[1:]
}

func (w *world) pass(d time.Duration) {
	for range d / maxPause {
		w.now = w.now.Add(maxPause)
		for _, g := range w.gateways {
			g.round(w.Context(), g.source.Load())
		}
	}
}

// expect lets time pass, and compares what has arrived since the last call.
func (w *world) expect(d time.Duration, want ...string) {
	w.Helper()
	if w.pass(d); !slices.Equal(w.got, want) {
		w.Fatalf("got %q, want %q", w.got, want)
	}
	w.got = nil
}

func (w *world) has(problems ...*api.Problem) { w.problems = problems }

func down(node int) *api.Problem {
	return &api.Problem{Code: api.ProblemNodeDown, Severity: api.SeverityError,
		What: fmt.Sprintf("node %d at h:1 is down", node)}
}

func warning(code, what string) *api.Problem {
	return &api.Problem{Code: code, Severity: api.SeverityWarning, What: what}
}

const begins, ends, lost = "ops +node_down/node 1", "ops -node_down/node 1", "ops +etcd_unavailable"

func TestOneMessageAtEachEnd(t *testing.T) {
	w := newWorld(t)
	for range 5 { // restarts
		w.has(down(1))
		w.expect(45 * time.Second)
		w.has()
		w.expect(time.Minute)
	}
	w.has(down(1))
	w.expect(time.Minute)
	w.expect(maxPause, begins)
	w.killFirst()
	w.expect(time.Hour)
	w.has(down(1), down(2))
	w.expect(time.Hour, "ops +node_down/node 2")
	w.has(down(2))
	w.killFirst()
	w.expect(time.Hour, ends)
}

func TestFlappingIsOneProblem(t *testing.T) {
	w := newWorld(t)
	for range 20 {
		w.has(down(1))
		w.pass(45 * time.Second)
		w.has()
		w.pass(maxPause)
	}
	w.expect(time.Hour, begins, ends)
}

func TestProblemThatGrowsOrIsHiddenDoesNotEnd(t *testing.T) {
	w := newWorld(t)
	for percent := 80; percent < 95; percent++ {
		w.has(warning(api.ProblemDiskFilling, fmt.Sprintf("disk d of node 1 is %d %% full", percent)))
		w.pass(maxPause)
	}
	w.expect(0, "ops +disk_filling/disk d/node 1")
	w.has(warning(api.ProblemDiskFull, "disk d of node 1 is full"))
	w.expect(time.Hour, "ops +disk_full/disk d/node 1")
	w.has(down(1))
	w.expect(time.Hour, begins)
	w.has()
	w.expect(time.Hour, "ops -disk_filling/disk d/node 1 -disk_full/disk d/node 1 -node_down/node 1")
}

func TestProblemUnderAnotherCodeIsNotResolved(t *testing.T) {
	const stuck = "0 of 4 groups are degraded, 4 have no majority (groups 1, 2): I/O to their chunks waits"
	const missing = "the last backup of volume db, of 2026-01-01 10:00 UTC, is missing in far"
	for _, one := range [][4]string{
		{api.ProblemNodeDown, down(1).What, api.ProblemEmptyNodeDown, down(1).What + ", and no group has a replica there"},
		{api.ProblemDiskFull, "disk d of node 1 is full", api.ProblemDiskFailed, "disk d of node 1 has failed"},
		{api.ProblemServerTask, "server-2 cannot start", api.ProblemServerDown, "server-2 does not answer at h:1"},
		{api.ProblemVolumeNearQuota, "volume db uses 1G", api.ProblemGroupsWithoutMajority, stuck},
		{api.ProblemTierDataLost, `volume "db": the object store has lost 1M`, api.ProblemGroupsWithoutMajority, stuck},
		{api.ProblemBackupFailed, "the backup of volume db failed", api.ProblemBackupLost, missing},
		{api.ProblemBackupOverdue, "volume db has no backup", api.ProblemBackupInFuture,
			"the last backup of volume db is dated 2099-01-01 10:00 UTC"},
		{api.ProblemFileSystemFull, "file system home has only 1M free", api.ProblemFileSystemUnserved,
			"no machine reports that it serves file system home, so programs that use it may be waiting"},
	} {
		t.Run(one[0], func(t *testing.T) {
			w, first, second := newWorld(t), warning(one[0], one[1]), warning(one[2], one[3])
			w.has(first)
			w.expect(time.Hour, "ops +"+keyOf(first))
			w.has(second)
			w.expect(time.Hour, "ops +"+keyOf(second))
			w.has()
			w.expect(time.Hour, "ops -"+keyOf(first)+" -"+keyOf(second))
		})
	}
}

func TestStormIsOneMessage(t *testing.T) {
	w := newWorld(t)
	for i := range 1000 {
		w.problems = append(w.problems, warning(api.ProblemVolumeNearQuota, fmt.Sprintf("volume v%d uses 1G", i)))
	}
	w.problems = append(w.problems, down(1))
	w.expect(2*time.Minute, begins+" +volume_near_quota/many")
	w.remove("ops")
	w.add(&api.AddChannelRequest{Name: "ops", ErrorsOnly: true})
	w.expect(2*time.Minute, begins)
}

func TestFailedDeliveryIsRepeatedAndReported(t *testing.T) {
	w := newWorld(t)
	w.add(&api.AddChannelRequest{Name: "other"})
	w.answer = func(_ *gateway, channel string) error { return map[string]error{"ops": failure("no")}[channel] }
	w.has(down(1))
	w.expect(time.Hour, "other +node_down/node 1", "other +notify_failing/channel ops")
	w.has()
	w.expect(time.Hour, "other -node_down/node 1")
	w.killFirst()
	w.answer = nil
	w.expect(time.Hour, begins, ends, "other -notify_failing/channel ops")
}

func TestFullOutboxCatchesUp(t *testing.T) {
	w := newWorld(t)
	w.answer = func(*gateway, string) error { return failure("no") }
	for node := range 3 * maxWaiting {
		w.has(down(node))
		w.expect(5 * time.Minute)
	}
	w.answer = nil
	if w.pass(time.Hour); len(w.got) != maxWaiting+1 || !strings.Contains(w.got[maxWaiting], "+node_down/node 47") {
		t.Error(w.got)
	}
}

func TestSenderWithoutRouteGivesWay(t *testing.T) {
	w := newWorld(t)
	w.answer = func(g *gateway, _ string) error {
		return map[string]error{"a": failure("no"), "b": failure("no")}[g.gateway]
	}
	w.has(down(1))
	w.expect(10*time.Minute, begins)
}

func TestSenderLosesEtcdInMidDelivery(t *testing.T) {
	for _, dies := range []bool{false, true} {
		w := newWorld(t)
		w.answer = func(g *gateway, _ string) error { g.SetCut(true); w.answer = nil; return nil }
		w.has(down(1))
		w.expect(time.Minute+maxPause, begins)
		if w.gateways[0].SetCut(false); !dies {
			w.expect(time.Hour)
			continue
		}
		w.killFirst()
		if w.expect(time.Hour, begins); w.ids[0] != w.ids[1] {
			t.Error("the repeat has another id")
		}
	}
}

func TestWithoutEtcd(t *testing.T) {
	w := newWorld(t)
	w.has(down(1))
	w.expect(time.Hour, begins)
	w.etcd.SetDown(true)
	w.expect(45 * time.Second)
	w.etcd.SetDown(false)
	w.expect(time.Hour)

	w.etcd.SetDown(true)
	for _, want := range [][]string{{lost, lost, lost}, nil} {
		for _, g := range w.gateways {
			g.start(g.gateway, g.file.dir)
		}
		w.expect(time.Hour, want...)
	}
	w.etcd.SetDown(false)
	w.expect(time.Hour, "ops -etcd_unavailable")
}

func TestGatewayThatWasCutOffFromAll(t *testing.T) {
	w := newWorld(t)
	w.answer = func(*gateway, string) error { return failure("no") }
	w.gateways[2].SetCut(true)
	w.expect(time.Hour)
	w.answer = nil
	w.gateways[2].SetCut(false)
	w.expect(time.Hour, lost, "ops -etcd_unavailable")
}

func TestFullEtcdAndBrokenDisk(t *testing.T) {
	w := newWorld(t)
	w.must(nil, os.RemoveAll(w.gateways[0].file.dir))
	w.full = true
	w.has(down(1))
	w.expect(time.Hour, begins)
	w.full = false
	w.expect(time.Hour)
	w.has()
	w.expect(time.Hour, ends)
}

func TestRestoredEtcd(t *testing.T) {
	w := newWorld(t)
	backup := w.etcd.Backup()
	w.has(down(1))
	w.expect(time.Hour, begins)
	w.etcd.Restore(backup)
	w.expect(time.Hour, begins)
	w.has()
	w.expect(time.Hour, ends)
}

func TestHeartbeatsAndRemoval(t *testing.T) {
	w := newWorld(t)
	w.remove("ops")
	w.add(&api.AddChannelRequest{Name: "alive", Kind: kindHeartbeat})
	w.looks = 0
	w.expect(3*time.Minute, "alive", "alive", "alive")
	w.killFirst()
	w.expect(time.Minute, "alive")
	w.etcd.SetDown(true)
	w.expect(time.Minute, "alive", "alive")
	w.etcd.SetDown(false)
	path := filepath.Join(w.gateways[1].file.dir, copyName)
	if info, err := os.Stat(path); err != nil || info.Mode() != 0o600 {
		t.Error(info, err)
	}
	w.remove("alive")
	w.expect(time.Hour)
	if _, err := os.Stat(path); err == nil || w.looks > 0 {
		t.Errorf("the copy: %v; %d needless looks", err, w.looks)
	}
}

func TestAddTestsAndMayBeRepeated(t *testing.T) {
	w := newWorld(t)
	add := func(name, path string) error {
		_, err := w.gateways[1].API().AddChannel(t.Context(),
			&api.AddChannelRequest{Name: name, Url: "https://hook.invalid/" + path})
		return err
	}
	w.answer = func(*gateway, string) error { return failure("no") }
	if add("new", "wrong") == nil {
		t.Error("a channel that fails was added")
	}
	w.answer = nil
	w.must(nil, errors.Join(add("new", "a"), add("new", "a")))
	w.expect(0, "new")
	if err := add("new", "b"); !errors.Is(err, block.Exists) {
		t.Error(err)
	}
	for i := 2; i <= meta.MaxChannels; i++ {
		if err := add(fmt.Sprint("c", i), ""); (err != nil) != (i == meta.MaxChannels) {
			t.Error(i, err)
		}
	}
}
