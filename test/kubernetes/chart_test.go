package kubernetes

import (
	"bufio"
	"errors"
	"io"
	"os"
	"regexp"
	"strings"
	"testing"

	snapshots "github.com/kubernetes-csi/external-snapshotter/client/v8/apis/volumesnapshot/v1"
	"helm.sh/helm/v4/pkg/chart/common"
	chartutil "helm.sh/helm/v4/pkg/chart/common/util"
	"helm.sh/helm/v4/pkg/chart/v2/lint"
	"helm.sh/helm/v4/pkg/chart/v2/lint/support"
	"helm.sh/helm/v4/pkg/chart/v2/loader"
	"helm.sh/helm/v4/pkg/engine"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/util/yaml"
	"k8s.io/client-go/kubernetes/scheme"

	"firn.io/firn/test/process"
)

// TestMain works in the root of the repository, so that firn is built with its own module's versions.
func TestMain(m *testing.M) {
	if err := errors.Join(os.Chdir("../.."), snapshots.AddToScheme(scheme.Scheme)); err != nil {
		panic(err)
	}
	os.Exit(process.Main(m))
}

const deploy = "deploy/kubernetes/"

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func read(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	must(t, err)
	return string(text)
}

// decode returns the objects of a manifest. Unknown kinds, and fields that are unknown, repeated or of
// the wrong type, fail the test.
func decode(t *testing.T, text string) (all []runtime.Object) {
	t.Helper()
	strict := serializer.NewCodecFactory(scheme.Scheme, serializer.EnableStrict).UniversalDeserializer()
	for documents := yaml.NewYAMLReader(bufio.NewReader(strings.NewReader(text))); ; {
		document, err := documents.Read()
		if errors.Is(err, io.EOF) {
			return all
		}
		must(t, err)
		object, _, err := strict.Decode(document, nil, nil)
		if err != nil {
			t.Fatalf("%v\n%s", err, document)
		}
		all = append(all, object)
	}
}

// examples returns the objects that the manual shows.
func examples(t *testing.T) (all []runtime.Object) {
	t.Helper()
	block := regexp.MustCompile("(?s)```yaml\n(apiVersion.*?)```")
	for _, found := range block.FindAllStringSubmatch(read(t, "docs/guide/howto/kubernetes.md"), -1) {
		all = append(all, decode(t, found[1])...)
	}
	return all
}

// template does what `helm lint --strict` and `helm template` do, and returns the manifests by file name.
func template(t *testing.T, values map[string]any) map[string]string {
	t.Helper()
	version, err := common.ParseKubeVersion("1.29.0") // the oldest that the chart allows
	must(t, err)
	for _, m := range lint.RunAll(deploy+"chart", values, "kube-system", lint.WithKubeVersion(version)).Messages {
		if m.Severity > support.InfoSev {
			t.Error(m)
		}
	}
	chart, err := loader.Load(deploy + "chart")
	must(t, err)
	all, err := chartutil.ToRenderValues(chart, values, common.ReleaseOptions{Name: "firn", Namespace: "kube-system"},
		nil)
	must(t, err)
	files, err := engine.Render(chart, all)
	must(t, err)
	out := map[string]string{}
	for path, text := range files {
		out[strings.TrimPrefix(path, "firn-csi/templates/")] = strings.TrimLeft(text, "\n")
	}
	return out
}

// TestChart: Helm makes the plain manifests of the chart, and valid ones with other values.
func TestChart(t *testing.T) {
	usual := template(t, map[string]any{"snapshots": true})
	other := template(t, map[string]any{"snapshots": true, "driver": "second.firn.io", "storageClass": "second",
		"kubelet": "/var/snap/kubelet", "parameters": map[string]any{"replicas": 3, "encrypted": true},
		"settings": map[string]any{"FIRN_ZONE": "a", "FIRN_INSECURE": false}})
	for _, name := range []string{"driver.yaml", "snapshots.yaml"} {
		if usual[name] != read(t, deploy+name) {
			t.Errorf("%s is not what Helm makes:\n%s", name, usual[name])
		}
		if a, b := len(decode(t, usual[name])), len(decode(t, other[name])); a < 4 || a != b {
			t.Errorf("%s has %d objects, and with other values %d", name, a, b)
		}
	}
}

// TestNodesHaveTheirOwnCredentials: no node's driver gets the controller's secret.
func TestNodesHaveTheirOwnCredentials(t *testing.T) {
	files := template(t, map[string]any{"snapshots": true, "nodeCredentials": "/etc/firn/cluster",
		"controllerNodes": map[string]any{"firn.io/controller": true}})
	controller, node, _ := strings.Cut(files["driver.yaml"], "kind: DaemonSet")
	if strings.Contains(node, "secretName") || !strings.Contains(node, "/etc/firn/cluster") {
		t.Errorf("the nodes:\n%s", node)
	}
	for _, text := range []string{controller, files["snapshots.yaml"]} {
		if !strings.Contains(text, "secretName") || !strings.Contains(text, `firn.io/controller: "true"`) {
			t.Errorf("a controller:\n%s", text)
		}
	}
	decode(t, files["driver.yaml"])
	decode(t, files["snapshots.yaml"])
}

func TestExamples(t *testing.T) {
	if n := len(examples(t)) + len(decode(t, read(t, deploy+"postgres.yaml"))); n < 6 {
		t.Errorf("only %d examples", n)
	}
}
