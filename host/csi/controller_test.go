//go:build e2e || system || long

package csi

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"

	"firn.io/firn/api"
	"firn.io/firn/internal/accept/accepttest"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/testtag"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
	"firn.io/firn/test/process"
)

func claim(name string, parameters map[string]string) *csi.CreateVolumeRequest {
	return &csi.CreateVolumeRequest{Name: name, Parameters: parameters,
		VolumeCapabilities: []*csi.VolumeCapability{writer}, CapacityRange: &csi.CapacityRange{RequiredBytes: 1 << 20}}
}

func copyOf(id, name string, parameters map[string]string) *csi.CreateVolumeRequest {
	r := claim(name, parameters)
	r.VolumeContentSource = &csi.VolumeContentSource{Type: &csi.VolumeContentSource_Volume{
		Volume: &csi.VolumeContentSource_VolumeSource{VolumeId: id}}}
	return r
}

// enter uses a volume as the device of a node does.
func enter(t *testing.T, up *process.Role, id, node string) *client.Conn {
	t.Helper()
	session := wire.Session{Incarnation: 1}
	copy(session.ID[:], node)
	c, err := client.Dial(t.Context(), up.NBD,
		client.Options{Export: id, Session: session, Host: wire.Host{Name: node, Exclusive: true}})
	must(t, err)
	t.Cleanup(func() { c.Abort() })
	return c
}

func put(t *testing.T, c *client.Conn, text string) error {
	return c.Do(t.Context(), &client.Call{Command: wire.CmdWrite, Data: fmt.Appendf(nil, "%-4096s", text)})
}

