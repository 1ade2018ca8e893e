//go:build e2e || system || long

package e2e

import (
	"fmt"
	"io"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"firn.io/firn/test/process"
)

func TestRDMAIsRefused(t *testing.T) {
	t.Parallel()
	up := "up --rdma --volume bad --data " + t.TempDir() // it never starts
	tls := " --rdma --id 1 --etcd http://" + process.Addr(t) + " --tls-cert c --tls-key k --tls-ca a"
	for args, want := range map[string]string{
		up:                                    "add --rdma-unencrypted",
		"node --disk " + t.TempDir() + tls:    "add --rdma-unencrypted",
		"gateway --data " + t.TempDir() + tls: "add --rdma-unencrypted",
		up + " --rdma-unencrypted":            "install the package firn-ucx",
		up + " --rdma-unencrypted --rdma-memory 1M": "--rdma-memory",
		up + " --rdma-unencrypted --rdma-min 2M":    "--rdma-min",
	} {
		r := process.Try(t, process.Firn, strings.Fields(args)...)
		if r.Exit != 2 || !strings.Contains(r.Stderr, want) {
			t.Errorf("firn %s: %+v", args, r)
		}
	}
}

func TestRDMABesideTCP(t *testing.T) {
	t.Parallel()
	rdmaBeside(t, process.Firn)
}

// rdmaBeside has two nodes and a gateway with UCX on shared memory, and a third node that runs another program.
func rdmaBeside(t *testing.T, other string) {
	dir := t.TempDir()
	firn, err := process.InstallUCX(process.Firn, dir)
	if err != nil {
		t.Fatal(err)
	}
	serve := func(args []string) *process.Role {
		return process.ServeBy(t, "env", slices.Concat([]string{"UCX_TLS=sm", firn}, args, []string{"--rdma"})...)
	}
	_, etcd := process.Etcd(t, dir+"/etcd")
	node := func(id int) []string {
		return process.NodeArgs(t, etcd, id, "--disk", fmt.Sprintf("%s/node%d=1G", dir, id))
	}
	third := process.ServeBy(t, other, node(3)...)
	all := []*process.Role{serve(node(1)), serve(node(2)),
		serve(process.GatewayArgs(t, etcd, dir, "a", "--memory", "0"))}
	gateway := all[2]
	gateway.Command("volume", "create", "v", "16M", "--replicas", "3")
	round := 0
	verify := func() {
		round++
		process.Run(t, "qemu-io", "-f", "raw", "-c", fmt.Sprintf("write -P %d 0 16M", round%256),
			"-c", fmt.Sprintf("read -P %d 0 16M", round%256), gateway.URI("v"))
	}
	shows := func(row string) {
		t.Helper()
		process.Until(t, row, func() bool { return regexp.MustCompile(row).MatchString(gateway.Command("status")) })
	}
	counts := func(r *process.Role, line string) bool {
		resp, err := http.Get("http://" + r.HTTP + "/metrics")
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()
		page, _ := io.ReadAll(resp.Body)
		return regexp.MustCompile(line).Match(page)
	}
	verify()
	shows(`\n1 +gateway a +\d+ +ucx \S*memory`)
	shows(`\n1 +node 3 +\d+ +tcp: the other side runs without --rdma`)
	verify()

	for _, r := range all[:2] {
		for _, pid := range r.Children() {
			_ = syscall.Kill(pid, syscall.SIGABRT) // that of a probe may have ended
		}
	}
	verify()
	process.Until(t, "a new driver", func() bool {
		gateway.Command("status") // it dials all nodes
		return counts(all[0], `firn_rdma_events_total{event="start"} [2-9]`) &&
			counts(gateway, `firn_rdma_connections{peer="node 1",transport="ucx `)
	})
	third.Kill() // it may have led every group
	process.Until(t, "payloads over UCX", func() bool {
		verify()
		return counts(gateway, `firn_rdma_bytes_total{what="sent"} [1-9]`) &&
			counts(gateway, `firn_rdma_bytes_total{what="received"} [1-9]`)
	})
	if !counts(gateway, `firn_rdma_bytes_total{what="copied"} 0\n`) {
		t.Error("the gateway has copied payloads")
	}
	for _, r := range slices.Backward(all) {
		if err := r.Stop(); err != nil {
			t.Error(err)
		}
	}
}
