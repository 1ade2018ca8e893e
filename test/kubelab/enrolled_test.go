//go:build suites

package kubelab

import (
	"encoding/json"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestEnrolled sets up what docs/reference/kubernetes.md recommends for servers outside Kubernetes: three
// joined servers, TLS everywhere, enforced roles, and a credential for each node. The cases share that
// installation and their pods, since each pod takes a guest a long time.
func TestEnrolled(t *testing.T) {
	c := startEnrolled(t)
	if !t.Run("Upgrade", c.testUpgrade) || releaseID(t) == "" { // it has failed, or was left out
		install(t, chart, enrolledValues)
	}
	t.Run("InUse", c.testInUse)
	t.Run("LeaderDies", c.testLeaderDies)
	t.Run("PostgreSQL", c.testPostgreSQL)
}

const (
	nodeProfile    = "/etc/firn/cluster"
	enrolledValues = `
nodeCredentials: ` + nodeProfile + `
settings: {FIRN_PROFILE: /tls, FIRN_API: null, FIRN_GATEWAY: null, FIRN_INSECURE: null}
parameters: {replicas: "3"}
controllerReplicas: 2
snapshots: true
groupSnapshots: true
`
)

// enrolled is a cluster of joined servers, with the profiles of its clients.
type enrolled struct {
	servers  map[string]*process.Role // by the name of the gateway
	profiles string                   // a folder with one for each client
}

func startEnrolled(t *testing.T) *enrolled {
	uninstall(t)
	c := &enrolled{servers: map[string]*process.Role{}, profiles: t.TempDir()}
	data := t.TempDir()
	for i, name := range []string{"up", "server-2", "server-3"} {
		args := []string{"--address", fmt.Sprint("10.77.0.", i+2), "--capacity", "4G", "--ssd-size", "0", "--memory", "0"}
		if i > 0 {
			args = append(args, "--join", c.invite())
		}
		c.servers[name] = process.Up(t, data+"/"+name, args...)
	}
	c.enrol(t, "operator", "--admin")
	c.firn(t, "access", "mode", "enforce", "--yes")
	for _, n := range guests {
		profile := c.enrol(t, n.name, "--role", "none")
		for name := range strings.FieldsSeq(process.Run(t, "ls", profile)) {
			n.put(t, nodeProfile+"/"+name, process.Run(t, "cat", profile+"/"+name))
		}
		n.run(t, "chmod -R go= "+nodeProfile+"; sync")
		t.Cleanup(func() { n.run(t, "rm -r "+nodeProfile) })
	}
	apply(t, kubectl(t, "-n", system, "create", "secret", "generic", "firn-csi-tls", "--dry-run=client", "-o", "yaml",
		"--from-file", c.enrol(t, "csi", "--role", "owner", "--pattern", "pvc-*")))
	t.Cleanup(func() { uninstall(t) })
	c.serveFiles(t, data+"/up/member")
	return c
}

func (c *enrolled) invite(args ...string) string {
	return strings.TrimSpace(c.servers["up"].Command(append([]string{"invite"}, args...)...))
}

// enrol returns the folder of a new client's profile.
func (c *enrolled) enrol(t *testing.T, name string, rights ...string) string {
	t.Helper()
	profile := filepath.Join(c.profiles, name)
	process.Run(t, process.Firn, "join", c.invite(append(rights, "--client", "--name", name)...), "--profile", profile)
	return profile
}

// firn runs a command as an admin.
func (c *enrolled) firn(t *testing.T, args ...string) string {
	t.Helper()
	return process.Run(t, process.Firn, append(args, "--profile", filepath.Join(c.profiles, "operator"))...)
}

// as runs a command with the credential of a client.
func (c *enrolled) as(t *testing.T, client string, args ...string) process.Result {
	t.Helper()
	return process.Try(t, process.Firn, append(args, "--profile", filepath.Join(c.profiles, client))...)
}

type shownVolume struct {
	Replicas int    `json:"replicas"`
	Gateway  string `json:"attached_to"`
}

func (c *enrolled) volume(t *testing.T, name string) (v shownVolume) {
	t.Helper()
	if err := json.Unmarshal([]byte(c.firn(t, "volume", "show", name, "--json")), &v); err != nil {
		t.Fatal(err)
	}
	return v
}

// awaitGrant waits until the owner may use the volume, and the other guest is refused.
func (c *enrolled) awaitGrant(t *testing.T, volume string, owner *node) {
	t.Helper()
	for _, n := range guests {
		until(t, fmt.Sprintf("%s to be granted to %s: %v", volume, n.name, n == owner), func() bool {
			r := c.as(t, n.name, "volume", "show", volume)
			if n == owner {
				return r.Exit == 0
			}
			return strings.Contains(r.Stderr, "lacks the role")
		})
	}
}

// serveFiles serves the class "shared". A file server belongs on a server's machine, but needs nbd and nfsd. So it
// runs on a guest with the first server's certificate, and that server's address forwards to it.
func (c *enrolled) serveFiles(t *testing.T, member string) {
	c.firn(t, "fs", "create", "home", "320M", "--snapshots", "none", "--replicas", "3")
	c.firn(t, "access", "grant", "csi", "owner", "home.fs")
	apply(t, classWith("shared", "shared: home"))
	ns := namespace(t)
	t.Cleanup(func() { ns.remove("pod/files") }) // while its gateways still run
	ns.kubectl("create", "secret", "generic", "profile", "--from-file",
		fmt.Sprintf("%[1]s/ca.pem,%[1]s/cert.pem,%[1]s/cluster.json,%[1]s/servers-ca.pem", member))
	tools := lab + "/root/usr/bin/busybox"
	process.Launch(t, tools, "nc", "-ll", "-p", "7420", "-e", tools, "nc", guests[0].ip, "7420")
	ns.apply(fmt.Sprintf(`
apiVersion: v1
kind: Pod
metadata: {name: files}
spec:
  nodeName: %s
  hostNetwork: true
  containers:
    - name: firn
      image: %s
      args: [fs, serve, home, "--listen=%s:7420", --profile=/profile]
      securityContext: {privileged: true}
      resources: {requests: {cpu: 400m}} # without it, a busy guest lets its TLS handshakes time out
      volumeMounts:
        - {name: profile, mountPath: /profile}
        - {name: dev, mountPath: /dev}
        - {name: modules, mountPath: /lib/modules}
        - {name: machine-id, mountPath: /etc/machine-id}
  volumes:
    - {name: profile, secret: {secretName: profile}}
    - {name: dev, hostPath: {path: /dev}}
    - {name: modules, hostPath: {path: /lib/modules}}
    - {name: machine-id, hostPath: {path: /etc/machine-id}}
`, guests[0].name, firnImage, guests[0].ip))
	until(t, "the file server", func() bool { return c.as(t, "operator", "fs", "show", "home").Exit == 0 })
}

// classWith returns a StorageClass of the driver.
func classWith(name, parameters string) string {
	return fmt.Sprintf(`
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: %s}
provisioner: csi.firn.io
parameters: {%s}
`, name, parameters)
}

// beforeKeeperPods is the last commit whose chart ran the keeper in the driver's container.
const beforeKeeperPods = "b4fa68ff"

// testUpgrade replaces the older chart and driver while a pod writes. The new driver must then remove what the
// old one has staged.
func (c *enrolled) testUpgrade(t *testing.T) {
	old := t.TempDir()
	process.Run(t, "git", "-C", top, "archive", "--output", old+"/chart.tar", "--prefix=chart/",
		beforeKeeperPods+":deploy/kubernetes/chart")
	process.Run(t, "tar", "-C", old, "-xf", old+"/chart.tar")
	// That chart has no value that keeps the driver off the nodes without nbd.
	process.Run(t, "sed", "-i", `s|^      hostNetwork: true|&\n      nodeSelector: {lab/kind: guest}|`,
		old+"/chart/templates/driver.yaml")
	install(t, old+"/chart", enrolledValues+"image: "+driverImage(t, process.Released(t, beforeKeeperPods)))

	ns := namespace(t)
	ns.claim(claim{name: "data"})
	ns.claim(claim{name: "files", class: "shared", mode: "ReadWriteMany"})
	claims := []string{"data", "files"}
	ns.pod(pod{name: "before", on: guests[1], claims: claims})
	ns.ready("before")
	const sums = "md5sum /data/kept /files/kept"
	want := ns.exec("before", "head -c 1000000 /dev/urandom | tee /data/kept > /files/kept; sync; "+sums)
	w := ns.writer("before", "/data", "/files")
	upgrade(t, chart, enrolledValues)
	w.advance()
	_, longest := w.stop()
	process.Measured(t, "upgrade to a keeper in its own pod, with TLS: longest round of writes %v", longest)

	ns.remove("pod/before")
	ns.pod(pod{name: "after", on: guests[0], claims: claims})
	ns.ready("after")
	if got := ns.exec("after", sums); got != want {
		t.Errorf("after the upgrade, another node reads\n%s\nwant\n%s", got, want)
	}
	c.awaitGrant(t, ns.bound("data"), guests[0])
}

// testLeaderDies turns off the node whose controller attaches volumes.
func (c *enrolled) testLeaderDies(t *testing.T) {
	leader := func() string {
		return kubectl(t, "-n", system, "get", "lease/external-attacher-leader-csi-firn-io",
			"--ignore-not-found", "-o", "jsonpath={.spec.holderIdentity}")
	}
	var first, where string
	until(t, "a leader among the controllers", func() bool {
		first = leader()
		where = kubectl(t, "-n", system, "get", "pods", "--field-selector", "metadata.name="+first,
			"-o", "jsonpath={.items[*].spec.nodeName}")
		return where != ""
	})
	ns := namespace(t)
	for _, n := range containers {
		if n.name == where {
			n.powerOff(t)
		}
	}
	ns.claim(claim{name: "data"})
	ns.pod(pod{name: "user", on: guests[1], claims: []string{"data"}})
	ns.ready("user")
	c.awaitGrant(t, ns.bound("data"), guests[1])
	if leader() == first {
		t.Errorf("%s still leads, although %s is off", first, where)
	}
}
