//go:build suites

package kubelab

import (
	"encoding/json"
	"os"
	"path"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// externalSelection has regular expressions for the names of Kubernetes' tests. The lanes run side by side,
// since each test mostly waits. docs/reference/kubernetes.md lists the selection.
var externalSelection = [][]string{{
	`Dynamic PV \(xfs\).* volumes should store data`,
	`Dynamic PV \(default fs\).* provisioning should provision storage with mount options`,
	`Dynamic PV \(default fs\).* subPath should support existing single file`,
	`volumeLimits should verify that all csinodes have volume limits`,
	`Dynamic PV \(default fs\).* should not allow expansion of pvcs without`,
}, {
	`Dynamic PV \(block volmode\).* provisioning should provision storage with pvc data source( \[|$)`,
	`Dynamic PV \(default fs\).* should resize volume when PVC is edited while pod is using it`,
	`Dynamic PV \(default fs\).* should modify volume with no VAC`,
	`should block a second pod from using an in-use ReadWriteOncePod`,
}, {
	`Pre-provisioned Snapshot \(delete policy\).* after modifying source data`,
	`Generic Ephemeral-volume \(default fs\) \(late-binding\).* should create read-only inline`,
	`Dynamic PV \(block volmode\).* should fail to use a volume in a pod with mismatched mode`,
}}

const externalDriver = `
StorageClass: {FromExistingClassName: firn}
SnapshotClass: {FromExistingClassName: firn}
GroupSnapshotClass: {FromExistingClassName: firn}
VolumeAttributesClass: {FromExistingClassName: external}
NodeSelectors: {lab/kind: guest}
Timeouts: {PodStart: 8m, PodStartShort: 8m, PodDelete: 8m}
DriverInfo:
  Name: csi.firn.io
  SupportedSizeRange: {Min: 320Mi}
  SupportedFsType: {ext3: {}, ext4: {}, xfs: {}}
  SupportedMountOption: {noatime: {}}
  Capabilities: {persistence: true, block: true, fsGroup: true, exec: true, multipods: true, readWriteOncePod: true,
    snapshotDataSource: true, pvcDataSource: true, groupSnapshot: true, controllerExpansion: true,
    nodeExpansion: true, volumeLimits: true}
`

// The tests repeat the deletionPolicy of a VolumeGroupSnapshotClass among its parameters. The driver refuses it
// there, where it would have no effect, so dropPolicyParameter makes the API server remove it.
const dropPolicyParameter = `
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata: {name: external}
spec:
  reinvocationPolicy: Never
  matchConstraints:
    resourceRules:
      - {apiGroups: [groupsnapshot.storage.k8s.io], apiVersions: ["*"], operations: [CREATE],
         resources: [volumegroupsnapshotclasses]}
  matchConditions: [{name: has-it, expression: 'object.?parameters.?deletionPolicy.hasValue()'}]
  mutations:
    - patchType: JSONPatch
      jsonPatch: {expression: '[JSONPatch{op: "remove", path: "/parameters/deletionPolicy"}]'}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata: {name: external}
spec: {policyName: external}
`

// TestExternalStorage runs Kubernetes' own tests for storage drivers. The variable FOCUS replaces the selection
// with a regular expression; each further line of it is another lane.
func TestExternalStorage(t *testing.T) {
	storage := program(t, "./storage")
	addExternalImages(t, storage)
	standard(t)
	apply(t, `{apiVersion: storage.k8s.io/v1, kind: VolumeAttributesClass, metadata: {name: external},
		driverName: csi.firn.io, parameters: {iops: "5000"}}`)
	apply(t, dropPolicyParameter)
	// Some tests ignore NodeSelectors.
	kubectl(t, "cordon", "-l", "lab/kind=container")
	t.Cleanup(func() {
		saveLogs(t)
		kubectl(t, "uncordon", "-l", "lab/kind=container")
	})

	lanes := externalSelection
	if focus := os.Getenv("FOCUS"); focus != "" {
		lanes = nil
		for line := range strings.Lines(focus) {
			lanes = append(lanes, []string{strings.TrimSpace(line)})
		}
	}
	running, reports := make([]*process.Process, len(lanes)), make([]string, len(lanes))
	for i, lane := range lanes {
		reports[i] = t.TempDir() + "/report.json"
		// The program also has tests of nodes and networks. Disruptive tests need SSH to the nodes.
		running[i] = process.Launch(t, storage, "-storage.testdriver", yamlFile(t, externalDriver),
			"-ginkgo.focus", "External Storage.*("+strings.Join(lane, "|")+")", "-ginkgo.skip", `\[Disruptive\]`,
			"-ginkgo.no-color", "-ginkgo.json-report", reports[i])
	}
	total := 0
	for i, lane := range lanes {
		<-running[i].Ended()
		passed := passedSpecs(t, reports[i])
		if passed < len(lane) {
			t.Errorf("only %d tests have passed of %q", passed, lane)
		}
		total += passed
	}
	process.Measured(t, "%d of Kubernetes' storage tests have passed", total)
}

// addExternalImages makes stand-ins for the tests' images. Of all but agnhost, they use only the shell's tools.
func addExternalImages(t *testing.T, storage string) {
	agnhost := program(t, "./agnhost")
	for image := range strings.FieldsSeq(process.Run(t, storage, "-list-images")) {
		switch name, _, _ := strings.Cut(path.Base(image), ":"); name {
		case "busybox", "nginx", "pause":
			aliasImage(t, image, busybox)
		case "glibc-dns-testing": // needs GNU's dd
			aliasImage(t, image, driverImage(t, process.Firn))
		case "agnhost":
			if err := addScratchImage(image, `"Entrypoint": ["/agnhost"], "Cmd": ["pause"]`, `cp "$0" .
				install -D '`+lab+`/root/usr/bin/busybox' bin/busybox; chroot . /bin/busybox --install -s /bin`,
				agnhost); err != nil {
				t.Fatal(err)
			}
		}
	}
}

// passedSpecs reads a report of Ginkgo, and fails the test for each failure in it.
func passedSpecs(t *testing.T, file string) (passed int) {
	var report [1]struct {
		SpecReports []struct {
			ContainerHierarchyTexts           []string
			LeafNodeText, LeafNodeType, State string
			RunTime                           float64
			Failure                           struct{ Message string }
		}
	}
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	if err := json.Unmarshal(text, &report); err != nil {
		t.Fatal(err)
	}
	for _, s := range report[0].SpecReports {
		name := strings.Join(append(s.ContainerHierarchyTexts, s.LeafNodeText), " ")
		switch {
		case s.State != "passed" && s.State != "skipped":
			t.Errorf("%s: %s: %s", s.State, name, s.Failure.Message)
		case s.State == "skipped" && s.Failure.Message != "":
			t.Logf("skipped itself: %s: %s", name, s.Failure.Message)
		case s.State == "passed" && s.LeafNodeType == "It":
			t.Logf("passed in %.0f s: %s", s.RunTime/1e9, name)
			passed++
		}
	}
	return passed
}
