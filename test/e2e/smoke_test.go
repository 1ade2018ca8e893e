//go:build smoke || e2e || system || long

package e2e

import (
	"encoding/json"
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"

	"firn.io/firn/test/process"
	"firn.io/firn/test/stamp"
)

// The tests of this file take the whole path as an ordinary user, with the clients of libnbd, QEMU and libiscsi.

func fillFrom(t *testing.T, file, uri string) {
	t.Helper()
	process.Run(t, "qemu-img", "convert", "-n", "-f", "raw", "-O", "raw", file, uri)
}

// sameAs also checks that whatever one has beyond the end of the other is zero.
func sameAs(t *testing.T, file, uri string) {
	t.Helper()
	process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", file, uri)
}

func TestSmokeFirstCommandOfTheReadme(t *testing.T) {
	readme, err := os.ReadFile("../../README.md")
	first := regexp.MustCompile("```sh\n(.*)\n").FindSubmatch(readme)
	if first == nil {
		t.Fatalf("the README has no command: %v", err)
	}
	args, ok := strings.CutPrefix(string(first[1]), "go run ./cmd/firn ")
	if !ok {
		t.Fatalf("the README begins with %s", first[1])
	}
	dir, nbd := t.TempDir(), process.Addr(t)
	up := process.Launch(t, "env", append([]string{"-C", dir, "FIRN_NBD=" + nbd, "FIRN_API=" + process.Addr(t),
		"FIRN_HTTP=" + process.Addr(t), process.Firn}, strings.Fields(args)...)...)
	up.Await(up.Stdout, "\nready")
	image(t, dir+"/in.img", 32<<20, 1)
	fillFrom(t, dir+"/in.img", "nbd://"+nbd+"/demo")
	sameAs(t, dir+"/in.img", "nbd://"+nbd+"/demo")

	up.Kill()
	up = up.Again()
	up.Await(up.Stdout, "\nready")
	sameAs(t, dir+"/in.img", "nbd://"+nbd+"/demo")
}

// What one protocol writes, the other reads, also when both layers of the cache had the old data.
func TestSmokeBothProtocolsAndTheCache(t *testing.T) {
	dir := t.TempDir()
	s := process.Up(t, dir+"/data", "--iscsi", process.Addr(t), "--volume", "v=40M", "--memory", "16M",
		"--ssd-size", "64M")
	if targets := process.Run(t, "iscsi-ls", "iscsi://"+s.ISCSI); !strings.Contains(targets, iqn+"v ") {
		t.Errorf("discovery finds %q", targets)
	}
	uris := []string{s.URI("v"), "iscsi://" + s.ISCSI + "/" + iqn + "v/0"}
	for i, uri := range uris {
		image(t, dir+"/in.img", 40<<20, uint64(i))
		fillFrom(t, dir+"/in.img", uri)
		sameAs(t, dir+"/in.img", uris[1-i])
		for _, answer := range []string{"lent", "ssd"} {
			hits := func() float64 { return metric(t, s, `firn_cache_reads_total{answer="`+answer+`"}`) }
			before := hits()
			process.Until(t, "the cache to answer as "+answer, func() bool {
				process.Run(t, "nbdcopy", "--request-size=65536", s.URI("v"), dir+"/out.img")
				process.Run(t, "cmp", dir+"/in.img", dir+"/out.img")
				return hits() > before
			})
		}
	}
}

// joinThree starts three joined servers. Their loopback addresses belong to this process.
func joinThree(t *testing.T) (servers [3]*process.Role) {
	for i := range servers {
		n := os.Getpid()<<2 | i // process ids have 22 bits
		args := []string{"--address", fmt.Sprintf("127.%d.%d.%d:17440", n>>16, n>>8&255, n&255), "--capacity", "2G",
			"--memory", "0"}
		if i > 0 {
			args = append(args, "--join", strings.TrimSpace(servers[0].Command("invite")))
		}
		servers[i] = process.Up(t, t.TempDir(), args...)
	}
	return servers
}

// canStop waits until the cluster can do without the server.
func canStop(t *testing.T, s *process.Role) {
	t.Helper()
	awaitOutput(t, s, "server can-stop", 0)
}

func TestSmokeThreeServersKilledUnderWrites(t *testing.T) {
	servers := joinThree(t)
	canStop(t, servers[2])
	servers[0].Command("volume", "create", "v", "64M", "--replicas", "3")
	load := stamp.NewLoad(stamp.Options{Seed: 1, Sectors: 64 << 20 / stamp.SectorBytes, Workers: 4, MaxSectors: 64,
		ReadPercent: 30, TrimPercent: 5, ErrorsEnd: true})
	dev := dialVolume(t, servers[0].NBD, "v", 4)
	goOn, stop := background(t, load, dev)
	for i := 1; i < len(servers); i++ {
		goOn(200)
		canStop(t, servers[i])
		servers[i].Kill()
		goOn(400)
		servers[i] = servers[i].Again()
	}
	canStop(t, servers[0])
	if err := stop(); err != nil {
		t.Fatalf("the load: %v", err)
	}
	verify(t, load, dev)
	copied := t.TempDir() + "/v.img"
	process.Run(t, "nbdcopy", servers[0].URI("v"), copied)

	// Each of the two that remain has missed writes.
	servers[0].Kill()
	process.Until(t, "another server to take the volume", func() bool {
		return process.Try(t, "qemu-io", "-f", "raw", "-c", "flush", servers[1].URI("v")).Exit == 0
	})
	sameAs(t, copied, servers[1].URI("v"))
}

func TestSmokeToS3AndBack(t *testing.T) {
	dir, s3 := t.TempDir(), process.S3(t, t.TempDir())
	s := process.Up(t, dir+"/data", "--volume", "v=32M", "--memory", "0", "--tier", s3.URL("cold", s3.Addr),
		"--tier-after", "never")
	image(t, dir+"/in.img", 32<<20, 2)
	fillFrom(t, dir+"/in.img", s.URI("v"))
	var moved struct {
		Cold int64 `json:"cold_bytes"`
		Used int64 `json:"used_bytes"`
	}
	if err := json.Unmarshal([]byte(s.Command("tier", "now", "v", "--json")), &moved); err != nil ||
		moved.Cold == 0 || moved.Used != 0 {
		t.Fatalf("the move ends with %+v, %v", moved, err)
	}
	s.Kill()
	s = s.Again()
	sameAs(t, dir+"/in.img", s.URI("v"))

	s.Command("tier", "recall", "v")
	s3.Kill()
	sameAs(t, dir+"/in.img", s.URI("v"))
}

func TestSmokeBackupOutlivesItsCluster(t *testing.T) {
	dir, s3 := t.TempDir(), process.S3(t, t.TempDir())
	store := s3.URL("backups", s3.Addr)
	s := process.Up(t, dir+"/first", "--volume", "v=32M")
	image(t, dir+"/in.img", 32<<20, 3)
	fillFrom(t, dir+"/in.img", s.URI("v"))
	s.Command("backup", "v", store)
	for _, both := range []string{dir + "/in.img", s.URI("v")} {
		process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 7 1M 68k", "-c", "write -z 8M 4M", both)
	}
	s.Command("backup", "v", store)
	s.Kill()

	s = process.Up(t, dir+"/second")
	s.Command("restore", store, "v")
	sameAs(t, dir+"/in.img", s.URI("v"))
}
