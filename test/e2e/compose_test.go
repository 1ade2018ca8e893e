//go:build e2e || system || long

package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"gopkg.in/yaml.v3"

	"firn.io/firn/test/process"
)

// startEngine makes sure that a container engine is running. If there is none, it starts one and
// stops it after the test.
func startEngine(t testing.TB) {
	t.Helper()
	const install = "install them: apt-get install docker.io docker-compose"
	for _, program := range []string{"docker", "docker-compose"} {
		if _, err := exec.LookPath(program); err != nil {
			t.Fatalf("%v; %s", err, install)
		}
	}
	answers := func() bool { return process.Try(t, "docker", "info").Exit == 0 }
	if answers() {
		return
	}
	if _, err := exec.LookPath("dockerd"); err != nil {
		t.Fatalf("no container engine answers and none can be started: %v; %s", err, install)
	}
	// If the test process dies, the engine gets SIGTERM and ends its containers.
	engine := process.Launch(t, "setpriv", "--pdeathsig", "TERM", "dockerd")
	t.Cleanup(func() { _ = engine.Stop() }) // an orderly stop, before Launch's cleanup kills it
	process.Until(t, "the container engine to answer", func() bool {
		select {
		case <-engine.Ended():
			t.Fatalf("dockerd cannot be started here (%v):\n%s\nstart a container engine, or %s", engine.Stop(),
				engine.Stderr.Tail(60), install)
		default:
		}
		return answers()
	})
}

// composition is the set of services that docker-compose.yml starts. The images are built from this
// source, and the names are unique to the test.
type composition struct {
	t       testing.TB
	program string // docker-compose, or Compose v2
	files   []string
	project string
	// nbd and iscsi hold the addresses of the two gateways.
	nbd, iscsi [2]string
	prometheus string // its address
}

// Today's file takes over the services that the file of commit e341eb7 has started.
const (
	today        = "../../docker-compose.yml"
	releasedFile = "testdata/e341eb7-docker-compose.yml"
)

// newComposition builds the images as the Makefile does. It starts no service.
func newComposition(t *testing.T, program string, files ...string) *composition {
	t.Helper()
	startEngine(t)
	c := &composition{t: t, program: program, files: files, project: fmt.Sprintf("firn-e2e-%d", os.Getpid())}
	port := func(name string) string {
		addr := process.Addr(t)
		t.Setenv(name, addr[strings.LastIndex(addr, ":")+1:])
		return addr
	}
	for i, suffix := range []string{"", "2"} {
		c.nbd[i], c.iscsi[i] = port("FIRN_NBD_PORT"+suffix), port("FIRN_ISCSI_PORT"+suffix)
		port("FIRN_API_PORT" + suffix)
		port("FIRN_HTTP_PORT" + suffix)
	}
	c.prometheus = port("FIRN_PROMETHEUS_PORT")
	for _, image := range []string{"", "_ETCD", "_S3", "_PROMETHEUS", "_GRAFANA"} {
		t.Setenv("FIRN"+image+"_IMAGE", c.project+strings.ToLower(strings.ReplaceAll(image, "_", "-")))
	}
	t.Setenv("FIRN_CAPACITY", "4G")
	t.Setenv("FIRN_DEMO_SIZE", "1G")
	t.Cleanup(func() {
		c.files = []string{today}
		if t.Failed() {
			t.Logf("%s", process.Try(t, program, c.args("logs", "--no-color", "--tail", "40")...).Stdout)
		}
		c.compose("down", "--volumes", "--rmi", "all", "--timeout", "20")
		if left := process.Run(t, "docker", "ps", "--all", "--quiet",
			"--filter", "label=com.docker.compose.project="+c.project); left != "" {
			t.Errorf("containers are left: %s", left)
		}
	})
	process.Run(t, "make", "--directory", "../..", "images", "prometheus", "IMAGES="+t.TempDir())
	return c
}

// compose runs the composition's program.
func (c *composition) compose(args ...string) string {
	c.t.Helper()
	return process.Run(c.t, c.program, c.args(args...)...)
}

func (c *composition) args(args ...string) []string {
	all := []string{"--project-name", c.project}
	for _, f := range c.files {
		all = append(all, "--file", f)
	}
	return append(all, args...)
}

// container returns the id of a service's container.
func (c *composition) container(service string) string {
	c.t.Helper()
	return strings.TrimSpace(c.compose("ps", "--quiet", service))
}

func (c *composition) firn(args ...string) process.Result {
	return process.Try(c.t, "docker", append([]string{"exec", c.container("gateway"), "/firn"}, args...)...)
}

