//go:build suites

package kubelab

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"firn.io/firn/test/process"
)

// TestManifestsAreValid: the API server takes the plain manifests, the manual's examples, and what the chart
// makes of values that no other test installs.
func TestManifestsAreValid(t *testing.T) {
	all := []string{helm(t, releaseArgs(t, "template", chart, `{snapshots: true, groupSnapshots: true,
		imagePullSecrets: [{name: a}], imagePullPolicy: Always, controllerTolerations: [{key: a, operator: Exists}],
		console: {type: LoadBalancer, annotations: {a: 1}, url: "https://firn.example.com", tlsSecret: a},
		servers: {enabled: true, nodes: [a, b.example.com, "3"], folders: [/mnt/a=1G], devices: {a: [/dev/a]},
			settingsSecret: a, tolerations: [{key: a, operator: Exists}]}}`)...)}
	example := regexp.MustCompile("(?s)```yaml\n(apiVersion.*?)```")
	for _, pattern := range []string{"deploy/kubernetes/*.yaml", "docs/reference/kubernetes*.md"} {
		paths, _ := filepath.Glob(filepath.Join(top, pattern))
		for _, path := range paths {
			text, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}
			if filepath.Ext(path) == ".yaml" {
				all = append(all, string(text))
			}
			for _, found := range example.FindAllStringSubmatch(string(text), -1) {
				all = append(all, found[1])
			}
		}
	}
	if len(all) < 9 {
		t.Fatalf("only %d manifests and examples", len(all))
	}
	r := process.Try(t, "kubectl", "create", "--dry-run=server", "--validate=strict", "-f",
		tempFile(t, strings.Join(all, "\n---\n")))
	for line := range strings.Lines(r.Stderr) {
		// The server checks an object before it looks for one of that name.
		if !strings.Contains(line, "(AlreadyExists)") {
			t.Error(line)
		}
	}
}

const ownServers = `{defaultClass: true, controllerReplicas: 1, console: {type: NodePort},
	driverNodes: {kubernetes.io/hostname: guest1}, resources: {server: {requests: {memory: 128Mi}}},
	servers: {enabled: true, nodes: [box1, box2, box3], folders: [/var/lib/disk1=2G],
		settings: {FIRN_MEMORY: 32M, FIRN_SSD_SIZE: 0}}}`

// TestChartServers follows a cluster that one `helm install` has made. A pod writes all the while.
func TestChartServers(t *testing.T) {
	emptyNodes(t)
	helmRefuses(t, "install", "servers.nodes={box1,box2,box9}", "box9, which is no node")
	begin := time.Now()
	install(t, chart, ownServers)
	t.Logf("all pods were ready %v after helm install", time.Since(begin).Round(time.Second))

	ns := namespace(t)
	ns.claim(claim{name: "data", class: "null"})
	app := pod{name: "app", on: guests[0], claims: []string{"data"}}
	ns.pod(app)
	ns.ready(app.name)
	ns.exec(app.name, "cd /data; head -c 1048576 /dev/urandom >file; sha256sum file >sum; sync file sum .")
	if servers := serverReplicas(t); len(servers) != 3 || min(servers["box1"], servers["box2"], servers["box3"]) == 0 {
		t.Fatalf("replicas by server: %v", servers)
	}

	for _, step := range []struct {
		name string
		run  func(*testing.T, *writer)
	}{
		{"console", consoleSignsIn}, {"update", updateWaitsForServers}, {"mistakes", badUpgradesDoNoHarm},
		{"device", serverWithDeviceComesAndGoes}, {"outage", allServersDie},
	} {
		if !t.Run(step.name, func(t *testing.T) {
			w := ns.in(t).writer(app.name, "/data")
			step.run(t, w)
			w.advance()
			rounds, longest := w.stop()
			t.Logf("%d writes, the longest took %v", rounds, longest)
		}) {
			return
		}
	}
	t.Run("reinstall", func(t *testing.T) {
		ns := ns.in(t)
		ns.remove("pod/app")
		until(t, "the volume to leave its node", func() bool {
			return !strings.Contains(kubectl(t, "get", "volumeattachments"), ns.bound("data"))
		})
		uninstall(t)
		install(t, chart, ownServers)
		ns.pod(app)
		ns.ready(app.name)
		ns.exec(app.name, "cd /data; sha256sum -c sum")
	})
}

