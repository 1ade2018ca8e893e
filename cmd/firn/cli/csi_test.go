package cli

import (
	"bytes"
	"errors"
	"flag"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"text/template"

	"github.com/spf13/pflag"
	"gopkg.in/yaml.v3"

	"firn.io/firn/cmd/firn/console"
)

var writeManifests = flag.Bool("write-manifests", false, "write the manifests that the chart makes to deploy/kubernetes")

const deploy = "../../../deploy/kubernetes"

// manifest is what the test looks at in an object of Kubernetes.
type manifest struct {
	APIVersion string `yaml:"apiVersion"`
	Kind       string
	Metadata   struct{ Name, Namespace string }
	Data       map[string]string
	Spec       struct {
		Template struct{ Spec pod }
	}
}

type pod struct {
	Containers []struct {
		Name, Image  string
		Args         []string
		VolumeMounts []struct{ Name, MountPath string } `yaml:"volumeMounts"`
	}
	Volumes []struct{ Name string }
}

// render makes a template of the chart a manifest. The templates use nothing of Helm but quote.
func render(t *testing.T, name string, change func(values map[string]any)) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(deploy, "chart/values.yaml"))
	if err != nil {
		t.Fatal(err)
	}
	values := map[string]any{}
	if err := yaml.Unmarshal(text, &values); err != nil {
		t.Fatal(err)
	}
	change(values)
	page, err := template.New(name).Funcs(template.FuncMap{"quote": strconv.Quote}).Option("missingkey=error").
		ParseFiles(filepath.Join(deploy, "chart/templates", name))
	if err != nil {
		t.Fatal(err)
	}
	var out bytes.Buffer
	if err := page.Execute(&out, map[string]any{"Values": values, "Release": map[string]string{"Namespace": "kube-system"}}); err != nil {
		t.Fatal(err)
	}
	return strings.TrimLeft(out.String(), "\n")
}

// TestManifests: the plain manifests are what the chart makes of its values, and the driver has the flags
// that they give it.
func TestManifests(t *testing.T) {
	command := CSI(&console.Remote{Console: &console.Console{}}, "")
	for _, name := range []string{"driver.yaml", "snapshots.yaml"} {
		text := render(t, name, func(values map[string]any) { values["snapshots"] = true })
		path := filepath.Join(deploy, name)
		if *writeManifests {
			if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
				t.Fatal(err)
			}
		}
		if plain, err := os.ReadFile(path); err != nil || string(plain) != text {
			t.Errorf("%s is not what the chart makes (%v): run `go test ./cmd/firn/cli -run TestManifests -write-manifests`",
				path, err)
		}
		objects := 0
		for d := yaml.NewDecoder(strings.NewReader(text)); ; objects++ {
			var m manifest
			if err := d.Decode(&m); errors.Is(err, io.EOF) {
				break
			} else if err != nil {
				t.Fatalf("%s: %v", name, err)
			}
			if m.APIVersion == "" || m.Kind == "" || m.Metadata.Name == "" {
				t.Errorf("%s: an object is incomplete: %+v", name, m)
			}
			for key := range m.Data {
				flag := strings.ToLower(strings.ReplaceAll(strings.TrimPrefix(key, "FIRN_"), "_", "-"))
				if command.Flag(flag) == nil {
					t.Errorf("%s sets %s, and the driver has no flag --%s", name, key, flag)
				}
			}
			checkPod(t, m.Metadata.Name, m.Spec.Template.Spec)
		}
		if objects < 4 {
			t.Errorf("%s has only %d objects", name, objects)
		}
	}
	if text := render(t, "snapshots.yaml", func(map[string]any) {}); text != "" {
		t.Errorf("snapshots are made although nobody wants them:\n%s", text)
	}
}

func checkPod(t *testing.T, name string, p pod) {
	t.Helper()
	for _, c := range p.Containers {
		if c.Name == "firn" {
			command := CSI(&console.Remote{Console: &console.Console{}}, "")
			if err := command.ParseFlags(c.Args[1:]); err != nil || c.Args[0] != "csi" {
				t.Errorf("%s: firn %v: %v", name, c.Args, err)
			}
			given := 0
			command.Flags().Visit(func(*pflag.Flag) { given++ })
			if given != 3 {
				t.Errorf("%s: %d flags are given", name, given)
			}
		}
		for _, m := range c.VolumeMounts {
			if !slices.ContainsFunc(p.Volumes, func(v struct{ Name string }) bool { return v.Name == m.Name }) {
				t.Errorf("%s: container %s mounts %s, which is no volume of the pod", name, c.Name, m.Name)
			}
		}
	}
}
