//go:build e2e || system || long

package csi

import (
	"testing"

	"github.com/container-storage-interface/spec/lib/go/csi"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/accept/accepttest"
	"firn.io/firn/internal/block"
	"firn.io/firn/test/process"
)

func TestNodesRegister(t *testing.T) {
	up, ctx := process.Up(t, t.TempDir(), "--nbd-connections", "500"), t.Context()
	owner, ofA := ownerOfClaims(t, up), withToken(t, up, "a")
	c := controllerWith(owner)
	c.registeredOnly = true
	node := func(cfg client.Config, host, name string) *nodeService {
		other := controllerWith(cfg)
		self, err := newRegistration(other.remote, Config{NodeName: name}, other.log)
		must(t, err)
		self.request.Host = host
		return &nodeService{driver: other.driver, self: self,
			host: newFakeHost(func(string) (int64, error) { return 1, nil })}
	}
	takes := func(n *nodeService, volumes int64) {
		t.Helper()
		info, err := n.NodeGetInfo(ctx, nil)
		if must(t, err); info.NodeId != n.self.request.Host || info.MaxVolumesPerNode != volumes {
			t.Errorf("%v; want %d volumes", info, volumes)
		}
	}
	created, err := c.CreateVolume(ctx, claim("pvc-1", nil))
	must(t, err)
	id := created.Volume.VolumeId
	publish := func(host string) error { return c.grant(ctx, &api.PublishRequest{Volume: id, Host: host}) }

	must(t, publish("older"))
	a := node(ofA, "a", "first") // it has no role
	takes(a, 500)
	must(t, publish("also-older"))
	must(t, c.takeBack(ctx, &api.PublishRequest{Volume: id}))
	must(t, publish("a"))
	if node(ofA, "b", "second").self.renew(ctx) {
		t.Error("a node has registered another's name")
	}
	wantKind(t, publish("b"), block.NotFound, `no node "b" has registered`)
	takes(node(owner, "b", "second"), 500)
	must(t, publish("b"))
	takes(node(client.Config{Gateways: []string{accepttest.Refusing(t)}}, "far", "far"), 0)
	takes(node(ofA, "a", ""), 0) // older manifests give no name
	c.registeredOnly = false
	must(t, publish("far"))
	for limit, want := range map[int64]int64{7: 7, -1: 0} {
		a.self.limit = limit
		takes(a, want)
	}

	const cause = `another node, "first", has the host name "a"`
	twin := node(ofA, "a", "twin")
	_, err = twin.NodeGetInfo(ctx, nil)
	wantKind(t, err, block.Busy, cause)
	_, err = twin.NodeStageVolume(ctx,
		&csi.NodeStageVolumeRequest{VolumeId: id, StagingTargetPath: t.TempDir(), VolumeCapability: writer})
	wantKind(t, err, block.Busy, cause)
	_, err = twin.host.Attach(ctx, id, nil) // as by an older driver
	must(t, err)
	takes(twin, 0)
}
