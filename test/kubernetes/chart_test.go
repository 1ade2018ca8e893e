//go:build suites

package kubernetes

import (
	"flag"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

var (
	helm    = flag.String("helm", "", "the program helm (default: build it from programs/)")
	rewrite = flag.Bool("rewrite", false, "write the plain manifests to deploy/kubernetes")
)

const (
	deploy = "../../deploy/kubernetes/"
	chart  = deploy + "chart"
	image  = "--set=image=registry.example.com/firn-csi:1"
	three  = "servers.enabled=true,servers.nodes={a,b,c}"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// tryHelm runs Helm for the oldest Kubernetes that the chart allows.
func tryHelm(t *testing.T, args ...string) process.Result {
	t.Helper()
	if *helm == "" {
		// With the flags of `make test-kubernetes`, so that the two share Go's cache.
		*helm = strings.TrimSpace(process.Run(t, "env", "GOFLAGS=-trimpath '-gcflags=all=-l -dwarf=false'",
			"go", "-C", "programs", "tool", "-n", "helm"))
	}
	return process.Try(t, *helm, append(args, "--namespace=kube-system", "--kube-version=1.29.0")...)
}

// objects are what a chart makes, each with a first line that names its template.
type objects []string

func render(t *testing.T, dir string, set ...string) objects {
	t.Helper()
	values := "--set=" + strings.Join(set, ",")
	if r := tryHelm(t, "lint", "--strict", dir, image, values); r.Exit != 0 {
		t.Fatal(r.Stdout, r.Stderr)
	}
	r := tryHelm(t, "template", "firn", dir, image, values)
	if r.Exit != 0 {
		t.Fatal(r.Stderr)
	}
	return strings.Split(r.Stdout, "---\n")[1:]
}

// get returns the object KIND/NAME, or "".
func (all objects) get(object string) string {
	kind, name, _ := strings.Cut(object, "/")
	for _, text := range all {
		if strings.Contains(text, "\nkind: "+kind+"\nmetadata:\n  name: "+name+"\n") {
			return text
		}
	}
	return ""
}

func TestPlainManifests(t *testing.T) {
	const made = "# Made from the chart by `go test -tags suites ./test/kubernetes -rewrite`.\n"
	files := map[string]string{
		"driver.yaml": "# The driver for Kubernetes.\n" + made,
		"snapshots.yaml": "# Snapshots, for a cluster with the CustomResourceDefinitions and the controller of\n" +
			"# kubernetes-csi/external-snapshotter.\n" + made,
	}
	for _, object := range render(t, chart, "snapshots=true") {
		source, text, _ := strings.Cut(object, "\n")
		name := "driver.yaml"
		if strings.HasSuffix(source, "/snapshots.yaml") {
			name = "snapshots.yaml"
		}
		files[name] += strings.TrimSpace(text) + "\n---\n"
	}
	for name, text := range files {
		text = strings.TrimSuffix(text, "---\n")
		if *rewrite {
			must(t, os.WriteFile(deploy+name, []byte(text), 0o644))
		}
		plain, err := os.ReadFile(deploy + name)
		must(t, err)
		if string(plain) != text {
			t.Errorf("%s is not what the chart makes: run this test with -rewrite", name)
		}
	}
}

func TestValues(t *testing.T) {
	const (
		class      = "StorageClass/firn"
		controller = "Deployment/firn-csi-controller"
		snapshots  = "Deployment/firn-csi-snapshots"
		server     = "Deployment/firn-server"
		node       = "DaemonSet/firn-csi-node"
		keeper     = "DaemonSet/firn-csi-keeper"
	)
	// An object must have each text, and lack each one that begins with "!".
	for set, wants := range map[string]map[string][]string{
		"": {snapshots: {"!kind"}, server: {"!kind"}, class: {"!parameters", "!is-default"},
			node: {"FIRN_EXTERNAL_KEEPER"}, keeper: {"OnDelete", "!Probe"}},
		"keeper.enabled=false": {node: {"--node", "!FIRN_EXTERNAL_KEEPER"}, keeper: {"!kind"}},
		"snapshots=true": {snapshots: {"CSIVolumeGroupSnapshot=false"},
			"ClusterRole/firn-csi-snapshots": {"volumesnapshot", "!groupsnapshot"}},
		"snapshots=true,groupSnapshots=true": {snapshots: {"CSIVolumeGroupSnapshot=true"},
			"VolumeGroupSnapshotClass/firn": {"csi.firn.io"}},
		"parameters.iops=2000000,parameters.encrypted=true,defaultClass=true,reclaimPolicy=Retain": {
			class: {`iops: "2000000"`, `encrypted: "true"`, `is-default-class: "true"`, "Retain"}},
		"snapshots=true,nodeCredentials=/etc/firn/cluster,controllerNodes.trusted=true": {
			node: {"/etc/firn/cluster", "!secretName"}, keeper: {"/etc/firn/cluster", "!secretName"},
			controller: {"firn-csi-tls", `trusted: "true"`}, snapshots: {"firn-csi-tls", `trusted: "true"`}},
		three: {class: {`replicas: "3"`}, "ConfigMap/firn-csi": {"FIRN_PROFILE", "!INSECURE", "!example.com"},
			server:     {"replicas: 3", "--initial-servers=3", "!insecure"},
			controller: {"firn-join-controller", "!firn-join-server"},
			node:       {"firn-join-node", "!firn-join-controller", "!firn-join-server"}, keeper: {"!firn-join"}},
		three + ",servers.createSecrets=false,parameters.replicas=1": {class: {`replicas: "1"`},
			"Secret/firn-join-server": {"!kind"}},
		three + ",servers.folders={/mnt/x=5G},servers.devices.b={/dev/y}": {
			"ConfigMap/firn-server": {`a.yaml: "disk:\n- /mnt/x=5G"`, `b.yaml: "disk:\n- /mnt/x=5G\n- /dev/y"`},
			server:                  {`{path: "/mnt/x", type: Directory}`, "mountPath: /dev"}},
	} {
		all := render(t, chart, set)
		for object, texts := range wants {
			for _, want := range texts {
				if text, lacks := strings.CutPrefix(want, "!"); strings.Contains(all.get(object), text) == lacks {
					t.Errorf("with %q, %s fails %q:\n%s", set, object, want, all.get(object))
				}
			}
		}
	}
}

// TestWhatRestarts: a change restarts the pods that read it, and no others.
func TestWhatRestarts(t *testing.T) {
	workload := regexp.MustCompile(`kind: (?:Deployment|DaemonSet)\nmetadata:\n  name: firn-(.*)`)
	before := render(t, chart, three, "snapshots=true")
	for change, want := range map[string]string{
		"settings.FIRN_LOG_LEVEL=debug":   "csi-controller csi-node csi-snapshots",
		"servers.settings.FIRN_MEMORY=1G": "server",
		"servers.devices.a={/dev/x}":      "server",
		"servers.image=other":             "server",
		"servers.nodes={c,b,a}":           "",
		"console.type=NodePort":           "",
	} {
		var changed []string
		for _, text := range render(t, chart, three, "snapshots=true", change) {
			if m := workload.FindStringSubmatch(text); m != nil && !slices.Contains(before, text) {
				changed = append(changed, m[1])
			}
		}
		slices.Sort(changed)
		if got := strings.Join(changed, " "); got != want {
			t.Errorf("%s restarts %q, want %q", change, got, want)
		}
	}
}

func TestBadValues(t *testing.T) {
	for set, want := range map[string]string{
		"servers.enabled=true":               "name three or more nodes",
		"servers.nodes={a,b,c}":              "also set servers.enabled",
		"image=":                             "image is not set",
		"servers.enable=true":                "'enable' not allowed",
		"groupSnapshots=true":                "also set snapshots",
		"resources.keeper.limits.memory=1Gi": "remove resources.keeper.limits.memory",
		"keeper.enabled=false,resources.node.limits.memory=1Gi": "remove resources.node.limits.memory",
		three + ",servers.nodes={a}":                            "lower parameters.replicas",
		three + ",servers.nodes={a,b}":                          "no majority",
		three + ",servers.nodes={a,b,b}":                        "/servers/nodes",
		three + ",parameters.replicas=5":                        "name more nodes",
		three + ",servers.data=data":                            "/servers/data",
		three + ",servers.devices.a={/mnt/x}":                   "/servers/devices/a",
		three + ",servers.devices.d={/dev/x}":                   "not in servers.nodes",
		three + ",nodeCredentials=/etc/firn":                    "remove nodeCredentials",
	} {
		if r := tryHelm(t, "template", chart, image, "--set", set); r.Exit == 0 ||
			!strings.Contains(r.Stderr, want) {
			t.Errorf("%s: exit %d, %q; want %q", set, r.Exit, r.Stderr, want)
		}
	}
}

// TestReusedValues: `helm upgrade --reuse-values` gives the templates the defaults of the older chart.
func TestReusedValues(t *testing.T) {
	dir := t.TempDir()
	must(t, os.CopyFS(dir, os.DirFS(chart)))
	old := process.Run(t, "git", "show", "b4fa68ff:deploy/kubernetes/chart/values.yaml")
	must(t, os.WriteFile(filepath.Join(dir, "values.yaml"), []byte(old), 0o644))
	all := render(t, dir, "snapshots=true")
	if class := all.get("StorageClass/firn"); class != render(t, chart).get("StorageClass/firn") {
		t.Errorf("Kubernetes would refuse to change the class to\n%s", class)
	}
	if !strings.Contains(all.get("Deployment/firn-csi-controller"), "replicas: 2") ||
		strings.Contains(all.get("DaemonSet/firn-csi-node"), "FIRN_EXTERNAL_KEEPER") {
		t.Errorf("the driver is not as before:\n%s", all)
	}
}
