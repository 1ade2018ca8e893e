//go:build e2e || system || long

package csi

import (
	"fmt"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
	"firn.io/firn/test/process"
)

func TestGroupSnapshots(t *testing.T) {
	up, ctx := process.Up(t, t.TempDir()), t.Context()
	c := controllerWith(ownerOfClaims(t, up))
	create := func(r *csi.CreateVolumeRequest) string {
		t.Helper()
		created, err := c.CreateVolume(ctx, r)
		must(t, err)
		return created.Volume.VolumeId
	}
	take := func(name string, volumes ...string) (*csi.VolumeGroupSnapshot, error) {
		r, err := c.CreateVolumeGroupSnapshot(ctx,
			&csi.CreateVolumeGroupSnapshotRequest{Name: name, SourceVolumeIds: volumes})
		return r.GetGroupSnapshot(), err
	}
	restored := func(s *csi.Snapshot) int {
		r, p := claim("pvc-"+block.FormatUUID(block.NewUUID()), nil), make([]byte, 4096)
		r.VolumeContentSource = &csi.VolumeContentSource{Type: &csi.VolumeContentSource_Snapshot{
			Snapshot: &csi.VolumeContentSource_SnapshotSource{SnapshotId: s.SnapshotId}}}
		must(t, enter(t, up, create(r), "b").Do(ctx, &client.Call{Command: wire.CmdRead, Data: p}))
		n, err := strconv.Atoi(strings.TrimSpace(string(p)))
		must(t, err)
		return n
	}

	// Each number goes to the log first, and then to the table.
	log, table := create(claim("pvc-log", nil)), create(claim("pvc-table", nil))
	conns := []*client.Conn{enter(t, up, log, "a"), enter(t, up, table, "a")}
	var writing errgroup.Group
	var writes atomic.Int64
	var stop atomic.Bool
	writing.Go(func() (err error) {
		for n := int64(0); err == nil && !stop.Load(); n = writes.Add(1) {
			err = put(t, conns[n%2], fmt.Sprint(n/2))
		}
		return err
	})
	defer func() {
		stop.Store(true)
		must(t, writing.Wait())
	}()
	process.Until(t, "the first writes", func() bool { return writes.Load() >= 2 })
	var g *csi.VolumeGroupSnapshot
	var err error
	for _, name := range []string{"groupsnapshot-1", strings.Repeat("X", 128), "last"} {
		process.Until(t, "a group snapshot", func() bool { // on a busy machine, the pause of the writes can run out
			g, err = take(name, log, table)
			return err == nil || block.KindOf(err) != block.Unavailable
		})
		must(t, err)
		at := map[string]int{}
		for _, s := range g.Snapshots {
			at[s.SourceVolumeId] = restored(s)
		}
		if ahead := at[log] - at[table]; !g.ReadyToUse || len(at) != 2 || ahead < 0 || ahead > 1 {
			t.Errorf("%v has the numbers %v", g, at)
		}
	}

	up.Command("volume", "rename", "pvc-log", "pvc-renamed")
	if again, err := take("last", table, log); !proto.Equal(again, g) {
		t.Errorf("the same request made %v and %v: %v", g, again, err)
	}
	_, err = take("last", log)
	wantKind(t, err, block.Exists, "other volumes")
	_, err = take("last", log, table, create(claim("pvc-third", nil)))
	wantKind(t, err, block.Exists, "other volumes")
	_, err = take("new", log, block.FormatUUID(block.NewUUID()))
	wantKind(t, err, block.NotFound, "no volume")
	_, err = take("new", log, "home/x")
	wantKind(t, err, block.Invalid, "shared file system")
	_, err = take("new", strings.Split("abcdefghijklmnopq", "")...)
	wantKind(t, err, block.Invalid, fmt.Sprint(meta.MaxSnapshotSet))

	members := []string{g.Snapshots[0].SnapshotId, g.Snapshots[1].SnapshotId}
	get := func() error {
		_, err := c.GetVolumeGroupSnapshot(ctx,
			&csi.GetVolumeGroupSnapshotRequest{GroupSnapshotId: g.GroupSnapshotId, SnapshotIds: members})
		return err
	}
	remove := func(members ...string) error {
		_, err := c.DeleteVolumeGroupSnapshot(ctx,
			&csi.DeleteVolumeGroupSnapshotRequest{GroupSnapshotId: g.GroupSnapshotId, SnapshotIds: members})
		return err
	}
	wantKind(t, remove(members[0]), block.Invalid, "does not list")
	up.Command("volume", "rename", "pvc-renamed", "out-of-sight")
	wantKind(t, remove(members...), block.Denied, "lacks the role")
	up.Command("volume", "rename", "out-of-sight", "pvc-renamed")
	must(t, get())
	up.Command("snapshot", "rm", "pvc-table@"+g.GroupSnapshotId)
	wantKind(t, get(), block.Invalid, "only 1 of these 2")
	for range 2 {
		must(t, remove(members...))
	}
	wantKind(t, get(), block.NotFound, "no group snapshot")
	if left, err := c.ListSnapshots(ctx, &csi.ListSnapshotsRequest{}); len(left.GetEntries()) != 4 {
		t.Errorf("the other groups have %v: %v", left, err)
	}
}
