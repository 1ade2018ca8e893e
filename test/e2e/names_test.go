//go:build e2e || system || long

package e2e

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"firn.io/firn/test/process"
)

// site is the environment of its processes: host names, from an /etc/hosts of their own, and a
// proxy in the environment variables, which no process may use.
type site struct {
	t     testing.TB
	hosts string
	proxy net.Listener
	asked atomic.Int64 // number of connections to the proxy
}

func newSite(t testing.TB) *site {
	t.Helper()
	proxy, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { proxy.Close() })
	s := &site{t: t, hosts: filepath.Join(t.TempDir(), "hosts"), proxy: proxy}
	go func() {
		for {
			c, err := proxy.Accept()
			if err != nil {
				return
			}
			s.asked.Add(1)
			c.Close()
		}
	}()
	return s
}

// names replaces the host names. It writes the file in place, because the processes have it
// mounted.
func (s *site) names(lines ...string) {
	s.t.Helper()
	if err := os.WriteFile(s.hosts, []byte("127.0.0.1 localhost etcd gw1\n"+strings.Join(lines, "\n")+"\n"),
		0o644); err != nil {
		s.t.Fatal(err)
	}
}

// firn returns the command line that runs firn in this site.
func (s *site) firn(args ...string) []string {
	line := []string{"--mount", "env", "NO_PROXY=", "no_proxy="}
	for _, name := range []string{"HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "http_proxy", "https_proxy", "all_proxy"} {
		line = append(line, name+"=http://"+s.proxy.Addr().String())
	}
	line = append(line, "sh", "-c", `mount --bind "$0" /etc/hosts && exec "$@"`, s.hosts, process.Firn)
	return append(line, args...)
}

// launch starts a role and waits until it is ready.
func (s *site) launch(args ...string) *process.Process {
	s.t.Helper()
	p := process.Launch(s.t, "unshare", s.firn(args...)...)
	p.Await(p.Stdout, "ready; Ctrl-C stops")
	return p
}

// TestNamesThatLeadToOtherNodes restarts all nodes with each other's addresses, as may happen after
// a power failure, while the name service still returns the old addresses for a while. No process
// may keep a connection to the wrong node, and none may use the proxy to reach another part of the
// cluster.
func TestNamesThatLeadToOtherNodes(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	s := newSite(t)
	_, etcd := process.Etcd(t, filepath.Join(dir, "etcd"))
	etcd = strings.Replace(etcd, "127.0.0.1", "etcd", 1)
	_, port, _ := strings.Cut(process.Addr(t), ":")
	_, api, _ := strings.Cut(process.Addr(t), ":")
	web := process.Addr(t)
	point := func(at ...int) {
		var lines []string
		for i, host := range at {
			lines = append(lines, fmt.Sprintf("127.0.0.%d node%d", host, i+1))
		}
		s.names(lines...)
	}
	start := func(at ...int) (nodes []*process.Process) {
		for i, host := range at {
			nodes = append(nodes, s.launch("node", "--id", fmt.Sprint(i+1),
				"--disk", fmt.Sprintf("%s/node%d=20G", dir, i+1), "--etcd", etcd,
				"--listen", fmt.Sprintf("127.0.0.%d:%s", host, port),
				"--advertise", fmt.Sprintf("node%d:%s", i+1, port), "--insecure", "--http", ""))
		}
		return nodes
	}
	ask := func(args ...string) process.Result {
		return process.Try(t, "unshare", s.firn(append(args, "--api", "gw1:"+api, "--insecure")...)...)
	}
	ready := func() bool { return httpStatus("http://"+web+"/readyz") == 200 }

	point(11, 12, 13)
	nodes := start(11, 12, 13)
	s.launch("gateway", "--id", "gw1", "--data", filepath.Join(dir, "gw1"), "--etcd", etcd, "--nbd", process.Addr(t),
		"--api", "127.0.0.1:"+api, "--http", web)
	if r := ask("volume", "create", "v", "64M"); r.Exit != 0 {
		t.Fatalf("create a volume: %s", r.Stderr)
	}
	process.Until(t, "a majority of every group", ready)

	for _, n := range nodes {
		n.Kill()
	}
	nodes = start(12, 13, 11)
	const wrong = "node 1 answers there, not node 2"
	nodes[2].Await(nodes[2].Stderr, wrong)
	process.Until(t, "health to name the wrong node", func() bool {
		r := ask("health")
		return r.Exit == 1 && strings.Contains(r.Stdout, wrong)
	})
	point(12, 13, 11)
	process.Until(t, "a majority of every group, once the names are right", ready)
	if n := s.asked.Load(); n > 0 {
		t.Errorf("the proxy was asked %d times", n)
	}
}

// TestNodeWaitsForItsName starts a node whose listening name still resolves to another machine's
// address.
func TestNodeWaitsForItsName(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	s := newSite(t)
	_, etcd := process.Etcd(t, filepath.Join(dir, "etcd"))
	_, port, _ := strings.Cut(process.Addr(t), ":")
	s.names("192.0.2.7 node1") // reserved for documentation, so no machine has it
	node := process.Launch(t, "unshare", s.firn("node", "--id", "1", "--disk", dir+"/node=10G", "--etcd", etcd,
		"--listen", "node1:"+port, "--insecure", "--http", "")...)
	node.Await(node.Stderr, "waiting until the name resolves to this machine")
	s.names("127.0.0.9 node1")
	node.Await(node.Stdout, "node 1 serves on 127.0.0.9:"+port)
}
