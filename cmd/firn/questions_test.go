package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/control"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// desk runs commands against an admin API whose catalog is in memory.
type desk struct {
	*testing.T
	store meta.Store
	api   string
}

func newDesk(t *testing.T) *desk {
	d := &desk{T: t, store: meta.NewMem(clock.System{}).Client()}
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	t.Cleanup(func() { l.Stop() })
	s := control.New(control.Config{ID: "g", Store: d.store, Catalog: control.NewCatalog(l, d.store, nil),
		Gateway: gateway.New(gateway.Options{Loop: l})})
	t.Cleanup(s.Serve(d.listen(), nil, nil, func(error) {}))
	return d
}

func (d *desk) listen() net.Listener {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		d.Fatal(err)
	}
	d.api = l.Addr().String()
	return l
}

func (d *desk) put(key string, value []byte) {
	d.Helper()
	if _, err := d.store.Txn(d.Context(), meta.Txn{Then: []meta.Op{meta.Put(key, value, 0)}}); err != nil {
		d.Fatal(err)
	}
}

// volume adds a volume with snapshots to the catalog.
func (d *desk) volume(name string, snapshots ...string) block.VolumeID {
	v := meta.VolumeMeta{V: meta.Format, ID: block.NewUUID(), Name: name, SizeBytes: 1 << 30, BlockSize: 512,
		Replicas: 1, Generation: 100, Settings: 1, State: meta.Ready, Spans: [][]block.GroupID{{1}}}
	d.put(meta.VolumeKey(v.ID), meta.EncodeVolume(v)) // first, since the scrub removes a name without a volume
	d.put(meta.NameKey(name), []byte(v.ID.String()))
	for _, s := range snapshots {
		d.snapshot(v.ID, s)
	}
	return v.ID
}

// snapshot adds a snapshot to the catalog. A name such as daily-1 makes it part of that plan.
func (d *desk) snapshot(volume block.VolumeID, name string) block.VolumeID {
	d.Helper()
	all, err := meta.GetSnapshots(d.Context(), d.store, volume)
	if err != nil {
		d.Fatal(err)
	}
	one := meta.Snapshot{ID: block.NewUUID(), Name: name, SizeBytes: 1 << 30, State: meta.SnapshotReady,
		Generation: block.Generation(len(all.Snapshots) + 1), Created: time.Now().Unix()}
	if plan, _, planned := strings.Cut(name, "-"); planned {
		one.Plan = plan
	}
	all.V, all.Volume, all.Snapshots = meta.Format, volume, append(all.Snapshots, one)
	text, err := json.Marshal(all)
	if err != nil {
		d.Fatal(err)
	}
	d.put(meta.SnapshotsKey(volume), text)
	return one.ID
}

// left returns the names of the snapshots of a volume that are not removed.
func (d *desk) left(volume block.VolumeID) string {
	d.Helper()
	all, err := meta.GetSnapshots(d.Context(), d.store, volume)
	if err != nil {
		d.Fatal(err)
	}
	var names []string
	for _, s := range slices.DeleteFunc(all.Snapshots, func(s meta.Snapshot) bool { return s.Removed() }) {
		names = append(names, s.Name)
	}
	return strings.Join(names, " ")
}

// expect runs a command, and checks its exit status and that its output has all texts. Unless answer is empty,
// there is a terminal, at which somebody types it after meanwhile has run.
func (d *desk) expect(exit int, line, answer string, meanwhile func(), texts ...string) string {
	d.Helper()
	var out bytes.Buffer
	c := &term.Console{In: &typist{meanwhile, strings.NewReader(answer + "\n")}, Out: &out, Err: &out,
		InTerminal: answer != ""}
	code := run(d.Context(), c, environment(map[string]string{"FIRN_API": d.api}), strings.Fields(line))
	if code != exit || slices.ContainsFunc(texts, func(s string) bool { return !strings.Contains(out.String(), s) }) {
		d.Errorf("firn %s: exit %d, want %d and %q:\n%s", line, code, exit, texts, out.String())
	}
	return out.String()
}

func (d *desk) script(line string, texts ...string) string {
	d.Helper()
	return d.expect(0, line, "", nil, texts...)
}

const declined = 130

