package process

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"

	"firn.io/firn/internal/accept/accepttest"
)

// Firn is the path of the program that Main has built.
var Firn string

// ProgramVariable is the environment variable by which test/run hands its build of firn to all tests.
const ProgramVariable = "FIRN_TEST_PROGRAM"

// Build builds firn. Like a release, it has no cgo, even if the tests do for the race detector, and no DWARF, which
// would take memory in guests.
func Build(path string) error {
	build := exec.Command("go", "build", "-ldflags=-w", "-o", path, "firn.io/firn/cmd/firn")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := build.CombinedOutput(); err != nil {
		return fmt.Errorf("build firn: %w\n%s", err, out)
	}
	return nil
}

// Main is for use in TestMain. It provides Firn, runs the tests, and returns their exit status.
func Main(m *testing.M) int {
	if Firn = os.Getenv(ProgramVariable); Firn == "" {
		dir, err := os.MkdirTemp("", "firn-test-")
		if err == nil {
			defer os.RemoveAll(dir)
			Firn = filepath.Join(dir, "firn")
			err = Build(Firn)
		}
		if err != nil {
			fmt.Fprintln(os.Stderr, err)
			return 1
		}
	}
	os.Setenv("PATH", os.Getenv("PATH")+":/usr/sbin:/sbin")
	os.Setenv("FIRN_PROFILE", "none") // this machine may belong to a real cluster
	return m.Run()
}

// Addr returns a loopback address with a reserved port, for a server of the test.
func Addr(t testing.TB) string {
	t.Helper()
	port, err := accepttest.FreePort()
	if err != nil {
		t.Fatal(err)
	}
	return fmt.Sprintf("127.0.0.1:%d", port)
}

// Role is a running firn server, with the addresses that it printed when it was ready.
type Role struct {
	*Process
	Ready bool   `json:"ready"`
	NBD   string `json:"nbd"`
	API   string `json:"api"`
	HTTP  string `json:"http"`
	ISCSI string `json:"iscsi"`
}

// Serve starts firn with args, which must include --json, and waits until it is ready.
func Serve(t testing.TB, args ...string) *Role {
	t.Helper()
	return ServeBy(t, Firn, args...)
}

// ServeBy is like Serve, with another build of firn.
func ServeBy(t testing.TB, program string, args ...string) *Role {
	t.Helper()
	r := &Role{Process: Launch(t, program, args...)}
	text := r.Await(r.Stdout, "\n}\n")
	if err := json.Unmarshal([]byte(text), r); err != nil || !r.Ready {
		t.Fatalf("firn %s printed %q: %v", args[0], text, err)
	}
	return r
}

// Up starts `firn up` with its data in dir.
func Up(t testing.TB, dir string, args ...string) *Role {
	t.Helper()
	return Serve(t, append([]string{"up", "--json", "--data", dir, "--nbd", Addr(t), "--api", Addr(t),
		"--http", Addr(t)}, args...)...)
}

// Node starts a storage node. args must name its disks.
func Node(t testing.TB, etcd string, id int, args ...string) *Role {
	t.Helper()
	return Serve(t, NodeArgs(t, etcd, id, args...)...)
}

// NodeArgs returns the command line of Node.
func NodeArgs(t testing.TB, etcd string, id int, args ...string) []string {
	t.Helper()
	return append([]string{"node", "--json", "--id", fmt.Sprint(id), "--etcd", etcd, "--listen", Addr(t),
		"--http", Addr(t)}, args...)
}

// Gateway starts a gateway. Its data is in the folder dir/id.
func Gateway(t testing.TB, etcd, dir, id string, args ...string) *Role {
	t.Helper()
	return Serve(t, GatewayArgs(t, etcd, dir, id, args...)...)
}

// GatewayArgs returns the command line of Gateway.
func GatewayArgs(t testing.TB, etcd, dir, id string, args ...string) []string {
	t.Helper()
	return append([]string{"gateway", "--json", "--id", id, "--data", filepath.Join(dir, id), "--etcd", etcd,
		"--nbd", Addr(t), "--api", Addr(t), "--http", Addr(t)}, args...)
}

// Again runs the same command line again and waits until the role is ready.
func (r *Role) Again() *Role {
	r.t.Helper()
	return r.As(r.Program())
}

// As is like Again, with another build of firn and further arguments.
func (r *Role) As(program string, more ...string) *Role {
	r.t.Helper()
	return ServeBy(r.t, program, slices.Concat(r.Args(), more)...)
}

// URI returns the NBD URI of a volume.
func (r *Role) URI(volume string) string { return "nbd://" + r.NBD + "/" + volume }

// Command runs a firn command against the role and returns its output.
func (r *Role) Command(args ...string) string {
	r.t.Helper()
	return Run(r.t, Firn, append(args, "--api", r.API)...)
}

// EtcdArgs returns the arguments of a single-member etcd with the given addresses for clients and
// peers.
func EtcdArgs(dir, clients, peers string) []string {
	clients, peers = "http://"+clients, "http://"+peers
	return []string{"--data-dir", dir, "--listen-client-urls", clients, "--advertise-client-urls", clients,
		"--listen-peer-urls", peers, "--initial-advertise-peer-urls", peers, "--initial-cluster", "default=" + peers}
}

// Etcd starts an etcd with its data in dir, waits until it is ready, and returns its URL.
func Etcd(t testing.TB, dir string) (p *Process, url string) {
	t.Helper()
	clients := Addr(t)
	p = Launch(t, "etcd", EtcdArgs(dir, clients, Addr(t))...)
	p.Await(p.Stderr, "ready to serve client requests")
	return p, "http://" + clients
}