func TestController(t *testing.T) {
	up := process.Up(t, t.TempDir(), "--log-level", "info")
	d, socket := startDriver(t, up.API)
	d.controller.nbd.Gateways = []string{up.NBD}
	rpc, nodeAPI := csi.NewControllerClient(dial(t, socket)), csi.NewNodeClient(dial(t, socket))
	create := func(t *testing.T, r *csi.CreateVolumeRequest) *csi.Volume {
		t.Helper()
		created, err := rpc.CreateVolume(t.Context(), r)
		must(t, err)
		return created.Volume
	}

	t.Run("a late unpublish spares the next node", func(t *testing.T) {
		id := create(t, claim("moving", nil)).VolumeId
		first := enter(t, up, id, "node-a")
		_, err := rpc.ControllerUnpublishVolume(t.Context(),
			&csi.ControllerUnpublishVolumeRequest{VolumeId: id, NodeId: "node-a"})
		must(t, err)
		next := enter(t, up, id, "node-b")
		// A second controller has looked at the volume before all that.
		second, err := d.controller.remote.Connect("")
		must(t, err)
		defer second.Close()
		_, err = second.Admin.ReleaseVolume(t.Context(), &api.ReleaseVolumeRequest{Name: "moving", Host: "node-a"})
		must(t, err)
		if a, b := put(t, first, "a"), put(t, next, "b"); a == nil || b != nil {
			t.Errorf("node-a writes with %v, and node-b with %v", a, b)
		}
	})

	t.Run("the log tells a clean move from a cut-off", func(t *testing.T) {
		id := create(t, claim("leaving", nil)).VolumeId
		unpublish := func(node string) {
			_, err := rpc.ControllerUnpublishVolume(t.Context(),
				&csi.ControllerUnpublishVolumeRequest{VolumeId: id, NodeId: node})
			must(t, err)
		}
		process.Until(t, "a clean move in the log", func() bool { // the gateway notes a detach in the background
			must(t, enter(t, up, id, "node-clean").Close())
			unpublish("node-clean")
			return strings.Contains(up.Stderr.String(), "released after a clean detach")
		})
		enter(t, up, id, "node-dead").Abort()
		unpublish("node-dead")
		process.Until(t, "a cut-off in the log", func() bool {
			return regexp.MustCompile("cut off, as ordered.*node-dead").MatchString(up.Stderr.String())
		})
	})

	t.Run("a repeated request outlives its source", func(t *testing.T) {
		id := create(t, claim("source", nil)).VolumeId
		clone := create(t, copyOf(id, "survivor", nil)).VolumeId
		create(t, copyOf(id, "sibling", nil)) // so that neither is flattened
		listed := func(want string) {
			t.Helper()
			if out := up.Command("volume", "ls"); !strings.Contains(out, want) || strings.Contains(out, ".removed") {
				t.Errorf("want %q in:\n%s", want, out)
			}
		}
		listed("clone of source")
		_, err := rpc.DeleteVolume(t.Context(), &csi.DeleteVolumeRequest{VolumeId: id})
		must(t, err)
		listed("clone of source (in the trash)")
		if again := create(t, copyOf(id, "survivor", nil)).VolumeId; again != clone {
			t.Errorf("the same request made %s and %s", clone, again)
		}
		_, err = rpc.CreateVolume(t.Context(), copyOf(id, "too-late", nil))
		wantCode(t, err, codes.NotFound, id)
	})

	t.Run("a copy is encrypted like its origin", func(t *testing.T) {
		encrypted := map[string]string{"encrypted": "true"}
		id := create(t, claim("either", nil)).VolumeId
		create(t, copyOf(id, "of-blank", encrypted))
		c := enter(t, up, id, "node-a")
		must(t, put(t, c, "plain"))
		_, err := rpc.CreateVolume(t.Context(), copyOf(id, "copy", encrypted))
		wantCode(t, err, codes.InvalidArgument, "either is not encrypted")
		must(t, put(t, c, "LUKS\xba\xbe"))
		_, err = rpc.CreateVolume(t.Context(), copyOf(id, "copy", nil))
		wantCode(t, err, codes.InvalidArgument, "either is encrypted")
		create(t, copyOf(id, "copy", encrypted))
	})

	t.Run("limits come from the class", func(t *testing.T) {
		has := func(id string, iops, bandwidth int64) {
			t.Helper()
			if v, err := d.controller.find(t.Context(), id); v.GetIopsLimit() != iops || v.BandwidthLimit != bandwidth {
				t.Errorf("%v, %v", v, err)
			}
		}
		id := create(t, claim("limited", map[string]string{"iops": "2000", "bandwidth": "100M"})).VolumeId
		has(id, 2000, 100<<20)
		_, err := rpc.ControllerModifyVolume(t.Context(), &csi.ControllerModifyVolumeRequest{VolumeId: id,
			MutableParameters: map[string]string{"bandwidth": "none"}})
		must(t, err)
		has(id, 2000, 0)
	})

	t.Run("a clone of a volume in use", func(t *testing.T) {
		id := create(t, claim("origin", nil)).VolumeId
		c := enter(t, up, id, "node-a")
		must(t, put(t, c, "before"))
		r := claim(strings.Repeat("x", 128), nil)
		r.VolumeContentSource = &csi.VolumeContentSource{Type: &csi.VolumeContentSource_Volume{
			Volume: &csi.VolumeContentSource_VolumeSource{VolumeId: id}}}
		clone := create(t, r).VolumeId
		must(t, put(t, c, "after"))
		if again := create(t, r).VolumeId; again != clone {
			t.Errorf("the same request made %s and %s", clone, again)
		}
		_, err := rpc.CreateVolume(t.Context(), claim(r.Name, nil))
		wantCode(t, err, codes.AlreadyExists, "origin@")
		up.Settled()
		left, err := rpc.ListSnapshots(t.Context(), &csi.ListSnapshotsRequest{})
		if err != nil || len(left.Entries) > 0 {
			t.Errorf("snapshots are left: %v, %v", left, err)
		}
		copied, p := enter(t, up, clone, "node-b"), make([]byte, 4096)
		must(t, copied.Do(t.Context(), &client.Call{Command: wire.CmdRead, Data: p}))
		if got := strings.TrimSpace(string(p)); got != "before" {
			t.Errorf("the clone has %.20q", got)
		}
		for _, id := range []string{id, clone} {
			_, err = rpc.ControllerUnpublishVolume(t.Context(), &csi.ControllerUnpublishVolumeRequest{VolumeId: id})
			must(t, err)
		}
		for _, id := range []string{clone, id} {
			_, err = rpc.DeleteVolume(t.Context(), &csi.DeleteVolumeRequest{VolumeId: id})
			must(t, err)
		}
	})

	t.Run("a volume is encrypted only as asked", func(t *testing.T) {
		v := create(t, claim("secret", map[string]string{"encrypted": "true"}))
		if v.CapacityBytes != 8<<20 {
			t.Errorf("no room for a header: %v", v)
		}
		stage := &csi.NodeStageVolumeRequest{VolumeId: v.VolumeId, StagingTargetPath: t.TempDir(),
			VolumeCapability: writer, VolumeContext: v.VolumeContext}
		_, err := nodeAPI.NodeStageVolume(t.Context(), stage)
		wantCode(t, err, codes.InvalidArgument, "node-stage-secret-name")
		stage.VolumeContext, stage.Secrets = nil, map[string]string{"key": "k"}
		_, err = nodeAPI.NodeStageVolume(t.Context(), stage)
		wantCode(t, err, codes.InvalidArgument, "would not be encrypted")
		_, err = rpc.CreateVolume(t.Context(), claim("unsure", map[string]string{"encrypted": "yes"}))
		wantCode(t, err, codes.InvalidArgument, `write "true" or "false"`)
	})

	t.Run("capacity by zone", func(t *testing.T) {
		for zone, some := range map[string]bool{"a": true, "b": false} {
			got, err := rpc.GetCapacity(t.Context(), &csi.GetCapacityRequest{
				AccessibleTopology: &csi.Topology{Segments: map[string]string{"csi.firn.io/zone": zone}}})
			if err != nil || (got.AvailableCapacity > 0) != some {
				t.Errorf("zone %s: %v, %v", zone, got, err)
			}
		}
	})
}

