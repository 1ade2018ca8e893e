//go:build e2e || system || long

package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"firn.io/firn/cluster/meta/metatest"
	"firn.io/firn/test/process"
)

// etcdMembers is an etcd of three members on two hosts, which are network namespaces without a
// connection to the outside. The third member is alone on the second host, which has one link to
// the other members and one to the clients.
type etcdMembers struct {
	t          testing.TB
	near, far  string // the hosts' network namespaces
	processes  [3]*process.Process
	Endpoints  string
	dir, peers string
}

const (
	memberPeers   = "http://10.77.1.%d:238%d" // the address ends with the host's number
	memberClients = "http://10.77.2.%d:237%d"
)

func startMembers(t testing.TB) *etcdMembers {
	t.Helper()
	m := &etcdMembers{t: t, dir: t.TempDir()}
	m.near, m.far = fmt.Sprintf("firn-%d-near", os.Getpid()), fmt.Sprintf("firn-%d-far", os.Getpid())
	for _, host := range []string{m.near, m.far} {
		process.Run(t, "ip", "netns", "add", host)
		t.Cleanup(func() { process.Try(t, "ip", "netns", "delete", host) })
		process.Run(t, "ip", "-n", host, "link", "set", "lo", "up")
	}
	for net, link := range []string{"peers", "clients"} {
		process.Run(t, "ip", "-n", m.near, "link", "add", link, "type", "veth", "peer", "name", link, "netns", m.far)
		for number, host := range []string{m.near, m.far} {
			process.Run(t, "ip", "-n", host, "address", "add", fmt.Sprintf("10.77.%d.%d/24", net+1, number+1),
				"dev", link)
			process.Run(t, "ip", "-n", host, "link", "set", link, "up")
		}
	}
	var endpoints, peers []string
	for i := range m.processes {
		endpoints = append(endpoints, m.url(memberClients, i))
		peers = append(peers, fmt.Sprintf("m%d=%s", i, m.url(memberPeers, i)))
	}
	// Clients try the member that will be cut off first.
	m.Endpoints, m.peers = endpoints[2]+","+endpoints[0]+","+endpoints[1], strings.Join(peers, ",")
	for i := range m.processes {
		clients, peers := m.url(memberClients, i), m.url(memberPeers, i)
		m.processes[i] = m.launch(m.host(i), "env", metatest.AsEtcd, os.Args[0], "--name", fmt.Sprintf("m%d", i),
			"--data-dir", fmt.Sprintf("%s/etcd%d", m.dir, i), "--listen-client-urls", clients,
			"--advertise-client-urls", clients, "--listen-peer-urls", peers, "--initial-advertise-peer-urls", peers,
			"--initial-cluster", m.peers, "--heartbeat-interval", "200", "--election-timeout", "2000")
	}
	return m
}

func (m *etcdMembers) host(i int) string {
	if i == 2 {
		return m.far
	}
	return m.near
}

func (m *etcdMembers) url(format string, i int) string {
	number := 1
	if i == 2 {
		number = 2
	}
	return fmt.Sprintf(format, number, i)
}

func (m *etcdMembers) launch(host string, line ...string) *process.Process {
	m.t.Helper()
	return process.Launch(m.t, "ip", append([]string{"netns", "exec", host}, line...)...)
}

// firn runs a command on the near host.
func (m *etcdMembers) firn(args ...string) process.Result {
	m.t.Helper()
	return process.Try(m.t, "ip", append([]string{"netns", "exec", m.near, process.Firn}, args...)...)
}

// cut removes or restores the link between the third member and the others. Clients can reach the
// third member all the time.
func (m *etcdMembers) cut(away bool) {
	m.t.Helper()
	state := "up"
	if away {
		state = "down"
	}
	process.Run(m.t, "ip", "-n", m.far, "link", "set", "peers", state)
}

// TestMemberOfEtcdCutOff cuts one of three members off from the other members, but not from its
// clients. Then it pauses each member in turn. Operations that need etcd must continue, and the
// gateway must keep its volumes.
func TestMemberOfEtcdCutOff(t *testing.T) {
	t.Parallel()
	m := startMembers(t)
	const api = "127.0.0.1:7400"
	node := m.launch(m.near, process.Firn, "node", "--id", "1", "--disk", m.dir+"/node=20G", "--etcd", m.Endpoints)
	gateway := m.launch(m.near, process.Firn, "gateway", "--id", "gw1", "--data", m.dir+"/gw1", "--etcd", m.Endpoints,
		"--api", api)
	node.Await(node.Stdout, "ready; Ctrl-C stops")
	gateway.Await(gateway.Stdout, "ready; Ctrl-C stops")
	made := 0
	create := func() process.Result {
		made++
		return m.firn("volume", "create", fmt.Sprintf("v%d", made), "1M", "--api", api)
	}
	// goesOn creates volumes once the remaining members have a leader.
	goesOn := func(what string) {
		t.Helper()
		process.Until(t, "a leader of etcd with "+what, func() bool { return create().Exit == 0 })
		for range 8 {
			if r := create(); r.Exit != 0 {
				t.Errorf("with %s: %s", what, r.Stderr)
			}
		}
	}
	rounds := 1
	if long {
		rounds = 4
	}
	for range rounds {
		m.cut(true)
		goesOn("a member cut off")
		m.cut(false)
		if !long {
			continue
		}
		for i, p := range m.processes {
			goesOn("all members")
			p.Signal(syscall.SIGSTOP)
			goesOn(fmt.Sprintf("member %d paused", i+1))
			p.Signal(syscall.SIGCONT)
		}
	}
	var status struct {
		Volumes []struct{} `json:"volumes"`
	}
	// The member that is back may cause an election, and the status waits only briefly for etcd.
	process.Until(t, "a status with volumes", func() bool {
		r := m.firn("status", "--json", "--api", api)
		if r.Exit != 0 || json.Unmarshal([]byte(r.Stdout), &status) != nil {
			t.Fatalf("status: exit %d, %s%s", r.Exit, r.Stdout, r.Stderr)
		}
		return len(status.Volumes) > 0
	})
}

