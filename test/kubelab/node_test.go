//go:build suites

package kubelab

import (
	"encoding/base64"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"firn.io/firn/test/process"
)

// node is a node of Kubernetes. What a test does to it is undone when that test ends.
type node struct {
	name, ip string
	// off is the lock that keeps scripts/cluster from starting the node again.
	off *os.File
	cut bool
}

// The same as in scripts/cluster.
var (
	guests     = []*node{{name: "guest1", ip: "10.77.0.11"}, {name: "guest2", ip: "10.77.0.12"}}
	containers = []*node{{name: "box1", ip: "10.77.0.21"}, {name: "box2", ip: "10.77.0.22"},
		{name: "box3", ip: "10.77.0.23"}}
	allNodes = slices.Concat(guests, containers)
)

const shellPort = "2222"

// shell runs a script as root, which ends at its first error. Stdout has the errors too.
func (n *node) shell(script string) (process.Result, error) {
	conn, err := net.DialTimeout("tcp", net.JoinHostPort(n.ip, shellPort), 30*time.Second)
	if err != nil {
		return process.Result{}, err
	}
	defer conn.Close()
	conn.SetDeadline(time.Now().Add(patience))
	fmt.Fprintf(conn, "(set -e; eval '%s') </dev/null; printf '\\n%%d' $?; exit\n",
		strings.ReplaceAll(script, "'", `'\''`))
	all, err := io.ReadAll(conn)
	last := strings.LastIndexByte(string(all), '\n')
	exit, noStatus := strconv.Atoi(string(all[last+1:]))
	if last < 0 || noStatus != nil {
		return process.Result{}, fmt.Errorf("the shell ended early (%v): %s", err, all)
	}
	return process.Result{Stdout: string(all[:last]), Exit: exit}, nil
}

func (n *node) try(t *testing.T, script string) process.Result {
	t.Helper()
	r, err := n.shell(script)
	if err != nil {
		t.Fatalf("on %s: %s: %v", n.name, script, err)
	}
	return r
}

func (n *node) run(t *testing.T, script string) string {
	t.Helper()
	r := n.try(t, script)
	if r.Exit != 0 {
		t.Fatalf("on %s: %s: exit %d\n%s", n.name, script, r.Exit, r.Stdout)
	}
	return strings.TrimSpace(r.Stdout)
}

// put writes a small file, which stays after the test.
func (n *node) put(t *testing.T, path, content string) {
	t.Helper()
	n.run(t, fmt.Sprintf(`mkdir -p "$(dirname %[1]q)"; echo %[2]s | base64 -d >%[1]q; sync %[1]q`, path,
		base64.StdEncoding.EncodeToString([]byte(content))))
}

// cutOff drops all packets to and from the node, except those of its shell.
func (n *node) cutOff(t *testing.T) {
	t.Helper()
	n.run(t, `nft 'table ip cut {
		chain in { type filter hook prerouting priority -400; tcp dport `+shellPort+` accept; iif eth0 drop; }
		chain out { type filter hook postrouting priority 400; tcp sport `+shellPort+` accept; oif eth0 drop; }
	}'`)
	n.cut = true
	t.Cleanup(func() { n.reconnect(t) })
}

func (n *node) reconnect(t *testing.T) {
	t.Helper()
	if n.cut {
		n.cut = false
		n.run(t, "nft delete table ip cut")
		n.awaitReady(t, true)
	}
}

// powerOff ends the node at once. A guest loses its page cache.
func (n *node) powerOff(t *testing.T) {
	t.Helper()
	var err error
	if n.off, err = lockFile(lab + "/" + n.name + ".off"); err != nil {
		t.Fatal(err)
	}
	n.cut = false
	t.Cleanup(func() { n.powerOn(t) })
	process.Run(t, "sh", "-ec", `kill -KILL "$(cat "$0.pid")"; flock "$0.on" true`, lab+"/"+n.name)
}

func (n *node) powerOn(t *testing.T) {
	t.Helper()
	if n.off != nil {
		n.awaitBoot(t, func() { n.off.Close() })
		n.off = nil
	}
}

// reboot shuts a guest down in order, and starts it again.
func (n *node) reboot(t *testing.T) {
	t.Helper()
	// The shell may end before it has answered.
	n.awaitBoot(t, func() { n.shell("systemctl start --no-block reboot.target") })
}

func (n *node) awaitBoot(t *testing.T, start func()) {
	t.Helper()
	before, _ := n.status(t)
	start()
	until(t, n.name+" to boot", func() bool {
		boot, ready := n.status(t)
		return ready && boot != before
	})
}

func (n *node) status(t *testing.T) (bootID string, ready bool) {
	t.Helper()
	type condition struct{ Type, Status string }
	var object struct {
		Status struct {
			Conditions []condition
			NodeInfo   struct{ BootID string }
		}
	}
	if err := readAPI("/api/v1/nodes/"+n.name, &object); err != nil {
		t.Fatal(err)
	}
	return object.Status.NodeInfo.BootID, slices.Contains(object.Status.Conditions, condition{"Ready", "True"})
}

func (n *node) awaitReady(t *testing.T, want bool) {
	t.Helper()
	until(t, fmt.Sprintf("%s to have Ready=%v", n.name, want), func() bool {
		_, ready := n.status(t)
		return ready == want
	})
}

// outOfService tells Kubernetes that the node is dead.
func (n *node) outOfService(t *testing.T) (untaint func()) {
	t.Helper()
	const taint = "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"
	kubectl(t, "taint", "nodes", n.name, taint)
	untaint = sync.OnceFunc(func() { kubectl(t, "taint", "nodes", n.name, taint+"-") })
	t.Cleanup(untaint)
	return untaint
}
