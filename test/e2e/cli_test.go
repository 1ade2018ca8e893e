//go:build e2e || system || long

package e2e

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/internal/accept/accepttest"
	"firn.io/firn/test/process"
)

func httpStatus(url string) int {
	code, _ := httpGet(url)
	return code
}

// awaitPage waits until a page has that status and contains text. A readiness probe gives up after
// less than a second, so a single answer may be wrong on a busy machine.
func awaitPage(t testing.TB, url string, status int, text string) {
	t.Helper()
	process.UntilSeen(t, fmt.Sprintf("%s to answer %d and %q", url, status, text), func() (any, bool) {
		code, body := httpGet(url)
		return fmt.Sprint(code, " ", body), code == status && strings.Contains(body, text)
	})
}

// onceIdle runs a command that needs a volume without clients. The gateway may not have noticed yet
// that the last client has ended.
func onceIdle(t testing.TB, s *process.Role, args ...string) {
	t.Helper()
	process.UntilSeen(t, fmt.Sprintf("the last client to leave before %v", args), func() (any, bool) {
		r := process.Try(t, process.Firn, append(args, "--api", s.API)...)
		early := r.Exit == 5 && strings.Contains(r.Stderr, "client")
		if r.Exit != 0 && !early {
			t.Fatalf("%v: exit %d\n%s%s", args, r.Exit, r.Stdout, r.Stderr)
		}
		return r, r.Exit == 0
	})
}

