//go:build e2e || system || long

package e2e

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"firn.io/firn/test/faultproxy"
	"firn.io/firn/test/process"
)

// TestTierOutages checks that hot data can be read and written while the object store refuses
// connections, swallows requests, or is too busy. Reads of cold data wait, and are answered when
// the store is back.
func TestTierOutages(t *testing.T) {
	for _, server := range s3Servers() {
		t.Run(server.name, func(t *testing.T) { tierOutages(t, server.start(t, t.TempDir())) })
	}
}

// s3Server is a kind of S3 server.
type s3Server struct {
	name  string
	start func(t testing.TB, dir string) *process.S3Server
}

// s3Servers returns the kinds of S3 server that the tests use.
func s3Servers() []s3Server {
	all := []s3Server{{"versitygw", process.S3}}
	if long {
		all = append(all, s3Server{"minio", process.MinIO})
	}
	return all
}

func tierOutages(t *testing.T, s3 *process.S3Server) {
	proxy := startProxy(t, s3.Addr)
	var busy atomic.Bool
	behind := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: proxy.Addr()})
	behind.ErrorHandler = func(http.ResponseWriter, *http.Request, error) { panic(http.ErrAbortHandler) }
	front := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if busy.Load() {
			w.WriteHeader(http.StatusServiceUnavailable)
			fmt.Fprint(w,
				`<?xml version="1.0"?><Error><Code>SlowDown</Code><Message>Reduce your request rate.</Message></Error>`)
			return
		}
		behind.ServeHTTP(w, r)
	}))
	defer front.Close()
	defer front.CloseClientConnections()

	s := process.Up(t, t.TempDir(), "--tier", s3.URL("cold", strings.TrimPrefix(front.URL, "http://")),
		"--tier-after", "never", "--memory", "0", "--volume", "v=64M")
	uri := s.URI("v")
	io := func(commands ...string) process.Result {
		args := []string{"-f", "raw"}
		for _, c := range commands {
			args = append(args, "-c", c)
		}
		return process.Try(t, "qemu-io", append(args, uri)...)
	}
	must := func(commands ...string) {
		t.Helper()
		if r := io(commands...); r.Exit != 0 || strings.Contains(r.Stdout, "failed") {
			t.Fatalf("%v: exit %d, %s%s", commands, r.Exit, r.Stdout, r.Stderr)
		}
	}
	must("write -P 7 0 16M")
	s.Command("tier", "now", "v")
	must("write -P 8 32M 1M")

	for i, outage := range []struct {
		name       string
		begin, end func()
	}{
		{"refused", func() { proxy.Set(faultproxy.Refuse, 0); proxy.Cut() }, func() { proxy.Set(faultproxy.Pass, 0) }},
		{"swallowed", func() { proxy.Set(faultproxy.Blackhole, 0) }, func() { proxy.Set(faultproxy.Pass, 0) }},
		{"busy", func() { busy.Store(true) }, func() { busy.Store(false) }},
	} {
		t.Run(outage.name, func(t *testing.T) {
			outage.begin()
			cold := make(chan process.Result, 1)
			go func() { cold <- io(fmt.Sprintf("read -P 7 %dM 1M", 4*i)) }()
			process.Until(t, "the read to wait",
				func() bool { return metric(t, s, `firn_tier_waiting_reads{node="1"}`) > 0 })
			process.Until(t, "health to say so", func() bool {
				r := process.Try(t, process.Firn, "health", "--api", s.API)
				return r.Exit != 0 && strings.Contains(r.Stdout, "object store")
			})
			process.Until(t, "the metric to say so",
				func() bool { return metric(t, s, `firn_tier_problem{node="1"}`) == 1 })
			must("read -P 8 32M 1M", "write -P 8 33M 1M", fmt.Sprintf("write -P 7 %dM 1M", 4*i+2))
			select {
			case r := <-cold:
				t.Fatalf("a cold read was answered without the store: %s%s", r.Stdout, r.Stderr)
			default:
			}
			outage.end()
			if r := <-cold; r.Exit != 0 || strings.Contains(r.Stdout, "failed") {
				t.Errorf("the cold read: exit %d, %s%s", r.Exit, r.Stdout, r.Stderr)
			}
		})
	}
	must("read -P 7 0 16M")
	process.Until(t, "health to be clean",
		func() bool { return process.Try(t, process.Firn, "health", "--api", s.API).Exit == 0 })
}