// TestChartTrial: one server with the default disk, and Secrets that Helm has not made.
func TestChartTrial(t *testing.T) {
	emptyNodes(t)
	for _, role := range []string{"server", "controller", "node"} {
		apply(t, fmt.Sprintf(`{apiVersion: v1, kind: Secret, metadata: {name: firn-join-%s, namespace: %s},
			stringData: {secret: %q}}`, role, system, rand.Text()+rand.Text()+"\n"))
	}
	install(t, chart, `{parameters: {replicas: 1}, driverNodes: {lab/kind: none}, snapshots: true,
		console: {url: "https://firn.example.com"},
		servers: {enabled: true, nodes: [box1], createSecrets: false, settings: {FIRN_CAPACITY: 2G}}}`)
	ns := namespace(t)
	ns.claim(claim{name: "data"})
	inServerPod(t, "firn", "volume", "show", ns.bound("data"))
	if out := inServerPod(t, "firn", "console"); !strings.Contains(out, "https://firn.example.com/console/") {
		t.Errorf("the link: %s", out)
	}
	_, port, _ := strings.Cut(process.Addr(t), ":")
	process.Launch(t, "kubectl", "-n", system, "port-forward", "service/firn-console", port+":7480")
	until(t, "the console through kubectl port-forward", func() bool {
		return process.Try(t, "curl", "-fks", "https://localhost:"+port+"/console/").Exit == 0
	})
}

// emptyNodes removes the chart and its data, now and when the test ends.
func emptyNodes(t *testing.T) {
	erase := func() {
		uninstall(t)
		for _, n := range allNodes {
			n.run(t, "rm -rf /var/lib/firn-server /var/lib/firn-csi /var/lib/disk1; mkdir /var/lib/disk1")
		}
	}
	erase()
	t.Cleanup(erase)
}

func helmRefuses(t *testing.T, verb, set, want string) {
	t.Helper()
	r := process.Try(t, "helm", append(releaseArgs(t, verb, chart, ownServers), "--set", set)...)
	if r.Exit == 0 || !strings.Contains(r.Stderr, want) {
		t.Fatalf("helm %s --set %s: exit %d, %q; want %q", verb, set, r.Exit, r.Stderr, want)
	}
}

func changeServers(t *testing.T, set string) {
	t.Helper()
	helm(t, "upgrade", "firn", chart, "-n", system, "--reset-then-reuse-values", "--set", set)
}

// serverPods returns, by node, the servers' pods that were not told to stop.
func serverPods(t *testing.T) map[string]string {
	t.Helper()
	pods := map[string]string{}
	for _, p := range systemObjects(t, "api/v1", "pods") {
		if strings.HasPrefix(p.Metadata.Name, "firn-server-") && p.Metadata.DeletionTimestamp == "" {
			pods[p.Spec.NodeName] = p.Metadata.Name
		}
	}
	return pods
}

func inServerPod(t *testing.T, command ...string) string {
	t.Helper()
	return kubectl(t, append([]string{"-n", system, "exec", serverPods(t)["box1"], "--"}, command...)...)
}

// serverReplicas returns how many replicas each server has, by host name.
func serverReplicas(t *testing.T) map[string]int {
	t.Helper()
	var servers []struct {
		Host     string
		Replicas int
	}
	if err := json.Unmarshal([]byte(inServerPod(t, "firn", "server", "ls", "--json")), &servers); err != nil {
		t.Fatal(err)
	}
	replicas := map[string]int{}
	for _, s := range servers {
		replicas[s.Host] = s.Replicas
	}
	return replicas
}

// awaitServerMessage waits until `kubectl describe` shows text as the reason why a server has ended.
func awaitServerMessage(t *testing.T, text string) {
	t.Helper()
	var messages string
	until(t, "a server to fail with "+text, func() bool {
		messages = kubectl(t, "-n", system, "get", "pods", "-l", "app=firn-server", "-o",
			"jsonpath={..terminated.message}")
		return strings.Contains(messages, text)
	})
	t.Log(messages)
}

func consoleSignsIn(t *testing.T, _ *writer) {
	link := regexp.MustCompile(`https://\S+`).FindString(inServerPod(t, "firn", "console"))
	page, _, _ := strings.Cut(link, "#")
	ca := tempFile(t, inServerPod(t, "cat", "/var/lib/firn-server/member/ca.pem"))
	if out := process.Run(t, "curl", "-fsS", "--cacert", ca, page); !strings.Contains(out, "<html") {
		t.Errorf("%s shows %s", page, out)
	}
	service := fmt.Sprintf("https://%s:%s", containers[1].ip,
		kubectl(t, "-n", system, "get", "service/firn-console", "-o", "jsonpath={..nodePort}"))
	for _, path := range []string{"/", "/v1/volumes"} {
		if code := process.Run(t, "curl", "-ks", "-o", os.DevNull, "-w", "%{http_code}", service+path); code != "401" {
			t.Errorf("%s without a session: %s", path, code)
		}
	}
	body := tempFile(t, fmt.Sprintf(`{"secret": %q}`, link))
	out := process.Run(t, "curl", "-ksS", "--json", "@"+body, service+"/v1/session")
	if !regexp.MustCompile(`"may_administer": ?true`).MatchString(out) {
		t.Errorf("signing in through the Service: %s", out)
	}
}