func (c *composition) threeNodes() {
	c.t.Helper()
	process.Until(c.t, "three nodes", func() bool { return strings.Count(c.firn("node", "ls").Stdout, " up ") == 3 })
}

// awaitHealthy waits until `docker-compose ps` shows every service as healthy, and the two that only
// prepare something have succeeded. Grafana is listed but, without its profile, not started.
func (c *composition) awaitHealthy() {
	c.t.Helper()
	services := strings.Fields(c.compose("config", "--services"))
	if len(services) != 11 {
		c.t.Fatalf("services: %v", services)
	}
	process.Until(c.t, "all services to be healthy", func() bool {
		ps := c.compose("ps")
		return strings.Count(ps, "(healthy)") == len(services)-3 && strings.Count(ps, "Exit 0") == 2
	})
}

// certified returns a file for docker-compose that gives the second gateway a certificate for its
// NBD clients. Without any, there are no metrics of certificates.
func (c *composition) certified() string {
	c.t.Helper()
	folder := newAuthority(c.t).dir("server", "127.0.0.1")
	// The services run as another user.
	process.Run(c.t, "chmod", "-R", "go+rX", folder)
	file := folder + "/docker-compose.yml"
	text := fmt.Sprintf(`version: "3.7"
services:
  gateway2:
    environment:
      FIRN_NBD_TLS: "on"
      FIRN_NBD_TLS_CERT: /tls/server-cert.pem
      FIRN_NBD_TLS_KEY: /tls/server-key.pem
    volumes: ["%s:/tls:ro"]
`, folder)
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		c.t.Fatal(err)
	}
	return file
}

// query asks Prometheus, and returns its answer as promtool prints it.
func (c *composition) query(expression string) string {
	c.t.Helper()
	return process.Run(c.t, "promtool", "query", "instant", "http://"+c.prometheus, expression)
}

// TestConfinedServices checks every service of docker-compose.yml, in all profiles: none runs as
// root, has capabilities, writes to its root file system, or is reached from other machines.
func TestConfinedServices(t *testing.T) {
	t.Parallel()
	var file struct {
		Services map[string]struct {
			User       string
			ReadOnly   bool     `yaml:"read_only"`
			Privileged bool     `yaml:"privileged"`
			Drop       []string `yaml:"cap_drop"`
			Add        []string `yaml:"cap_add"`
			Security   []string `yaml:"security_opt"`
			Ports      []string
		}
	}
	if err := yaml.Unmarshal([]byte(process.Run(t, "docker-compose", "--file", today, "--profile", "grafana",
		"config")), &file); err != nil {
		t.Fatal(err)
	}
	if len(file.Services) != 11 {
		t.Errorf("%d services", len(file.Services))
	}
	for name, s := range file.Services {
		if s.User == "" || strings.HasPrefix(s.User, "0") || strings.HasPrefix(s.User, "root") {
			t.Errorf("%s runs as %q", name, s.User)
		}
		if !s.ReadOnly || s.Privileged || !slices.Equal(s.Drop, []string{"ALL"}) || len(s.Add) > 0 ||
			!slices.Equal(s.Security, []string{"no-new-privileges:true"}) {
			t.Errorf("%s is not confined: %+v", name, s)
		}
		for _, p := range s.Ports {
			if !strings.HasPrefix(p, "127.0.0.1:") {
				t.Errorf("%s publishes %s", name, p)
			}
		}
	}
}

// TestStockEtcd checks that docker-compose.yml works with the images that etcd's project releases:
// they have a command and no entrypoint, so arguments of the service would replace the program, and
// no folder that the service's user may write to.
func TestStockEtcd(t *testing.T) {
	t.Parallel()
	var file struct {
		Services map[string]struct {
			Command, Entrypoint any
			Environment         map[string]string
			Volumes             []string
			DependsOn           map[string]struct{ Condition string } `yaml:"depends_on"`
		}
	}
	if err := yaml.Unmarshal([]byte(process.Run(t, "docker-compose", "--file", today, "config")), &file); err != nil {
		t.Fatal(err)
	}
	etcd, first := file.Services["etcd"], file.Services["etcd-data"]
	if etcd.Command != nil || etcd.Entrypoint != nil || etcd.Environment["ETCD_DATA_DIR"] != "/data/etcd" {
		t.Errorf("etcd: %+v", etcd)
	}
	if etcd.DependsOn["etcd-data"].Condition != "service_completed_successfully" ||
		len(etcd.Volumes) != 1 || !slices.Equal(first.Volumes, etcd.Volumes) {
		t.Errorf("nothing gives %v to the user of etcd: %+v", etcd.Volumes, first)
	}
}
