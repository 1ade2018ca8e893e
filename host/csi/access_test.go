//go:build e2e || system || long

package csi

import (
	"errors"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/host/remote"
	"firn.io/firn/internal/block"
	"firn.io/firn/test/process"
)

func controllerWith(cfg client.Config) *controllerService {
	return newController(&driver{log: slog.New(slog.DiscardHandler), busy: map[string]bool{}},
		remote.Cluster{Connect: func(string) (*client.Client, error) { return client.New(cfg) }})
}

func TestNodesHaveWhatIsPublished(t *testing.T) {
	up, ctx := process.Up(t, t.TempDir(), "--volume", "home.fs=16M", "--volume", "other=16M"), t.Context()
	root, err := client.New(client.Config{Gateways: []string{up.API}})
	must(t, err)
	defer root.Close()
	token, err := root.Access.CreateToken(ctx, &api.CreateTokenRequest{Name: "csi", LifetimeSeconds: 1 << 20})
	must(t, err)
	up.Command("access", "grant", "csi", "owner", "pvc-*")
	up.Command("access", "grant", "csi", "owner", "home.fs")
	c := controllerWith(client.Config{Gateways: []string{up.API}, Token: token.Secret})
	publish := func(id, node string, readOnly bool) error {
		_, err := c.ControllerPublishVolume(ctx, &csi.ControllerPublishVolumeRequest{VolumeId: id, NodeId: node,
			VolumeCapability: writer, Readonly: readOnly})
		return err
	}
	unpublish := func(id, node string) {
		t.Helper()
		for range 2 {
			_, err := c.ControllerUnpublishVolume(ctx,
				&csi.ControllerUnpublishVolumeRequest{VolumeId: id, NodeId: node})
			must(t, err)
		}
	}
	may := func(node, volume string, rights ...string) {
		t.Helper()
		for _, right := range []string{"read", "write", "manage"} {
			v, err := root.Access.CheckAccess(ctx, &api.CheckAccessRequest{Who: node, Right: right, Volume: volume})
			if must(t, err); v.Allowed != slices.Contains(rights, right) {
				t.Errorf("%s, %s %s: %s", node, right, volume, v.Reason)
			}
		}
	}
	created, err := c.CreateVolume(ctx, claim("pvc-1", nil))
	must(t, err)
	id := created.Volume.VolumeId
	must(t, errors.Join(publish(id, "a", false), publish(id, "a", false)))
	_, err = root.Access.SetMode(ctx, &api.SetModeRequest{Mode: "enforce"})
	must(t, err)
	up.Command("volume", "rename", "pvc-1", "pvc-2")
	unpublish(id, "b")
	may("a", "pvc-2", "read", "write")
	may("a", "other")
	may("b", "pvc-2")
	up.Command("access", "grant", "a", "use", "pvc-2") // as the mode report suggests
	unpublish(id, "a")
	may("a", "pvc-2")

	other, err := root.Admin.ShowVolume(ctx, &api.ShowVolumeRequest{Name: "other"})
	must(t, err)
	wantCode(t, c.grant(ctx, &api.PublishRequest{Volume: other.Id, Host: "a"}), codes.PermissionDenied, "owner")
	for _, node := range []string{"anonymous", "group:users", "a\n"} {
		if err := publish(id, node, false); !errors.Is(err, block.Invalid) {
			t.Errorf("published to %q: %v", node, err)
		}
	}

	must(t, errors.Join(publish("home/x", "a", false), publish("home/y", "a", false), publish("home/z", "a", true),
		publish("home/z", "b", true), publish(id, "c", false)))
	unpublish("home/x", "a")
	may("a", "home.fs", "read", "write")
	unpublish("home/y", "a")
	may("a", "home.fs", "read")

	// The file server learns of that, and of nothing else. Its refusals reach the audit log.
	answer, err := root.Files.ReportFileServer(ctx, &api.ReportFileServerRequest{Volume: "home.fs",
		Server: &api.FileServer{Addr: "127.0.0.1:1"}, Events: []*api.FileEvent{
			{Who: "stranger", Action: "mount", Right: "read", Result: "refused"},
			{Who: "made-up", Right: "administer", Result: "would-refuse"}}})
	if must(t, err); answer.Rules.Mode != "enforce" || len(answer.Rules.Grants) != 3 {
		t.Errorf("the rules: %v", answer.Rules)
	}
	process.Until(t, "the refusal in the audit log", func() bool {
		log := up.Command("audit", "--json")
		return strings.Contains(log, "stranger") && !strings.Contains(log, "made-up")
	})
	unpublish("home/z", "")
	may("b", "home.fs")

	// The role owner is enough for the rest of a claim's life.
	_, err = c.GetCapacity(ctx, &csi.GetCapacityRequest{})
	must(t, err)
	_, err = c.ControllerGetVolumeHealth(ctx, &csi.ControllerGetVolumeHealthRequest{VolumeId: id})
	must(t, err)
	_, err = c.ControllerExpandVolume(ctx,
		&csi.ControllerExpandVolumeRequest{VolumeId: id, CapacityRange: &csi.CapacityRange{RequiredBytes: 64 << 20}})
	must(t, err)
	snapshot, err := c.CreateSnapshot(ctx, &csi.CreateSnapshotRequest{SourceVolumeId: id, Name: "s"})
	must(t, err)
	clone := claim("pvc-3", nil)
	clone.VolumeContentSource = &csi.VolumeContentSource{Type: &csi.VolumeContentSource_Volume{
		Volume: &csi.VolumeContentSource_VolumeSource{VolumeId: id}}}
	created, err = c.CreateVolume(ctx, clone)
	must(t, err)
	may("c", "pvc-3")
	for range 2 {
		_, err = c.DeleteSnapshot(ctx, &csi.DeleteSnapshotRequest{SnapshotId: snapshot.Snapshot.SnapshotId})
		must(t, err)
		_, err = c.DeleteVolume(ctx, &csi.DeleteVolumeRequest{VolumeId: id})
		must(t, err)
	}
	unpublish(id, "c")
	enter(t, up, created.Volume.VolumeId, "a")
	unpublish(created.Volume.VolumeId, "a")
}

func TestPublishingAtAnOlderGateway(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	older := grpc.NewServer()
	var serving sync.WaitGroup
	serving.Go(func() { _ = older.Serve(l) })
	defer serving.Wait()
	defer older.Stop()
	c, r := controllerWith(client.Config{Gateways: []string{l.Addr().String()}}), &api.PublishRequest{Host: "a"}
	must(t, errors.Join(c.grant(t.Context(), r), c.takeBack(t.Context(), r)))
}

// ownerOfClaims returns a client whose token is called csi, and only owns pvc-*.
func ownerOfClaims(t *testing.T, up *process.Role) client.Config {
	up.Command("access", "grant", "csi", "owner", "pvc-*")
	return withToken(t, up, "csi")
}

func withToken(t *testing.T, up *process.Role, name string) client.Config {
	root, err := client.New(client.Config{Gateways: []string{up.API}})
	must(t, err)
	defer root.Close()
	token, err := root.Access.CreateToken(t.Context(), &api.CreateTokenRequest{Name: name, LifetimeSeconds: 1 << 20})
	must(t, err)
	return client.Config{Gateways: []string{up.API}, Token: token.Secret}
}