// TestEtcdWithoutRoom checks an etcd that has used up its quota and refuses every transaction with
// a Put. Attached volumes stay usable. A node and a gateway that are started in this state wait,
// and the node serves its replicas in the meantime. Both continue without help once there is room.
func TestEtcdWithoutRoom(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	clients := process.Addr(t)
	url := "http://" + clients
	etcd := process.Launch(t, "etcd", append(process.EtcdArgs(dir+"/etcd", clients, process.Addr(t)),
		"--quota-backend-bytes", "8000000")...)
	etcd.Await(etcd.Stderr, "ready to serve client requests")
	node := process.Node(t, url, 1, "--disk", dir+"/node=20G")
	gateway := process.Gateway(t, url, dir, "gw1")
	gateway.Command("volume", "create", "v", "64M")
	dev := dialVolume(t, gateway.NBD, "v", 1)
	if err := dev.WriteAt(t.Context(), []byte(strings.Repeat("a", 4096)), 0); err != nil {
		t.Fatal(err)
	}

	c, err := clientv3.New(clientv3.Config{Endpoints: []string{url}})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	var last *clientv3.PutResponse
	for {
		r, err := c.Put(t.Context(), "/others", strings.Repeat("x", 1<<20))
		if errors.Is(err, rpctypes.ErrNoSpace) {
			break
		}
		if err != nil {
			t.Fatal(err)
		}
		last = r
	}

	if err := node.Stop(); err != nil {
		t.Fatal(err)
	}
	again := process.Launch(t, process.Firn, node.Args()...)
	second := process.Addr(t)
	waits := process.Launch(t, process.Firn, "gateway", "--id", "gw2", "--data", dir+"/gw2", "--etcd", url,
		"--nbd", process.Addr(t), "--api", second, "--http", "")
	for _, p := range []*process.Process{again, waits} {
		p.Await(p.Stderr, "etcd's quota is used up")
	}
	got := make([]byte, 4096)
	if err := dev.ReadAt(t.Context(), got, 0); err != nil || got[0] != 'a' {
		t.Errorf("read from a node that waits: %q, %v", got[:1], err)
	}
	process.Until(t, "health to tell what to do", func() bool {
		r := process.Try(t, process.Firn, "health", "--api", second)
		return r.Exit == 1 && strings.Contains(r.Stdout, "etcd has used up its quota") &&
			strings.Contains(r.Stdout, "etcdctl alarm disarm")
	})
	if long {
		lasting(time.Minute) // longer than any other limit on a start
	}

	if _, err := c.Compact(t.Context(), last.Header.Revision); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Defragment(t.Context(), url); err != nil {
		t.Fatal(err)
	}
	if _, err := c.AlarmDisarm(t.Context(), &clientv3.AlarmMember{}); err != nil {
		t.Fatal(err)
	}
	again.Await(again.Stdout, `"ready": true`)
	waits.Await(waits.Stdout, "ready; Ctrl-C stops")
}

// TestDamagedEmbeddedEtcd damages the database of the embedded etcd. The user must see why it does
// not start and what to do. Without etcd's files, the volumes must come back from the disks.
func TestDamagedEmbeddedEtcd(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	s := process.Up(t, dir, "--volume", "v=64M")
	libnbd(t, s.URI("v"), "h.pwrite(b'x'*4096, 0)")
	if err := s.Stop(); err != nil {
		t.Fatal(err)
	}
	name := dir + "/etcd/member/snap/db"
	fails := func(exit int, says ...string) {
		t.Helper()
		r := process.Try(t, process.Firn, s.Args()...)
		for _, text := range says {
			if r.Exit != exit || !strings.Contains(r.Stderr, text) || strings.Contains(r.Stderr, "goroutine") {
				t.Errorf("exit %d, want %d and %q: %s", r.Exit, exit, text, r.Stderr)
			}
		}
	}

	// Only etcd itself finds a value that does not decode, and ends the process.
	db, err := bbolt.Open(name, 0o600, nil)
	if err == nil {
		err = db.Update(func(tx *bbolt.Tx) error {
			revision := []byte("\x00\x00\x01\x00\x00\x00\x00\x00_\x00\x00\x00\x00\x00\x00\x00\x00")
			return tx.Bucket([]byte("key")).Put(revision, []byte{0xff})
		})
		err = errors.Join(err, db.Close())
	}
	if err != nil {
		t.Fatal(err)
	}
	fails(6, "etcd cannot go on", "move its folder away")

	if err := os.Truncate(name, 4*4096); err != nil {
		t.Fatal(err)
	}
	fails(11, "is damaged", "mv "+dir+"/etcd")

	if err := os.Rename(dir+"/etcd", dir+"/etcd.damaged"); err != nil {
		t.Fatal(err)
	}
	s = s.Again()
	libnbd(t, s.URI("v"), "assert bytes(h.pread(4096, 0)) == b'x'*4096")
}