func TestSnapshotsGoAsListed(t *testing.T) {
	t.Parallel()
	d := newDesk(t)
	v := d.volume("v", "a1", "a2", "b1", "b2", "b3")
	d.expect(declined, "snapshot rm v@a*", "n", nil, "2 snapshots for good", "  v@a1, taken", "  v@a2, taken")
	d.script("snapshot rm v@a* v@a1 --dry-run", "would remove v@a1\nwould remove v@a2\n")
	if left := d.left(v); left != "a1 a2 b1 b2 b3" {
		t.Fatalf("left: %s", left)
	}
	var other block.VolumeID
	d.expect(0, "snapshot rm v@a*", "y", func() {
		d.snapshot(v, "a3")
		d.script("volume rename v w")
		other = d.volume("v", "a1", "a2")
	}, "removed w@a1")
	if d.left(v) != "b1 b2 b3 a3" || d.left(other) != "a1 a2" {
		t.Fatalf("left: %s, and of the other volume %s", d.left(v), d.left(other))
	}
	d.script("snapshot rm w@b1")
	d.expect(0, "snapshot rm w@b2 -y", "n", nil)
	d.script(fmt.Sprintf("snapshot rm %s@b3 %s w@%s", v, d.snapshot(v, "c"), d.snapshot(v, "d")))
	if left := d.left(v); left != "a3" {
		t.Errorf("left: %s", left)
	}
}

func TestTrashGoesAsListed(t *testing.T) {
	t.Parallel()
	d := newDesk(t)
	d.volume("a", "s")
	b, c := d.volume("b"), d.volume("c")
	d.expect(0, "trash empty", "empty", nil, "deleted 0 volumes")
	d.script("volume rm a -y")
	d.expect(2, "trash empty", "", nil, "--yes")
	d.script("trash empty --dry-run", "would delete a (1G)", "with 1 snapshot")
	d.expect(declined, "trash empty", "y", nil, "  a (1G)")
	d.expect(0, "trash empty", "empty", func() { d.script("volume rm -y " + b.String()) }, "deleted 1 volume")
	d.script("trash restore "+b.String()[:8], "b is back")
	d.script("volume rename " + c.String() + " d")
	d.expect(3, "volume show c", "", nil)
	d.expect(5, "volume rm d --now", "d", func() { d.snapshot(c, "late") }, "late would be lost too")
	d.expect(0, "volume rm d --now", "d", nil, "  d@late", "removed d")
}

func TestDiskLossIsListed(t *testing.T) {
	t.Parallel()
	d := newDesk(t)
	disk := block.DiskID(block.NewUUID()) // the only one, and its node is down
	d.put(meta.NodeKey(1), meta.EncodeNode(meta.NodeMeta{ID: 1, Addr: "n",
		Disks: []meta.DiskMeta{{ID: disk, CapacityBytes: 1 << 40}}}))
	d.put(meta.GroupKey(1), meta.EncodeGroup(meta.GroupMeta{ID: 1, Era: 1, ConfVersion: 1,
		Replicas: []meta.ReplicaMeta{{Node: 1, Disk: disk, Replica: 1, Created: true}}}))
	for i := range 7 {
		d.volume(fmt.Sprint("v", i))
	}
	rm := "disk rm " + disk.String()[:8]
	d.expect(5, rm, "y", nil, "Only if it will never return")
	d.expect(declined, rm+" --force", "n", nil, "v0 (1G) loses data for good", "v6 (1G) loses")
	d.expect(5, rm+" --force", "y", func() { d.volume("late") }, "late would be lost too")
	d.expect(0, rm+" --force", "y", nil, "late (1G) loses", "is removed")
}

func TestShorterScheduleAsks(t *testing.T) {
	t.Parallel()
	d := newDesk(t)
	d.volume("v", "daily-1", "daily-2", "daily-3", "weekly-1", "weekly-2", "mine")
	said := d.expect(declined, "volume set v snapshots=daily:2 snapshots=weekly:1", "n", nil, "v@daily-1", "v@weekly-1")
	if strings.Contains(said, "mine") || strings.Contains(said, "daily-3") {
		t.Errorf("snapshots that stay are listed:\n%s", said)
	}
	if said := d.script("volume show v"); strings.Contains(said, "daily") {
		t.Errorf("the schedule was set after a no:\n%s", said)
	}
}

func TestTierInMinutes(t *testing.T) {
	t.Parallel()
	d := newDesk(t)
	d.volume("v")
	d.script("volume set v tier=6m", "tier=6m (6 minutes)", "write 6mo for months")
	d.script("volume show v", "6m (6 minutes)")
	d.script("volume show v --json", `"tier": "6m"`)
	d.script("volume set v tier=6mo", "tier=180d")
}