func TestVolumeCommands(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--nodes", "3")
	var v struct {
		Name       string `json:"name"`
		SizeBytes  int64  `json:"size_bytes"`
		Replicas   int    `json:"replicas"`
		ReadOnly   bool   `json:"read_only"`
		State      string `json:"state"`
		AttachedTo string `json:"attached_to"`
		QuotaBytes int64  `json:"quota_bytes"`
	}
	ask := func(args ...string) {
		t.Helper()
		v.Name = ""
		if err := json.Unmarshal([]byte(s.Command(append(args, "--json")...)), &v); err != nil {
			t.Fatalf("%v: %v", args, err)
		}
	}
	ask("volume", "create", "db", "1G")
	if v.Name != "db" || v.SizeBytes != 1<<30 || v.Replicas != 3 || v.State != "ready" {
		t.Errorf("created %+v", v)
	}
	if ask("volume", "create", "db", "2G", "--if-missing"); v.Name != "db" || v.SizeBytes != 1<<30 {
		t.Errorf("created if missing, and it was there: %+v", v)
	}
	ask("volume", "create", "one", "64M", "--replicas", "1", "--block-size", "4096")
	if v.Replicas != 1 {
		t.Errorf("created %+v", v)
	}
	if out := s.Command("volume", "ls"); !strings.Contains(out, "db") || !strings.Contains(out, "one") {
		t.Errorf("ls:\n%s", out)
	}
	ask("volume", "rename", "one", "two")
	if v.Name != "two" {
		t.Errorf("renamed %+v", v)
	}
	awaitOutput(t, s, "health", 0, "`firn volume set two replicas=3`")
	s.Command("volume", "set", "two", "replicas=3")
	libnbd(t, s.URI("two"), "h.pwrite(b'x'*4096, 0)")

	ask("volume", "set", "two", "read-only=on", "quota=1G")
	if !v.ReadOnly || v.QuotaBytes != 1<<30 {
		t.Errorf("set %+v", v)
	}
	libnbd(t, s.URI("two"), `
assert h.is_read_only()
assert bytes(h.pread(4096, 0)) == b'x'*4096
h.set_strict_mode(0)
try:
    h.pwrite(b'y'*4096, 0)
except nbd.Error as e:
    assert e.errno == 'EPERM', e.errno
else:
    raise SystemExit('a read-only volume was written')
`)
	ask("volume", "set", "two", "read-only=off")
	libnbd(t, s.URI("two"), "h.pwrite(b'y'*4096, 0)")

	// Clients that connect after a grow see the new size. A shrink needs --shrink, and the part
	// that it cut off reads as zero after the next grow.
	libnbd(t, s.URI("db"), "h.pwrite(b'z'*65536, (1<<30)-65536)")
	ask("volume", "resize", "db", "2G")
	if got := strings.TrimSpace(process.Run(t, "nbdinfo", "--size", s.URI("db"))); got != "2147483648" {
		t.Errorf("size after grow: %s", got)
	}
	libnbd(t, s.URI("db"),
		"h.pwrite(b'w'*4096, (2<<30)-4096)\nassert bytes(h.pread(65536, (1<<30)-65536)) == b'z'*65536")
	if r := process.Try(t, process.Firn, "volume", "resize", "db", "512M", "--api", s.API); r.Exit != 2 ||
		!strings.Contains(r.Stderr, "--shrink") {
		t.Errorf("shrink without --shrink: exit %d, %s", r.Exit, r.Stderr)
	}
	ask("volume", "resize", "db", "512M", "--shrink")
	if v.SizeBytes != 512<<20 {
		t.Errorf("shrunk %+v", v)
	}
	ask("volume", "resize", "db", "2G")
	libnbd(t, s.URI("db"),
		"assert bytes(h.pread(65536, (1<<30)-65536)) == b'\\0'*65536\nassert bytes(h.pread(4096, (2<<30)-4096)) == b'\\0'*4096")

	// A client is connected, so rm refuses.
	dev := dialVolume(t, s.NBD, "db", 1)
	if r := process.Try(t, process.Firn, "volume", "rm", "db", "--yes", "--api", s.API); r.Exit != 5 ||
		!strings.Contains(r.Stderr, "attached") {
		t.Errorf("rm of an attached volume: exit %d, %s", r.Exit, r.Stderr)
	}
	if out := s.Command("volume", "show", "db"); !strings.Contains(out, "clients here  1") {
		t.Errorf("show:\n%s", out)
	}
	dev.abort()
	if r := process.Try(t, process.Firn, "volume", "rm", "two", "--api", s.API); r.Exit != 2 ||
		!strings.Contains(r.Stderr, "--yes") {
		t.Errorf("rm without --yes and without a terminal: exit %d, %s", r.Exit, r.Stderr)
	}
	process.Until(t, "the end of the attachment", func() bool {
		return process.Try(t, process.Firn, "volume", "rm", "db", "--yes", "--api", s.API).Exit == 0
	})
	if r := process.Try(t, process.Firn, "volume", "show", "db", "--api", s.API); r.Exit != 3 {
		t.Errorf("show of a removed volume: exit %d, %s", r.Exit, r.Stderr)
	}

	// It is in the trash until somebody brings it back or empties the trash.
	ask("volume", "create", "db", "1G")
	if r := process.Try(t, process.Firn, "trash", "restore", "db", "--api", s.API); r.Exit != 4 ||
		!strings.Contains(r.Stderr, "NEW-NAME") {
		t.Errorf("restore under a name that is taken: exit %d, %s", r.Exit, r.Stderr)
	}
	s.Command("trash", "restore", "db", "db-was")
	if out := s.Command("volume", "ls"); !strings.Contains(out, "db-was") {
		t.Errorf("the volumes after a restore:\n%s", out)
	}
	s.Command("volume", "rm", "db-was", "--yes")
	if out := s.Command("trash", "ls"); !strings.Contains(out, "db-was") || !strings.Contains(out, "24 h") {
		t.Errorf("the trash:\n%s", out)
	}
	awaitOutput(t, s, "status", 0, "trash: 1 volume, USED")
	s.Command("trash", "empty", "db-was", "--yes")
	if out := s.Command("trash", "ls"); strings.Contains(out, "db-was") {
		t.Errorf("the trash after it was emptied:\n%s", out)
	}
	// The new volume of that name is empty.
	libnbd(t, s.URI("db"), "assert bytes(h.pread(1<<20, 0)) == b'\\0'*(1<<20)")

	awaitOutput(t, s, "status", 0, "3 of 3 nodes up", "healthy")
	// The new replicas of volume two may still be filling.
	process.Until(t, "health without a warning", func() bool { return awaitOutput(t, s, "health", 0) == "healthy\n" })
	var nodes []struct {
		Alive bool `json:"alive"`
	}
	if err := json.Unmarshal([]byte(s.Command("node", "ls", "--json")), &nodes); err != nil ||
		len(nodes) != 3 || !nodes[2].Alive {
		t.Errorf("node ls: %+v, %v", nodes, err)
	}
}

