package kubernetes

import (
	"context"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/kubernetes-csi/csi-lib-utils/metrics"
	sidecar "github.com/kubernetes-csi/external-provisioner/v6/pkg/controller"
	snapshotfake "github.com/kubernetes-csi/external-snapshotter/client/v8/clientset/versioned/fake"
	core "k8s.io/api/core/v1"
	rbac "k8s.io/api/rbac/v1"
	storage "k8s.io/api/storage/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/informers"
	"k8s.io/client-go/kubernetes/fake"
	translation "k8s.io/csi-translation-lib"
	"sigs.k8s.io/sig-storage-lib-external-provisioner/v13/controller"

	"firn.io/firn/test/process"
)

const (
	driver  = "csi.firn.io"
	zoneKey = driver + "/zone"
)

var (
	claims  = core.SchemeGroupVersion.WithResource("persistentvolumeclaims")
	volumes = core.SchemeGroupVersion.WithResource("persistentvolumes")
)

// provision runs Kubernetes' external-provisioner, set up as by its own main function, between a fake API
// server and the driver at socket.
func provision(t *testing.T, api *fake.Clientset, socket string) {
	ctx, cancel := context.WithCancel(context.Background())
	factory := informers.NewSharedInformerFactory(api, 0)
	var running sync.WaitGroup
	t.Cleanup(func() { cancel(); running.Wait(); factory.Shutdown() })
	conn, err := sidecar.Connect(ctx, socket, metrics.NewCSIMetricsManager(driver))
	must(t, err)
	t.Cleanup(func() { conn.Close() })
	must(t, sidecar.Probe(ctx, conn, process.Patience))
	name, err := sidecar.GetDriverName(conn, process.Patience)
	must(t, err)
	plugin, abilities, err := sidecar.GetDriverCapabilities(conn, process.Patience)
	must(t, err)
	c, s := factory.Core().V1(), factory.Storage().V1()
	p := sidecar.NewCSIProvisioner(api, process.Patience, "test", "pvc", -1, conn, snapshotfake.NewSimpleClientset(),
		name, plugin, abilities, "", false, true, translation.New(), s.StorageClasses().Lister(),
		s.CSINodes().Lister(), c.Nodes().Lister(), c.PersistentVolumeClaims().Lister(), s.VolumeAttachments().Lister(),
		nil, false, "ext4", nil, false, true, sidecar.NewInMemoryStore())
	loop := controller.NewProvisionController(ctx, api, name, p, controller.LeaderElection(false),
		controller.ClaimsInformer(c.PersistentVolumeClaims().Informer()))
	factory.Start(ctx.Done())
	factory.WaitForCacheSync(ctx.Done())
	running.Go(func() { loop.Run(ctx) })
}

// bind does the part of Kubernetes' own controller. It hands a claim to the provisioner, and binds it to the
// volume that comes of it. It uses the tracker, so that only the provisioner's calls are recorded.
func bind(t *testing.T, api *fake.Clientset, claim *core.PersistentVolumeClaim) *core.PersistentVolume {
	t.Helper()
	claim.Namespace, claim.UID = "default", types.UID("uid-of-"+claim.Name)
	claim.Annotations = map[string]string{"volume.kubernetes.io/storage-provisioner": driver}
	must(t, api.Tracker().Add(claim))
	var volume *core.PersistentVolume
	process.Until(t, "a volume for claim "+claim.Name, func() bool {
		found, err := api.Tracker().Get(volumes, "", "pvc-"+string(claim.UID))
		volume, _ = found.(*core.PersistentVolume)
		return err == nil
	})
	claim.Spec.VolumeName, claim.Status.Phase, volume.Status.Phase = volume.Name, core.ClaimBound, core.VolumeBound
	must(t, api.Tracker().Update(volumes, volume, ""))
	must(t, api.Tracker().Update(claims, claim, claim.Namespace))
	return volume
}