// TestHealth: Kubernetes learns which volumes suffer from the loss of a node.
func TestHealth(t *testing.T) {
	dir := t.TempDir()
	_, etcd := process.Etcd(t, filepath.Join(dir, "etcd"))
	var nodes []*process.Role
	for i := 1; i <= 3; i++ {
		nodes = append(nodes, process.Node(t, etcd, i, "--disk", fmt.Sprintf("%s/node%d=2G", dir, i)))
	}
	_, socket := startDriver(t, process.Gateway(t, etcd, dir, "gw1").API)
	rpc := csi.NewControllerClient(dial(t, socket))
	created, err := rpc.CreateVolume(t.Context(), claim("v", map[string]string{"replicas": "3"}))
	must(t, err)
	for lost, want := range []string{"", "ReplicaMissing", "NoMajority"} {
		if lost > 0 {
			nodes[lost].Kill()
		}
		process.Until(t, fmt.Sprintf("the reason %q", want), func() bool {
			one, err := rpc.ControllerGetVolumeHealth(t.Context(),
				&csi.ControllerGetVolumeHealthRequest{VolumeId: created.Volume.VolumeId})
			reasons := ""
			for _, h := range one.GetVolumeHealth().GetHealthStatuses() {
				reasons += h.Reason
			}
			all, errAll := rpc.ControllerListVolumeHealth(t.Context(), &csi.ControllerListVolumeHealthRequest{})
			return err == nil && errAll == nil && reasons == want && len(all.Entries) == min(lost, 1)
		})
	}
}

// TestMissingCertificate: the request is not at fault.
func TestMissingCertificate(t *testing.T) {
	file := filepath.Join(t.TempDir(), "tls.crt")
	_, socket := startDriverWith(t, accepttest.Refusing(t), &certs.Mutual{Cert: file, Key: file, CA: file})
	_, err := csi.NewControllerClient(dial(t, socket)).CreateVolume(t.Context(), claim("v", nil))
	wantCode(t, err, codes.FailedPrecondition, file)
}

// TestManyVolumes: the controller's memory stays small while it serves as many calls at a time as
// Kubernetes' provisioner makes. The long variant has 5,000 volumes.
func TestManyVolumes(t *testing.T) {
	const workers, limitKiB = 100, 100 << 10
	count := 20
	if testtag.Long {
		count = 5000
	}
	dir, err := os.MkdirTemp("", "csi") // a socket's path has at most 107 bytes
	must(t, err)
	defer os.RemoveAll(dir)
	up, socket := process.Up(t, t.TempDir()), filepath.Join(dir, "s")
	controller := process.Launch(t, process.Firn, "csi", "--controller", "--endpoint", "unix://"+socket,
		"--api", up.API, "--timeout", "5m")
	controller.Await(controller.Stderr, "the CSI driver is ready")
	rpc, begin := csi.NewControllerClient(dial(t, socket)), time.Now()
	each := func(n int, call func(i int) error) {
		t.Helper()
		var calls errgroup.Group
		calls.SetLimit(workers)
		for i := range n {
			calls.Go(func() error { return call(i) })
		}
		must(t, calls.Wait())
	}
	ids := make([]string, count)
	each(count, func(i int) error {
		created, err := rpc.CreateVolume(t.Context(), claim(fmt.Sprintf("pvc-%036d", i), nil))
		ids[i] = created.GetVolume().GetVolumeId()
		return err
	})
	took := time.Since(begin)
	each(min(count, 2*workers), func(i int) error {
		if i%2 == 0 {
			_, err := rpc.ControllerPublishVolume(t.Context(),
				&csi.ControllerPublishVolumeRequest{VolumeId: ids[i], NodeId: "node-a", VolumeCapability: writer})
			return err
		}
		all, err := rpc.ListVolumes(t.Context(), &csi.ListVolumesRequest{})
		if err == nil && len(all.Entries) != count {
			err = fmt.Errorf("%d volumes are listed", len(all.Entries))
		}
		return err
	})
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", controller.PID()))
	must(t, err)
	_, line, _ := strings.Cut(string(text), "VmHWM:")
	var peak int
	_, err = fmt.Sscan(line, &peak)
	must(t, err)
	process.Measured(t, "%d volumes were created in %.1f s; the controller's peak memory is %d MiB", count,
		took.Seconds(), peak>>10)
	if peak > limitKiB {
		t.Errorf("the controller took %d MiB", peak>>10)
	}
}