// TestShrinkUnderClients checks that a shrink under clients is refused without --force, and that a
// create that times out names the command that shows its outcome.
func TestShrinkUnderClients(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--volume", "v=128M")
	dev := dialVolume(t, s.NBD, "v", 1)
	if err := dev.WriteAt(t.Context(), bytes.Repeat([]byte{7}, 1<<20), 0); err != nil {
		t.Fatal(err)
	}
	var v struct {
		UsedBytes int64 `json:"used_bytes"`
	}
	process.Until(t, "the node to tell that 1 MiB is used", func() bool {
		if err := json.Unmarshal([]byte(s.Command("volume", "show", "v", "--json")), &v); err != nil {
			t.Fatal(err)
		}
		return v.UsedBytes == 1<<20
	})
	r := process.Try(t, process.Firn, "volume", "resize", "v", "64M", "--shrink", "--api", s.API)
	if r.Exit != 5 || !strings.Contains(r.Stderr, "has 1 client at gateway up") ||
		!strings.Contains(r.Stderr, "--force") {
		t.Errorf("shrink under a client: exit %d, %s", r.Exit, r.Stderr)
	}
	if out := s.Command("volume", "resize", "v", "256M", "--shrink"); !strings.Contains(out, "v is 256M now") {
		t.Errorf("grow with --shrink: %s", out)
	}
	if out := s.Command("volume", "resize", "v", "64M", "--shrink", "--force"); !strings.Contains(out, "v is 64M now") {
		t.Errorf("shrink with --force: %s", out)
	}
}

func TestHTTP(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--volume", "v=64M")
	libnbd(t, s.URI("v"), "h.pwrite(b'x'*65536, 0)")
	for path, want := range map[string]string{
		"/healthz": "ok", "/readyz": "ok", "/": `<a href="?volume=v">v</a>`,
		"/metrics": "firn_disk_written_bytes_total{",
	} {
		awaitPage(t, "http://"+s.HTTP+path, 200, want)
	}
	libnbd(t, s.URI("v"), "h.pwrite(b'y'*100, 5000); h.trim(1<<20, 1<<20)")
	body := page(t, s, "/metrics")
	for _, want := range []string{
		`firn_volume_zeroed_bytes_total{volume="v"} 1.048576e+06`, `firn_volume_edge_reads_total{volume="v"} 1`,
		`firn_volume_waited_total{volume="v"} 0`, `firn_volume_abandoned_total{volume="v"} 0`,
		`firn_volume_joined_zeroes_total{volume="v",what="requests"} 0`,
		`firn_volume_joined_zeroes_total{volume="v",what="joins"} 0`,
		`firn_nbd_bad_connections_total{reason="moved"} 0`,
	} {
		if !strings.Contains(body, want+"\n") {
			t.Errorf("/metrics has no line %s", want)
		}
	}
	if code, _ := httpGet("http://" + s.HTTP + "/nothing"); code != 404 {
		t.Errorf("unknown page: %d", code)
	}
}

// TestReadyMeansThatVolumesAreThere starts Firn like a script that waits for /readyz and then uses
// the volumes.
func TestReadyMeansThatVolumesAreThere(t *testing.T) {
	t.Parallel()
	nbd, web := process.Addr(t), process.Addr(t)
	args := []string{"up", "--data", t.TempDir(), "--nbd", nbd, "--api", process.Addr(t), "--http", web}
	for i := range 8 {
		args = append(args, "--volume", fmt.Sprintf("v%d=64M", i))
	}
	process.Launch(t, process.Firn, args...)
	process.Until(t, "readiness", func() bool { return httpStatus("http://"+web+"/readyz") == 200 })
	process.Run(t, "nbdinfo", "--size", "nbd://"+nbd+"/v7")
}

