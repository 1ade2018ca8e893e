package cli

import (
	"bytes"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"gopkg.in/yaml.v3"

	"firn.io/firn/cmd/firn/term"
)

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
		Name, Image   string
		Args          []string
		VolumeMounts  []struct{ Name, MountPath string } `yaml:"volumeMounts"`
		Resources     struct{ Requests map[string]string }
		LivenessProbe any `yaml:"livenessProbe"`
	}
	HostNetwork bool `yaml:"hostNetwork"`
	Token       any  `yaml:"automountServiceAccountToken"`
	Volumes     []struct{ Name string }
}

// TestManifests: the driver has the flags that the plain manifests give it. test/kubernetes compares
// those with the chart.
func TestManifests(t *testing.T) {
	command := CSI(&term.Remote{Console: &term.Console{}}, "")
	for _, name := range []string{"driver.yaml", "snapshots.yaml"} {
		text, err := os.ReadFile(filepath.Join(deploy, name))
		if err != nil {
			t.Fatal(err)
		}
		objects := 0
		for d := yaml.NewDecoder(bytes.NewReader(text)); ; objects++ {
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
}

func checkPod(t *testing.T, name string, p pod) {
	t.Helper()
	if p.HostNetwork && p.Token != false {
		t.Errorf("%s gives each node a token for the API server", name)
	}
	for _, c := range p.Containers {
		if c.Name == "firn" {
			command, args, err := CSI(&term.Remote{Console: &term.Console{}}, "").Find(c.Args[1:])
			err = errors.Join(err, command.ParseFlags(args), command.ValidateArgs(command.Flags().Args()))
			if err != nil || c.Args[0] != "csi" {
				t.Errorf("%s: firn %v: %v", name, c.Args, err)
			}
		}
		if len(c.Resources.Requests) != 2 {
			t.Errorf("%s: container %s requests %v, want CPU and memory", name, c.Name, c.Resources.Requests)
		}
		if c.Name != "firn" && c.LivenessProbe == nil {
			t.Errorf("%s: sidecar %s has no probe", name, c.Name)
		}
		for _, m := range c.VolumeMounts {
			if !slices.ContainsFunc(p.Volumes, func(v struct{ Name string }) bool { return v.Name == m.Name }) {
				t.Errorf("%s: container %s mounts %s, which is no volume of the pod", name, c.Name, m.Name)
			}
		}
	}
}