// updateWaitsForServers: while one server is away, neither a drain, an update nor a deletion stops another.
func updateWaitsForServers(t *testing.T, w *writer) {
	sys := &space{t: t, name: system}
	before, secret := serverPods(t), sys.get("secret/firn-join-server", "{.data}")
	defer kubectl(t, "uncordon", "box3")
	kubectl(t, "drain", "box3", "--pod-selector=app=firn-server", patiently)
	eviction := fmt.Sprintf(`{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": %q}}`, before["box2"])
	if r := process.Try(t, "kubectl", "create", "-f", tempFile(t, eviction), "--raw",
		"/api/v1/namespaces/"+system+"/pods/"+before["box2"]+"/eviction"); !strings.Contains(r.Stderr, "disruption budget") {
		t.Fatalf("evicting a second server: %+v", r)
	}

	changeServers(t, "servers.settings.FIRN_MEMORY=48M")
	sys.await("deploy/firn-server", "{.status.updatedReplicas}", "1")
	w.advance()
	if now := serverPods(t); now["box1"] != before["box1"] || now["box2"] != before["box2"] {
		t.Fatalf("the update has stopped a second server: %v, before %v", now, before)
	}
	sys.kubectl("delete", "pod", before["box2"], "--wait=false")
	until(t, "the server to say why it stays", func() bool {
		return strings.Contains(sys.kubectl("logs", before["box2"]), "until it can stop safely")
	})
	w.advance()

	kubectl(t, "uncordon", "box3")
	awaitRollout(t)
	for node, pod := range serverPods(t) {
		if pod == before[node] {
			t.Errorf("the server on %s was not updated", node)
		}
	}
	if sys.get("secret/firn-join-server", "{.data}") != secret {
		t.Error("the upgrade has changed a secret")
	}
}

func badUpgradesDoNoHarm(t *testing.T, w *writer) {
	helmRefuses(t, "upgrade", "servers.enabled=false,servers.nodes=null", "would stop all servers")
	helmRefuses(t, "upgrade", "servers.data=/var/lib/other", "keep servers.data")
	changeServers(t, "servers.settings.FIRN_MEMORY=plenty")
	awaitServerMessage(t, "plenty")
	w.advance()
	helm(t, "rollback", "firn", "-n", system)
	awaitRollout(t)
}

// serverWithDeviceComesAndGoes: a fourth server refuses a device with a file system, and takes it once it is blank.
func serverWithDeviceComesAndGoes(t *testing.T, w *writer) {
	n := guests[1]
	device := n.run(t, "truncate -s 1G /var/lib/device; mkfs.ext4 -q /var/lib/device; losetup -f --show /var/lib/device")
	t.Cleanup(func() { n.run(t, "losetup -d "+device+"; rm /var/lib/device") })
	checksum := "head -c 8M " + device + " | cksum"
	before := n.run(t, checksum)
	changeServers(t, "servers.nodes={box1,box2,box3,guest2},servers.devices.guest2={"+device+"}")
	awaitServerMessage(t, "ext4")
	if n.run(t, checksum) != before {
		t.Fatal("the device was changed")
	}
	w.ns.kubectl("debug", "node/"+n.name, "--profile=sysadmin", "--image="+firnImage, "--",
		"firn", "disk", "wipe", "--yes", "/host"+device)
	awaitRollout(t)
	if servers := serverReplicas(t); len(servers) != 4 {
		t.Fatalf("replicas by server: %v", servers)
	}
	out := kubectl(t, "-n", system, "exec", serverPods(t)[n.name], "--", "firn", "disk", "inspect", device)
	if !strings.Contains(out, "of node 4") {
		t.Errorf("the server does not use its device:\n%s", out)
	}

	inServerPod(t, "firn", "server", "drain", n.name)
	inServerPod(t, "firn", "server", "rm", n.name, "--yes")
	upgrade(t, chart, ownServers)
	if servers := serverReplicas(t); len(servers) != 3 {
		t.Fatalf("replicas by server: %v", servers)
	}
}

func allServersDie(t *testing.T, w *writer) {
	containers[0].powerOff(t)
	w.advance()
	containers[1].powerOff(t)
	containers[2].powerOff(t)
	for _, n := range containers {
		n.powerOn(t)
	}
	awaitRollout(t)
}
