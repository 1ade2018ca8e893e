//go:build e2e || system || long

package csi

import (
	"fmt"
	"strings"
	"testing"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
	"firn.io/firn/test/process"
)

// TestClaims goes back to snapshots as Kubernetes does, and deletes claims that Firn itself has snapshots of.
func TestClaims(t *testing.T) {
	up := process.Up(t, t.TempDir())
	d, socket := startDriver(t, up.API)
	rpc := csi.NewControllerClient(dial(t, socket))
	create := func(r *csi.CreateVolumeRequest) string {
		t.Helper()
		created, err := rpc.CreateVolume(t.Context(), r)
		must(t, err)
		return created.Volume.VolumeId
	}
	snapshot := func(id, name string) string {
		t.Helper()
		taken, err := rpc.CreateSnapshot(t.Context(), &csi.CreateSnapshotRequest{Name: name, SourceVolumeId: id})
		must(t, err)
		return taken.Snapshot.SnapshotId
	}
	from := func(snapshot, name string) *csi.CreateVolumeRequest {
		r := claim(name, nil)
		r.VolumeContentSource = &csi.VolumeContentSource{Type: &csi.VolumeContentSource_Snapshot{
			Snapshot: &csi.VolumeContentSource_SnapshotSource{SnapshotId: snapshot}}}
		return r
	}
	remove := func(id string) error {
		_, err := rpc.DeleteVolume(t.Context(), &csi.DeleteVolumeRequest{VolumeId: id})
		return err
	}
	show := func(id string) *api.Volume {
		t.Helper()
		v, err := d.controller.find(t.Context(), id)
		must(t, err)
		return v
	}
	use := func(id string, do func(*client.Conn)) {
		t.Helper()
		c, err := client.Dial(t.Context(), up.NBD, client.Options{Export: id})
		must(t, err)
		do(c)
		c.Abort()
		process.Until(t, "the client has left", func() bool { return show(id).Clients == 0 })
	}
	hasData := func(c *client.Conn) {
		p := make([]byte, 4096)
		must(t, c.Do(t.Context(), &client.Call{Command: wire.CmdRead, Data: p}))
		if got := strings.TrimSpace(string(p)); got != "data" {
			t.Errorf("the claim has %.20q", got)
		}
	}

	// Nothing is deleted, so only the limit ends the chain.
	id := create(claim("pvc-0", nil))
	use(id, func(c *client.Conn) { must(t, put(t, c, "data")) })
	var last string
	for i := 1; i <= meta.MaxAncestors+1; i++ {
		last = snapshot(id, fmt.Sprintf("snapshot-%d", i))
		r := from(last, fmt.Sprintf("pvc-%d", i))
		if id = create(r); create(r) != id {
			t.Fatalf("the repeated request for %s made another volume", r.Name)
		}
		if got := show(id).Ancestors; int(got) != i%meta.MaxAncestors {
			t.Fatalf("%s has %d ancestors", r.Name, got)
		}
	}
	other := from(last, "other-blocks")
	other.Parameters = map[string]string{"block-size": "4096"}
	_, err := rpc.CreateVolume(t.Context(), other)
	wantCode(t, err, codes.InvalidArgument, "blocks of its origin")

	// Only the VolumeSnapshot holds the old claim. Its clone is flattened once it is the only one.
	old, _, _ := strings.Cut(last, "@")
	sibling := create(from(last, "sibling"))
	up.Command("backup", show(old).Name, "file://"+t.TempDir())
	up.Command("snapshot", "create", show(old).Name+"@daily-2026-01-01")
	wantCode(t, remove(old), codes.FailedPrecondition, "1 snapshot, such as snapshot-9")
	_, err = rpc.DeleteSnapshot(t.Context(), &csi.DeleteSnapshotRequest{SnapshotId: last})
	must(t, err)
	must(t, remove(old))
	use(sibling, hasData)
	if show(id).Parent == "" {
		t.Error("one of two clones was flattened")
	}
	must(t, remove(sibling))
	process.Until(t, "the last clone is flattened", func() bool { return show(id).Parent == "" })
	up.Settled()
	up.Command("trash", "empty", "--yes")
	use(id, hasData)

	// A VolumeSnapshot holds its volume whatever it is called.
	snapshot(id, "backup-0a1b2c3d-0000-0000-0000-000000000000")
	wantCode(t, remove(id), codes.FailedPrecondition, "such as csi-")

	small := claim("small", nil)
	small.VolumeCapabilities = []*csi.VolumeCapability{{AccessMode: writer.AccessMode,
		AccessType: &csi.VolumeCapability_Mount{Mount: &csi.VolumeCapability_MountVolume{FsType: "xfs"}}}}
	small.CapacityRange.LimitBytes = 100 << 20
	_, err = rpc.CreateVolume(t.Context(), small)
	wantCode(t, err, codes.OutOfRange, "needs 300M")
	small.CapacityRange.LimitBytes = 0
	if got := show(create(small)).SizeBytes; got != minXFSBytes {
		t.Errorf("a claim for xfs has %d bytes", got)
	}
}