// TestTierFsck checks that a lost object makes only its own range unreadable. The check and `firn
// health` name the range, and writing to it again repairs it.
func TestTierFsck(t *testing.T) {
	s3 := process.S3(t, t.TempDir())
	s := process.Up(t, t.TempDir(), "--tier", s3.URL("cold", s3.Addr), "--tier-after", "never", "--memory", "0",
		"--volume", "v=64M")
	io := func(command string) bool {
		r := process.Try(t, "qemu-io", "-f", "raw", "-c", command, s.URI("v"))
		return r.Exit == 0 && !strings.Contains(r.Stdout, "failed")
	}
	if !io("write -P 7 0 8M") {
		t.Fatal("a write failed")
	}
	s.Command("tier", "now", "v")
	if out := s.Command("tier", "fsck"); !strings.Contains(out, "nothing is missing") {
		t.Errorf("fsck: %s", out)
	}
	objects, err := filepath.Glob(filepath.Join(s3.Dir, "cold/firn/*/*/*-*"))
	if err != nil || len(objects) != 2 {
		t.Fatalf("the objects are %v, %v", objects, err)
	}
	if err := os.Remove(objects[0]); err != nil {
		t.Fatal(err)
	}
	r := process.Try(t, process.Firn, "tier", "fsck", "--json", "--api", s.API)
	var found struct {
		Missing int `json:"missing"`
		Lost    []struct {
			Volume string `json:"volume"`
			Offset int64  `json:"offset"`
			Bytes  int64  `json:"bytes"`
		} `json:"lost"`
	}
	if err := json.Unmarshal([]byte(r.Stdout), &found); err != nil || r.Exit != 11 || found.Missing != 1 ||
		len(found.Lost) != 1 || found.Lost[0].Volume != "v" || found.Lost[0].Bytes != 4<<20 {
		t.Fatalf("fsck: exit %d, %s%s", r.Exit, r.Stdout, r.Stderr)
	}
	lost := found.Lost[0].Offset
	if io(fmt.Sprintf("read %d 64k", lost)) || !io(fmt.Sprintf("read -P 7 %d 4M", 4<<20-lost)) {
		t.Error("the lost range reads, or the other one does not")
	}
	awaitOutput(t, s, "health", 1, `volume "v": the object store has lost 4`)
	if n := metric(t, s, `firn_tier_lost_ranges{node="1"}`); n != 1 {
		t.Errorf("the metric counts %v lost ranges", n)
	}
	if !io(fmt.Sprintf("write -P 9 %d 4M", lost)) || !io(fmt.Sprintf("read -P 9 %d 4M", lost)) {
		t.Error("the range cannot be written again")
	}
	process.Until(t, "health to be clean",
		func() bool { return process.Try(t, process.Firn, "health", "--api", s.API).Exit == 0 })
}

// TestTierOtherWays checks reads of cold data if one node cannot reach the object store. They must
// cost only one more request, to another node with the same data.
func TestTierOtherWays(t *testing.T) {
	dir := t.TempDir()
	s3 := process.S3(t, t.TempDir())
	var ways [3]*faultproxy.Proxy
	c := startClusterOf(t, dir, func(i int) []string {
		ways[i] = startProxy(t, s3.Addr)
		return []string{"--disk", fmt.Sprintf("%s/node%d=2G", dir, i+1), "--tier", s3.URL("cold", ways[i].Addr()),
			"--tier-after", "never"}
	})
	c.gateway.Command("volume", "create", "v", "256M")
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 7 0 32M", c.gateway.URI("v"))
	c.gateway.Command("tier", "now", "v")
	onceIdle(t, c.gateway, "detach", "v")
	for i, mode := range []faultproxy.Mode{faultproxy.Refuse, faultproxy.Blackhole} {
		ways[i].Set(mode, 0)
		ways[i].Cut()
		other := process.Gateway(t, c.etcdURL, dir,
			fmt.Sprintf("gw%d", i+2)) // this gateway has nothing in its cache yet
		if out := process.Run(t, "qemu-io", "-f", "raw", "-c", "read -P 7 0 32M",
			other.URI("v")); strings.Contains(out, "failed") {
			t.Error(out)
		}
		onceIdle(t, other, "detach", "v")
		if err := other.Stop(); err != nil {
			t.Error(err)
		}
	}
}
