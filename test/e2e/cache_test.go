//go:build e2e || system || long

package e2e

import (
	"errors"
	"os"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestMemoryAnswersBothProtocols checks that data that a client has read is answered from memory
// over both protocols, but never after it was overwritten.
func TestMemoryAnswersBothProtocols(t *testing.T) {
	t.Parallel()
	s := upISCSI(t, "--volume", "v=64M")
	nbd, scsi := s.URI("v"), "iscsi://"+s.ISCSI+"/"+iqn+"v/0"
	lent := func() float64 { return metric(t, s.Role, `firn_cache_reads_total{answer="lent"}`) }
	io := func(uri string, commands ...string) {
		t.Helper()
		args := []string{"-f", "raw"}
		for _, c := range commands {
			args = append(args, "-c", c)
		}
		if out := process.Run(t, "qemu-io", append(args, uri)...); strings.Contains(out, "verification failed") {
			t.Errorf("%s over %s:\n%s", commands, uri, out)
		}
	}
	io(nbd, "write -P 17 0 1M")
	for _, uri := range []string{nbd, scsi} {
		before := lent()
		process.Until(t, "memory to answer over "+uri, func() bool {
			io(uri, "read -P 17 0 4k", "read -P 17 4k 64k", "read -P 17 512 1k")
			return lent() > before
		})
		io(uri, "write -P 18 4k 4k", "read -P 18 4k 4k", "discard 8k 4k", "read -P 0 8k 4k", "write -P 17 4k 8k")
	}
}

// TestSSDOutlivesARestart checks that a gateway answers from its SSD what clients read before an
// orderly stop. After a kill, it reads from the cluster. Both answers must be correct.
func TestSSDOutlivesARestart(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	_, etcd := process.Etcd(t, dir+"/etcd")
	process.Node(t, etcd, 1, "--disk", dir+"/node=20G")
	g := process.Gateway(t, etcd, dir, "gw", "--memory", "16M", "--ssd", dir+"/ssd", "--ssd-size", "64M")
	g.Command("volume", "create", "v", "40M")
	image(t, dir+"/in.img", 40<<20, 4)
	process.Run(t, "nbdcopy", dir+"/in.img", g.URI("v"))
	held := func() float64 { return metric(t, g, `firn_cache_held_bytes{layer="ssd"}`) }
	read := func() {
		t.Helper()
		process.Run(t, "nbdcopy", "--request-size=65536", g.URI("v"), dir+"/out.img")
		process.Run(t, "cmp", dir+"/in.img", dir+"/out.img")
	}
	answered := func() bool {
		read()
		return metric(t, g, `firn_cache_reads_total{answer="ssd"}`) > 0
	}
	process.Until(t, "the SSD to answer", answered)
	if err := g.Stop(); err != nil {
		t.Fatal(err)
	}
	if g = g.Again(); held() == 0 {
		t.Error("nothing is left after a restart")
	}
	process.Until(t, "the SSD to answer after a restart", answered)
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 9 1M 1M", "-c", "read -P 9 1M 64k", g.URI("v"))
	process.Run(t, "nbdcopy", dir+"/in.img", g.URI("v"))
	read()
	g.Kill()
	if g = g.Again(); held() != 0 {
		t.Error("a gateway that was killed relies on its SSD")
	}
	read()
}

// TestSSDFlags checks that useless values are refused with the reason.
func TestSSDFlags(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	s := process.Up(t, dir+"/a", "--ssd", dir+"/ssd", "--ssd-size", "64M")
	mine := dir + "/mine/index"
	if err := errors.Join(os.Mkdir(dir+"/mine", 0o755), os.WriteFile(mine, []byte("precious"), 0o644)); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct{ args, why string }{
		{"--ssd-size 10M", "at least 64M"},
		{"--ssd-size 900T", "more than 512G"},
		{"--memory 0 --ssd " + dir + "/other", "needs --memory"},
		{"--ssd " + dir + "/ssd", "a folder of its own"},
		{"--ssd " + dir + "/mine", "not empty and not an SSD cache"},
		{"--ssd " + mine, "cannot be used"},
	} {
		r := process.Try(t, process.Firn, append([]string{"up", "--data", dir + "/b", "--nbd", process.Addr(t),
			"--api", process.Addr(t), "--http", process.Addr(t)}, strings.Fields(c.args)...)...)
		if r.Exit == 0 || !strings.Contains(r.Stderr, c.why) {
			t.Errorf("%s: exit %d, %q", c.args, r.Exit, r.Stderr)
		}
	}
	if p, err := os.ReadFile(mine); string(p) != "precious" {
		t.Errorf("a file of others holds %q: %v", p, err)
	}
	_ = s
}

// TestWithoutMemory checks that --memory 0 caches nothing, and that useless sizes are refused with
// the reason.
func TestWithoutMemory(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--memory", "0", "--volume", "v=64M")
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 1 0 64k", "-c", "read -P 1 0 64k", "-c", "read -P 1 0 64k",
		s.URI("v"))
	if body := page(t, s, "/metrics"); strings.Contains(body, "firn_cache_") {
		t.Error("there are metrics of a cache")
	}
	for size, why := range map[string]string{"15M": "at least 16M", "900T": "this machine or container has",
		"much": "not a size"} {
		r := process.Try(t, process.Firn, "up", "--data", t.TempDir()+"/new", "--nbd", process.Addr(t),
			"--api", process.Addr(t), "--http", process.Addr(t), "--memory", size)
		if r.Exit == 0 || !strings.Contains(r.Stderr, why) {
			t.Errorf("--memory %s: exit %d, %q", size, r.Exit, r.Stderr)
		}
	}
}
