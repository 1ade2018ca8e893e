//go:build system || long

package e2e

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"firn.io/firn/cluster/meta/metatest"
	"firn.io/firn/test/process"
)

// TestFromOneServerToThree follows docs/guide/howto/one-server-to-several.md: nodes, a
// gateway and an etcd of three members take over the folder of `firn up`. Its volume must be there
// at once. Once it has three replicas, it and the gateway must survive the loss of the first server.
func TestFromOneServerToThree(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	at := func(name string) string { return filepath.Join(dir, name) }
	image(t, at("image"), 48<<20, 7)
	up := process.Up(t, at("up"), "--volume", "db=48M", "--capacity", "2G")
	process.Run(t, "nbdcopy", at("image"), up.URI("db"))
	if err := up.Stop(); err != nil {
		t.Fatal(err)
	}

	member := func(name, folder, peer string, args ...string) (*process.Process, string) {
		clients := "http://" + process.Addr(t)
		p := process.Launch(t, "env", append([]string{metatest.AsEtcd, os.Args[0], "--name", name, "--data-dir", folder,
			"--listen-client-urls", clients, "--advertise-client-urls", clients,
			"--listen-peer-urls", peer}, args...)...)
		p.Await(p.Stderr, "ready to serve client requests")
		return p, clients
	}
	peer := "http://" + process.Addr(t)
	first, endpoint := member("firn", at("up/etcd"), peer)
	etcd, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, Logger: zap.NewNop()})
	if err != nil {
		t.Fatal(err)
	}
	defer etcd.Close()
	listed, err := etcd.MemberList(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if _, err := etcd.MemberUpdate(t.Context(), listed.Members[0].ID, []string{peer}); err != nil {
		t.Fatal(err)
	}
	members, endpoints := []string{"firn=" + peer}, []string{endpoint} // members as in --initial-cluster
	for _, name := range []string{"n2", "n3"} {
		peer := "http://" + process.Addr(t)
		process.Until(t, "etcd to take the member "+name,
			func() bool { // it refuses for some seconds after the last one
				_, err := etcd.MemberAdd(t.Context(), []string{peer})
				return err == nil
			})
		members = append(members, name+"="+peer)
		_, endpoint := member(name, at(name), peer, "--initial-advertise-peer-urls", peer,
			"--initial-cluster", strings.Join(members, ","), "--initial-cluster-state", "existing")
		endpoints = append(endpoints, endpoint)
	}

	all := strings.Join(endpoints, ",")
	node := process.Node(t, all, 1, "--disk", at("up/node-1")+"=2G")
	for id := 2; id <= 3; id++ {
		process.Node(t, all, id, "--disk", fmt.Sprintf("%s=2G", at(fmt.Sprint("disk", id))))
	}
	gateway := process.Gateway(t, all, dir, "gw1")
	same := func(volume string) {
		t.Helper()
		process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", at("image"), gateway.URI(volume))
	}
	same("db")
	gateway.Command("volume", "set", "db", "replicas=3")
	process.Until(t, "each node to have a replica of every group", func() bool {
		var s struct {
			Groups uint32
			Nodes  []struct {
				Given uint32 `json:"given_replicas"`
			}
			Repairs []any
		}
		if err := json.Unmarshal([]byte(gateway.Command("status", "--json")), &s); err != nil {
			t.Fatal(err)
		}
		whole := s.Groups > 0 && len(s.Nodes) == 3 && len(s.Repairs) == 0
		for _, n := range s.Nodes {
			whole = whole && n.Given == s.Groups
		}
		return whole
	})
	node.Kill()
	first.Kill()
	same("db")
	process.Until(t, "the gateway to be ready without the first server",
		func() bool { return httpStatus("http://"+gateway.HTTP+"/readyz") == 200 })
}