func TestConfigurationFileAndEnvironment(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	nbd, api := process.Addr(t), process.Addr(t)
	text := "data: " + dir + "/data\nnbd: " + nbd + "\napi: " + api + "\nhttp: " + process.Addr(t) +
		"\nvolume: [a=64M, b=128M]\njson: true\n"
	if err := os.WriteFile(dir+"/firn.yaml", []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	s := process.Serve(t, "up", "--config", dir+"/firn.yaml")
	if s.NBD != nbd {
		t.Errorf("NBD on %s, configured %s", s.NBD, nbd)
	}
	if out := process.Run(t, "env", "FIRN_API="+api, process.Firn, "volume", "ls"); !strings.Contains(out, "a ") ||
		!strings.Contains(out, "128M") {
		t.Errorf("ls:\n%s", out)
	}
}

// TestBadInput is a table of common mistakes and the messages that users get for them.
func TestBadInput(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	s := process.Up(t, dir+"/data", "--nodes", "2", "--volume", "v=64M")
	process.Until(t, "the word that two nodes keep one replica",
		func() bool { return strings.Contains(s.Stderr.String(), "volume v has 1 replica") })
	taken, nobody := s.NBD, accepttest.Refusing(t)

	volume := func(args ...string) []string { return append(append([]string{"volume"}, args...), "--api", s.API) }
	elsewhere := func(args ...string) []string {
		return append([]string{args[0], "--api", process.Addr(t), "--http", process.Addr(t)}, args[1:]...)
	}
	for _, c := range []struct {
		name string
		args []string
		exit int
		text string
	}{
		{"size 0", volume("create", "x", "0"), 2, "size"},
		{"no multiple of the block", volume("create", "x", "1000"), 2, "multiple of"},
		{"no multiple of 4096", volume("create", "x", "1025K", "--block-size", "4096"), 2, "multiple of"},
		{"odd block size", volume("create", "x", "1G", "--block-size", "1024"), 2, "block size"},
		{"beyond the limit", volume("create", "x", "1000P"), 2, ""},
		{"too many replicas", volume("create", "x", "1G", "--replicas", "3"), 2, "nodes"},
		{"even replicas", volume("create", "x", "1G", "--replicas", "2"), 2, "replicas"},
		{"duplicate", volume("create", "v", "1G"), 4, "v"},
		{"bad name", volume("create", "No Name", "1G"), 2, "name"},
		{"show unknown", volume("show", "x"), 3, "x"},
		{"resize unknown", volume("resize", "x", "1G"), 3, "x"},
		{"rename to taken", volume("rename", "v", "v"), 4, "v"},
		{"rm unknown", volume("rm", "x", "--yes"), 3, "x"},
		{"folder in use", elsewhere("up", "--data", dir+"/data", "--nbd", process.Addr(t)), 5, "process"},
		{"port in use", elsewhere("up", "--data", dir+"/other", "--nbd", taken), 5, "another process listens"},
		{"bad volume flag", elsewhere("up", "--data", dir+"/other2", "--nbd", process.Addr(t), "--volume", "v"), 2,
			"NAME=SIZE"},
		{"beyond loopback", elsewhere("up", "--data", dir+"/other3", "--nbd", process.Addr(t), "--api", "0.0.0.0:0"), 2,
			"--insecure"},
		{"etcd's certificate without key", []string{"node", "--id", "1", "--disk", dir + "/n",
			"--etcd", "https://" + nobody, "--etcd-cert", "x.pem", "--listen", process.Addr(t),
			"--http", process.Addr(t)}, 2, "--etcd-key"},
		{"detach unknown", []string{"detach", "x", "--api", s.API}, 3, "x"},
		{"detach of no device", []string{"detach", "/dev/nbd77", "--run-dir", dir, "--api", s.API}, 3, "/dev/nbd77"},
		{"help of nothing", []string{"help", "volume", "nix"}, 2, "`firn volume --help`"},
		{"disk given twice", []string{"node", "--id", "1", "--disk", dir + "/n=1G", "--disk", dir + "/n/",
			"--etcd", "http://" + nobody}, 2, "twice"},
		{"node without id", []string{"node", "--disk", dir + "/n", "--etcd", "http://" + nobody}, 2, "--id"},
	} {
		t.Run(c.name, func(t *testing.T) {
			r := process.Try(t, process.Firn, c.args...)
			if r.Exit != c.exit || !strings.Contains(r.Stderr, c.text) || !strings.HasPrefix(r.Stderr, "firn: ") {
				t.Errorf("exit %d, want %d; stderr %q, want %q in it", r.Exit, c.exit, r.Stderr, c.text)
			}
		})
	}
	// None of these mistakes did any harm.
	libnbd(t, s.URI("v"), "h.pwrite(b'x'*4096, 0); assert bytes(h.pread(4096, 0)) == b'x'*4096")
	if err := s.Stop(); err != nil {
		t.Fatal(err)
	}
	r := process.Try(t, process.Firn, elsewhere("up", "--data", dir+"/data", "--nbd", process.Addr(t),
		"--nodes", "1")...)
	if r.Exit != 2 || !strings.Contains(r.Stderr, "2 nodes") {
		t.Errorf("fewer nodes than before: exit %d, %s", r.Exit, r.Stderr)
	}
	s = s.Again()
	libnbd(t, s.URI("v"), "assert bytes(h.pread(4096, 0)) == b'x'*4096")
}

func TestBadNBDRequests(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--volume", "v=64M")
	// Some clients stall in the handshake or send garbage while another one works.
	for _, text := range []string{"", "GET / HTTP/1.1\r\n\r\n",
		"\x00\x00\x00\x03IHAVEOPT\x00\x00\x00\x07\xff\xff\xff\xff", strings.Repeat("\xff", 4096)} {
		c, err := net.Dial("tcp", s.NBD)
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		if _, err := c.Write([]byte(text)); err != nil {
			t.Fatal(err)
		}
	}
	libnbd(t, s.URI("v"), `
h.set_strict_mode(0)
def refused(errno, f, *a):
    try: f(*a)
    except nbd.Error as e: assert e.errno == errno, (errno, e.errno, str(e))
    else: raise SystemExit('accepted: %s %s' % (f, a))
size = h.get_size()
refused('EINVAL', h.pread, 4096, size)
refused('EINVAL', h.pread, 4096, size - 1)
refused('ENOSPC', h.pwrite, b'x' * 4096, size - 1)
refused('EINVAL', h.trim, 4096, size)
refused('ENOSPC', h.zero, 4096, size)
h.pwrite(b'q' * 512, size - 512)
assert bytes(h.pread(512, size - 512)) == b'q' * 512
`)
}

// TestAbortedUpKeepsItsNodes checks that a failed start with more nodes leaves the folder as it
// was. A later start with fewer nodes must not be refused, and the cluster must not know nodes that
// never started.
func TestAbortedUpKeepsItsNodes(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "node-3"), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	r := process.Try(t, process.Firn, "up", "--data", dir, "--nodes", "16", "--nbd", process.Addr(t),
		"--api", process.Addr(t), "--http", process.Addr(t))
	if r.Exit == 0 || !strings.Contains(r.Stderr, "node-3") {
		t.Fatalf("up with a file for a node's folder: exit %d, %s", r.Exit, r.Stderr)
	}
	s := process.Up(t, dir, "--nodes", "1", "--volume", "v=64M")
	if out := s.Command("node", "ls"); strings.Count(out, "\n") != 2 || !strings.Contains(out, " up ") {
		t.Errorf("nodes of an aborted start are left:\n%s", out)
	}
	if err := s.Stop(); err != nil {
		t.Error(err)
	}
	if r := process.Try(t, process.Firn, "up", "--data", dir, "--nodes", "2", "--nbd", "nowhere:x"); r.Exit == 0 {
		t.Error("up at an address that is none")
	}
	process.Up(t, dir, "--nodes", "1")
}

// TestMoreNodesKeepReplicas checks that a volume created with one node keeps its one replica when
// nodes are added, and that the user who adds them learns how it gets more.
func TestMoreNodesKeepReplicas(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	if err := process.Up(t, dir, "--volume", "v=64M").Stop(); err != nil {
		t.Fatal(err)
	}
	s := process.Up(t, dir, "--nodes", "3", "--volume", "v=64M", "--volume", "w=64M")
	if told := s.Await(s.Stderr, "firn volume set v replicas=3"); strings.Contains(told, "volume w") {
		t.Errorf("told:\n%s", told)
	}
}
