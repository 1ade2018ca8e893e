//go:build suites

package kubelab

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// system is the namespace of the chart's release.
const system = "kube-system"

var chart = filepath.Join(top, "deploy/kubernetes/chart")

func helm(t *testing.T, args ...string) string {
	t.Helper()
	return process.Run(t, "helm", args...)
}

// standard starts a Firn with three nodes and no TLS, and installs the driver for it.
func standard(t *testing.T) *process.Role {
	t.Helper()
	firn := process.Serve(t, "up", "--json", "--nodes", "3", "--data", lab+"/firn", "--capacity", "8G", "--ssd-size", "0",
		"--memory", "64M", "--api", hostIP+":7400", "--nbd", hostIP+":10809", "--http", "", "--insecure",
		"--log-level", "info")
	install(t, chart, `{snapshots: true, groupSnapshots: true,
		settings: {FIRN_API: "`+hostIP+`:7400", FIRN_GATEWAY: "`+hostIP+`:10809"}}`)
	return firn
}

// releaseArgs returns Helm's arguments for a release, with the lab's defaults below the values.
func releaseArgs(t *testing.T, verb, chart, values string) []string {
	t.Helper()
	defaults := `{image: "` + firnImage + `", controllerNodes: {lab/kind: container}, driverNodes: {lab/kind: guest}}`
	return []string{verb, "firn", chart, "-n", system, "-f", yamlFile(t, defaults), "-f", yamlFile(t, values)}
}

// install replaces whatever is installed, and waits until the driver works. The release stays after the
// test, and the next test that wants the same one uses it.
func install(t *testing.T, chart, values string) {
	t.Helper()
	wanted := values + firnImage + process.Run(t, "find", chart, "-type", "f", "-exec", "sha256sum", "{}", "+")
	if last, _ := os.ReadFile(lab + "/installed"); string(last) != wanted+releaseID(t) {
		uninstall(t)
		helm(t, releaseArgs(t, "install", chart, values)...)
		if err := os.WriteFile(lab+"/installed", []byte(wanted+releaseID(t)), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	awaitRollout(t)
}

// releaseID changes whenever Helm changes the release. It is "" if there is none.
func releaseID(t *testing.T) string {
	t.Helper()
	return kubectl(t, "-n", system, "get", "secrets", "-l", "owner=helm,name=firn", "-o",
		"jsonpath={.items[*].metadata.uid}")
}

func upgrade(t *testing.T, chart, values string) {
	t.Helper()
	helm(t, releaseArgs(t, "upgrade", chart, values)...)
	awaitRollout(t)
}

// uninstall removes the release, if there is one, and waits until its pods are gone.
func uninstall(t *testing.T) {
	t.Helper()
	helm(t, "uninstall", "firn", "-n", system, "--ignore-not-found")
	until(t, "the chart's pods to end", func() bool {
		return !slices.ContainsFunc(systemObjects(t, "api/v1", "pods"), func(p systemObject) bool {
			return len(p.Metadata.OwnerReferences) > 0
		})
	})
}

// systemObject has the fields of pods, Deployments and DaemonSets that tell whether a rollout has ended.
type systemObject struct {
	Metadata struct {
		Name, DeletionTimestamp string
		Generation              int
		OwnerReferences         []struct{}
	}
	Spec struct {
		NodeName       string
		Replicas       int
		UpdateStrategy struct{ Type string }
	}
	Status struct {
		ObservedGeneration                                          int
		Replicas, UpdatedReplicas, ReadyReplicas                    int
		DesiredNumberScheduled, UpdatedNumberScheduled, NumberReady int
	}
}

func systemObjects(t *testing.T, group, kind string) []systemObject {
	t.Helper()
	var list struct{ Items []systemObject }
	if err := readAPI("/"+group+"/namespaces/"+system+"/"+kind, &list); err != nil {
		t.Fatal(err)
	}
	return list.Items
}

func (o systemObject) rolling() bool {
	s, replicas := o.Status, o.Spec.Replicas
	return s.ObservedGeneration != o.Metadata.Generation ||
		s.Replicas != replicas || s.UpdatedReplicas != replicas || s.ReadyReplicas != replicas ||
		s.NumberReady != s.DesiredNumberScheduled ||
		s.UpdatedNumberScheduled != s.DesiredNumberScheduled && o.Spec.UpdateStrategy.Type != "OnDelete"
}

// awaitRollout waits until the chart's pods are ready, and the kubelets know the driver.
func awaitRollout(t *testing.T) {
	t.Helper()
	defer saveLogs(t)
	unregistered := func(p systemObject) bool {
		if !strings.HasPrefix(p.Metadata.Name, "firn-csi-node-") || !strings.HasPrefix(p.Spec.NodeName, "guest") {
			return false
		}
		var node struct{ Spec struct{ Drivers []struct{} } }
		err := readAPI("/apis/storage.k8s.io/v1/csinodes/"+p.Spec.NodeName, &node)
		return err != nil || len(node.Spec.Drivers) == 0 || p.Metadata.DeletionTimestamp != ""
	}
	until(t, "the chart's pods to be ready", func() bool {
		return !slices.ContainsFunc(systemObjects(t, "apis/apps/v1", "deployments"), systemObject.rolling) &&
			!slices.ContainsFunc(systemObjects(t, "apis/apps/v1", "daemonsets"), systemObject.rolling) &&
			!slices.ContainsFunc(systemObjects(t, "api/v1", "pods"), unregistered)
	})
}