// olderGateway has no previews, and takes UUIDs only in ShowVolume. It has one volume.
type olderGateway struct {
	api.UnimplementedAdminServer
	name    chan string // holds the volume's name
	resized chan string
}

func (g *olderGateway) named() string {
	name := <-g.name
	g.name <- name
	return name
}

func (g *olderGateway) ShowVolume(context.Context, *api.ShowVolumeRequest) (*api.Volume, error) {
	return &api.Volume{Name: g.named(), Id: block.VolumeID{1}.String(), SizeBytes: 2 << 30}, nil
}

func (g *olderGateway) ResizeVolume(_ context.Context, r *api.ResizeVolumeRequest) (*api.Volume, error) {
	if _, err := block.ParseUUID(r.Name); err == nil {
		return nil, api.ToStatus(block.Errorf(block.NotFound, "no such volume"))
	}
	g.resized <- r.Name
	return &api.Volume{Name: r.Name, SizeBytes: r.SizeBytes}, nil
}

func TestQuestionsAtAnOlderGateway(t *testing.T) {
	t.Parallel()
	d := &desk{T: t}
	g := &olderGateway{name: make(chan string, 1), resized: make(chan string, 8)}
	g.name <- "v"
	server, l, ended := grpc.NewServer(), d.listen(), make(chan error)
	api.RegisterAdminServer(server, g)
	go func() { ended <- server.Serve(l) }()
	defer func() { server.Stop(); <-ended }()

	d.expect(declined, "snapshot rm v@*", "n", nil, "  v@*")
	d.expect(13, "snapshot rm v@* --dry-run", "", nil, "upgrade it")
	d.expect(declined, "disk rm 1 --force", "n", nil, "lose data for good")
	d.expect(declined, "tier claim", "n", nil, "for good")
	d.expect(declined, "detach v --force", "n", nil, "are lost")
	d.expect(declined, "volume resize v 1G --shrink", "n", nil, "from 2G to 1G")
	d.expect(0, "volume resize v 1G --shrink", "v", func() { <-g.name; g.name <- "w" })
	if len(g.resized) != 1 || <-g.resized != "w" {
		t.Error("the volume that was shown is not the one that was shrunk")
	}
	d.script("volume resize w 1G --shrink", "w is 1G now")
}

// TestPatternsHaveDryRun also checks that -y works wherever --yes does.
func TestPatternsHaveDryRun(t *testing.T) {
	eachCommand(newRoot(&term.Console{}, environment(nil)), func(cmd *cobra.Command) {
		if (strings.Contains(cmd.Long, "wildcard") || cmd.Name() == "prune") && cmd.Flag("dry-run") == nil {
			t.Errorf("%s has no --dry-run", cmd.CommandPath())
		}
		if yes := cmd.Flag("yes"); yes != nil && yes.Shorthand != "y" {
			t.Errorf("%s has no -y", cmd.CommandPath())
		}
	})
}

// busyTarget is a gateway with one iSCSI session. It removes nothing.
type busyTarget struct {
	api.UnimplementedISCSIAdminServer
}

func (busyTarget) ListTargets(context.Context, *api.ListTargetsRequest) (*api.ListTargetsResponse, error) {
	return &api.ListTargetsResponse{}, nil
}

func (busyTarget) ListSessions(context.Context,
	*api.ListSessionsRequest) (*api.ListSessionsResponse, error) {
	return &api.ListSessionsResponse{Sessions: []*api.ISCSISession{
		{Gateway: "g", Tsih: 3, Initiator: "host-a", Target: "iqn.2026-11.io.firn:t", Account: "a"}}}, nil
}

func TestCuttingOffSessionsAsks(t *testing.T) {
	t.Parallel()
	d := &desk{T: t}
	server, l, ended := grpc.NewServer(), d.listen(), make(chan error)
	api.RegisterISCSIAdminServer(server, busyTarget{})
	go func() { ended <- server.Serve(l) }()
	defer func() { server.Stop(); <-ended }()

	const sent = 13 // the request has reached the gateway, which does not support it
	for _, line := range []string{"iscsi target rm t", "iscsi lun rm t v", "iscsi account rm a"} {
		d.expect(declined, line+" --force", "n", nil, "g/3: host-a")
		d.expect(sent, line+" --force", "y", nil)
		d.expect(sent, line+" --force -y", "n", nil)
		d.expect(sent, line+" --force", "", nil)
	}
	d.expect(sent, "iscsi target rm idle --force", "n", nil)
}