// TestProvisioner: claims of the manual become volumes of a real cluster and go again, with no other rights
// than the manifests give.
func TestProvisioner(t *testing.T) {
	dir, err := os.MkdirTemp("", "csi") // a socket's path has at most 107 bytes
	must(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	up, socket := process.Up(t, t.TempDir()), filepath.Join(dir, "s")
	process.Launch(t, process.Firn, "csi", "--controller", "--endpoint", "unix://"+socket, "--api", up.API,
		"--zone", "a")
	node := meta.ObjectMeta{Name: "node-a", Labels: map[string]string{zoneKey: "a"}}
	objects := []runtime.Object{&core.Node{ObjectMeta: node}, &storage.CSINode{ObjectMeta: node,
		Spec: storage.CSINodeSpec{Drivers: []storage.CSINodeDriver{
			{Name: driver, NodeID: node.Name, TopologyKeys: []string{zoneKey}}}}}}
	var rules []rbac.PolicyRule
	for _, object := range append(decode(t, read(t, deploy+"driver.yaml")), examples(t)...) {
		switch o := object.(type) {
		case *storage.StorageClass:
			o.ReclaimPolicy = new(core.PersistentVolumeReclaimDelete) // an API server's default
			objects = append(objects, o)
		case *rbac.ClusterRole:
			rules = append(rules, o.Rules...)
		}
	}
	api := fake.NewSimpleClientset(objects...)
	provision(t, api, socket)

	postgres := decode(t, read(t, deploy+"postgres.yaml"))[0].(*core.PersistentVolumeClaim)
	first := bind(t, api, postgres.DeepCopy())
	where := first.Spec.NodeAffinity.Required.NodeSelectorTerms[0].MatchExpressions[0]
	if !first.Spec.Capacity.Storage().Equal(resource.MustParse("20Gi")) || first.Spec.CSI.FSType != "ext4" ||
		where.Key != zoneKey || where.Values[0] != "a" {
		t.Errorf("the volume of the example: %v", first)
	}

	secret := postgres.DeepCopy()
	secret.Name, secret.Spec.StorageClassName = "secret", new("firn-encrypted")
	encrypted := bind(t, api, secret)
	if v := encrypted.Spec.CSI; v.VolumeAttributes["encrypted"] != "true" || v.NodeStageSecretRef == nil ||
		v.NodeStageSecretRef.Name != "firn-key" {
		t.Errorf("a node would not encrypt %v", v)
	}

	copied := postgres.DeepCopy()
	copied.Name = "copy"
	copied.Spec.DataSource = &core.TypedLocalObjectReference{Kind: "PersistentVolumeClaim", Name: postgres.Name}
	clone := bind(t, api, copied)
	if out := up.Command("volume", "show", clone.Name); !strings.Contains(out, first.Name+"@") {
		t.Errorf("the copy is no clone:\n%s", out)
	}

	for _, volume := range []*core.PersistentVolume{clone, encrypted, first} {
		volume.Status.Phase = core.VolumeReleased
		must(t, api.Tracker().Update(volumes, volume, ""))
		process.Until(t, "the end of "+volume.Name, func() bool {
			_, err := api.Tracker().Get(volumes, "", volume.Name)
			return err != nil
		})
	}
	if out := up.Command("volume", "ls"); strings.Contains(out, "pvc-") {
		t.Errorf("volumes are left:\n%s", out)
	}

	for _, call := range api.Actions() {
		what := path.Join(call.GetResource().Resource, call.GetSubresource())
		if !slices.ContainsFunc(rules, func(r rbac.PolicyRule) bool {
			return slices.Contains(r.APIGroups, call.GetResource().Group) && slices.Contains(r.Resources, what) &&
				slices.Contains(r.Verbs, call.GetVerb())
		}) {
			t.Errorf("the ClusterRole does not allow the provisioner to %s %s", call.GetVerb(), what)
		}
	}
}
