//go:build suites

package kubelab

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"firn.io/firn/test/process"
)

// patience is far longer than any step takes in a guest on a busy machine.
const patience = 8 * time.Minute

var patiently = "--timeout=" + patience.String()

func kubectl(t *testing.T, args ...string) string {
	t.Helper()
	return strings.TrimSpace(process.Run(t, "kubectl", args...))
}

// until polls. The longer ok takes, the longer it pauses, so that the cluster gets most of the CPU.
func until(t *testing.T, what string, ok func() bool) {
	t.Helper()
	deadline := time.After(patience)
	for begin := time.Now(); !ok(); begin = time.Now() {
		select {
		case <-time.After(min(time.Second/2+8*time.Since(begin), 5*time.Second)):
		case <-deadline:
			t.Fatalf("waited in vain for %s", what)
		}
	}
}

func tempFile(t *testing.T, content string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// yamlFile allows tabs, and a first brace, which kubectl would take for JSON.
func yamlFile(t *testing.T, text string) string {
	t.Helper()
	return tempFile(t, "---\n"+strings.ReplaceAll(text, "\t", "  "))
}

// apply makes objects outside the test's namespace, and deletes them when the test ends.
func apply(t *testing.T, yaml string) {
	t.Helper()
	file := yamlFile(t, yaml)
	t.Cleanup(func() { kubectl(t, "delete", "--ignore-not-found", patiently, "-f", file) })
	kubectl(t, "apply", "-f", file)
}

// space is the namespace of one test.
type space struct {
	t    *testing.T
	name string
	// raw has the claims that pods get as devices.
	raw map[string]bool
}

// namespace makes a namespace. When the test ends, it is deleted with its volumes, so Firn must have
// been started before.
func namespace(t *testing.T) *space {
	t.Helper()
	ns := &space{t: t, name: fmt.Sprintf("test-%06x", rand.N(1<<24)), raw: map[string]bool{}}
	kubectl(t, "create", "namespace", ns.name)
	t.Cleanup(func() {
		saveLogs(t)
		kubectl(t, "delete", "namespace", ns.name, "--wait=false")
		until(t, "the volumes of "+ns.name+" to be deleted", func() bool {
			left := kubectl(t, "get", "pv", "-o",
				`jsonpath={.items[?(@.spec.persistentVolumeReclaimPolicy=="Delete")].spec.claimRef.namespace}`)
			return !strings.Contains(left, ns.name)
		})
	})
	ns.kubectl("wait", "--for=create", patiently, "serviceaccount/default")
	return ns
}

// in returns the same namespace for a subtest.
func (ns *space) in(t *testing.T) *space { return &space{t: t, name: ns.name, raw: ns.raw} }

// saveLogs writes the state of the cluster and the logs of its nodes to a folder, if the test has failed.
func saveLogs(t *testing.T) {
	if !t.Failed() {
		return
	}
	dir, err := os.MkdirTemp(lab+"/logs", filepath.Base(t.Name())+"-")
	if err != nil {
		t.Log(err)
		return
	}
	t.Logf("more is in %s\n%s", dir, process.Try(t, "sh", "-c", `kubectl get pods,pvc -A -o wide
		kubectl events -A | tee "$0/events" | grep Warning | grep -v CgroupV1 | tail -15`, dir).Stdout)
	for _, n := range allNodes {
		r, err := n.shell("tail -n 300 /var/log/pods/*/*/*.log /run/firn/attach/*.log /var/log/kube*.log")
		if err == nil {
			os.WriteFile(filepath.Join(dir, n.name), []byte(r.Stdout), 0o644)
		}
	}
}

func (ns *space) kubectl(args ...string) string {
	ns.t.Helper()
	return kubectl(ns.t, append([]string{"-n", ns.name}, args...)...)
}

func (ns *space) apply(yaml string) {
	ns.t.Helper()
	ns.kubectl("apply", "-f", yamlFile(ns.t, yaml))
}

// get returns a field of an object such as pvc/data, or "" if either is missing.
func (ns *space) get(object, jsonPath string) string {
	ns.t.Helper()
	return ns.kubectl("get", object, "--ignore-not-found", "-o", "jsonpath="+jsonPath)
}

func (ns *space) await(object, jsonPath, want string) {
	ns.t.Helper()
	until(ns.t, fmt.Sprintf("%s of %s to be %q", jsonPath, object, want), func() bool {
		return ns.get(object, jsonPath) == want
	})
}

// awaitEvent waits until `kubectl describe` would show text for an object, and returns the whole message.
func (ns *space) awaitEvent(name, text string) (message string) {
	ns.t.Helper()
	until(ns.t, fmt.Sprintf("an event of %s with %q", name, text), func() bool {
		var events struct{ Items []struct{ Message string } }
		if err := readAPI("/api/v1/namespaces/"+ns.name+"/events?fieldSelector=involvedObject.name="+name,
			&events); err != nil {
			ns.t.Fatal(err)
		}
		for _, e := range events.Items {
			if strings.Contains(e.Message, text) {
				message = e.Message
			}
		}
		return message != ""
	})
	return message
}

// remove deletes objects such as pod/a, and waits until they are gone.
func (ns *space) remove(objects ...string) {
	ns.t.Helper()
	ns.kubectl(append([]string{"delete", patiently}, objects...)...)
}

// claim needs only a name. more has further fields of the spec, in YAML's flow style.
type claim struct {
	name, size, class, mode, more string
	block                         bool
}

func (ns *space) claim(c claim) {
	ns.t.Helper()
	if ns.raw[c.name] = c.block; c.block {
		c.more = "volumeMode: Block, " + c.more
	}
	ns.apply(fmt.Sprintf(`{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: %s},
		spec: {storageClassName: %s, accessModes: [%s], resources: {requests: {storage: %s}}, %s}}`,
		c.name, cmp.Or(c.class, "firn"), cmp.Or(c.mode, "ReadWriteOnce"), cmp.Or(c.size, "64Mi"), c.more))
}

// bound waits until a claim is bound, and returns the name of its volume.
func (ns *space) bound(claim string) string {
	ns.t.Helper()
	return ns.kubectl("wait", patiently, "--for=jsonpath={.status.phase}=Bound", "pvc/"+claim,
		"-o", "jsonpath={.spec.volumeName}")
}

// pod runs a script in busybox, or sleeps. It has the claim X at /X, or as the device /dev/X. Without on, it
// runs on either guest. more has further fields of the spec, in YAML's flow style.
type pod struct {
	name         string
	on           *node
	claims       []string
	script, more string
}

func (ns *space) pod(p pod) {
	ns.t.Helper()
	var volumes, mounts, devices string
	for _, c := range p.claims {
		volumes += fmt.Sprintf("{name: %s, persistentVolumeClaim: {claimName: %[1]s}},", c)
		if ns.raw[c] {
			devices += fmt.Sprintf("{name: %s, devicePath: /dev/%[1]s},", c)
		} else {
			mounts += fmt.Sprintf("{name: %s, mountPath: /%[1]s},", c)
		}
	}
	where := "lab/kind: guest"
	if p.on != nil {
		where = "kubernetes.io/hostname: " + p.on.name
	}
	ns.apply(fmt.Sprintf(`{apiVersion: v1, kind: Pod, metadata: {name: %s}, spec: {nodeSelector: {%s},
		terminationGracePeriodSeconds: 1, automountServiceAccountToken: false, volumes: [%s],
		containers: [{name: main, image: %q, command: [sh, -ec, %q], volumeMounts: [%s], volumeDevices: [%s],
			resources: {requests: {cpu: 100m}}}], %s}}`,
		p.name, where, volumes, busybox, cmp.Or(p.script, "exec sleep 2147483647"), mounts, devices, p.more))
}

func (ns *space) ready(pods ...string) {
	ns.t.Helper()
	for _, p := range pods {
		ns.kubectl("wait", patiently, "--for=create", "pod/"+p)
		ns.kubectl("wait", patiently, "--for=condition=Ready", "pod/"+p)
	}
}

// exec runs a script in a pod. Each of its commands must succeed.
func (ns *space) exec(pod, script string) string {
	ns.t.Helper()
	return ns.kubectl("exec", pod, "--", "sh", "-ec", script)
}
