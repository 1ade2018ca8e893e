//go:build e2e || system || long

package e2e

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"firn.io/firn/test/process"
)

// serverLab is a network of machines, each a namespace on one bridge. Servers there use Firn's default ports.
type serverLab struct {
	t     *testing.T
	hub   string
	count int
}

func newServerLab(t *testing.T) *serverLab {
	l := &serverLab{t: t, hub: "firn-" + rand.Text()[:8]}
	l.namespace(l.hub)
	process.Run(t, "ip", "-n", l.hub, "link", "add", "name", "hub", "up", "type", "bridge")
	return l
}

func (l *serverLab) namespace(name string) {
	process.Run(l.t, "ip", "netns", "add", name)
	l.t.Cleanup(func() { process.Try(l.t, "ip", "netns", "delete", name) })
}

// labMachine is a machine of a serverLab, with the server that runs there.
type labMachine struct {
	*serverLab
	ns, link, ip, dir string
	server            *process.Process
}

func (l *serverLab) machine() *labMachine {
	l.count++
	m := &labMachine{serverLab: l, ns: fmt.Sprintf("%s-%d", l.hub, l.count), link: fmt.Sprintf("to%d", l.count),
		dir: l.t.TempDir()}
	l.namespace(m.ns)
	process.Run(l.t, "ip", "-n", l.hub, "link", "add", m.link, "up", "master", "hub", "type", "veth", "peer", "name",
		"eth0", "netns", m.ns)
	m.run("ip", "link", "set", "lo", "up")
	m.run("ip", "link", "set", "eth0", "up")
	m.setAddress(l.count)
	return m
}

func (m *labMachine) setAddress(n int) {
	m.ip = fmt.Sprintf("10.77.0.%d", n)
	m.run("ip", "address", "flush", "dev", "eth0")
	m.run("ip", "address", "add", m.ip+"/24", "dev", "eth0")
}

func (m *labMachine) data() string { return m.dir + "/firn-data" }

// line returns the arguments of ip that run a program on the machine. Its proxy does not exist.
func (m *labMachine) line(line ...string) []string {
	return append([]string{"netns", "exec", m.ns, "env", "-C", m.dir, "HTTPS_PROXY=http://127.0.0.1:9", "NO_PROXY=",
		"no_proxy="}, line...)
}

func (m *labMachine) run(line ...string) string {
	m.t.Helper()
	return process.Run(m.t, "ip", m.line(line...)...)
}

func (m *labMachine) firn(args ...string) string {
	m.t.Helper()
	return strings.TrimSpace(m.run(append([]string{process.Firn}, args...)...))
}

func (m *labMachine) try(args ...string) process.Result {
	return process.Try(m.t, "ip", append(m.line(process.Firn), args...)...)
}

// refuses runs a command that must fail with one line, which has the text.
func (m *labMachine) refuses(text string, args ...string) {
	m.t.Helper()
	if r := m.try(args...); r.Exit == 0 || !strings.Contains(r.Stderr, text) || strings.Count(r.Stderr, "\n") != 1 {
		m.t.Fatalf("firn %v: %+v, want %q", args, r, text)
	}
}

// eventually repeats a command until it succeeds.
func (m *labMachine) eventually(args ...string) {
	m.t.Helper()
	last := ""
	process.Until(m.t, fmt.Sprint("firn ", args), func() bool {
		r := m.try(args...)
		if r.Exit != 0 && r.Stdout+r.Stderr != last {
			last = r.Stdout + r.Stderr
			m.t.Log(last)
		}
		return r.Exit == 0
	})
}

// launch starts the server, without waiting for it.
func (m *labMachine) launch(args ...string) *labMachine {
	m.server = process.Launch(m.t, "ip",
		append(m.line(process.Firn, "up", "--capacity", "4G", "--ssd-size", "0", "--memory", "0"), args...)...)
	return m
}

func (m *labMachine) ready() *labMachine {
	m.t.Helper()
	m.server.Await(m.server.Stdout, "\nready")
	return m
}

func (m *labMachine) up(args ...string) *labMachine { return m.launch(args...).ready() }

// grow lets new machines join at the same time.
func (m *labMachine) grow(n int, args ...string) (added []*labMachine) {
	var tokens []string
	for range n {
		tokens, added = append(tokens, m.firn("invite")), append(added, m.machine())
	}
	for i, o := range added {
		o.launch(append([]string{"--join", tokens[i]}, args...)...)
	}
	for _, o := range added {
		o.ready()
	}
	return added
}

func (m *labMachine) awaitEnd() {
	m.t.Helper()
	select {
	case <-m.server.Ended():
	case <-time.After(process.Patience):
		m.t.Fatal("the server does not end")
	}
}

// stopsForGood waits until the server ends with the text, and with an exit code at which systemd does not restart it.
func (m *labMachine) stopsForGood(text string) {
	m.t.Helper()
	m.server.Await(m.server.Stderr, text)
	m.awaitEnd()
	if err := m.server.Stop(); err == nil || !strings.HasSuffix(err.Error(), " 12") {
		m.t.Fatalf("the server ended with %v", err)
	}
}

func (m *labMachine) cutOff() { process.Run(m.t, "ip", "-n", m.hub, "link", "set", m.link, "nomaster") }
func (m *labMachine) reconnect() {
	process.Run(m.t, "ip", "-n", m.hub, "link", "set", m.link, "master", "hub")
}

func (m *labMachine) remove(path string) {
	if err := os.RemoveAll(m.data() + path); err != nil {
		m.t.Fatal(err)
	}
}

type listedServer struct {
	Name, Address, State, Etcd string
	Replicas                   int
}

func (m *labMachine) servers() (all []listedServer) {
	m.t.Helper()
	if err := json.Unmarshal([]byte(m.firn("server", "ls", "--json")), &all); err != nil {
		m.t.Fatal(err)
	}
	return all
}

// awaitEtcd waits until the servers that are up have that many voters and learners.
func (m *labMachine) awaitEtcd(voters, learners int) {
	m.t.Helper()
	var last []listedServer
	process.Until(m.t, fmt.Sprintf("%d voters and %d learners", voters, learners), func() bool {
		all, roles := m.servers(), map[string]int{}
		if !slices.Equal(all, last) {
			m.t.Log(all)
		}
		last = all
		for _, s := range all {
			if s.State == "up" {
				roles[s.Etcd]++
			}
		}
		return roles["leader"] == 1 && roles["voter"] == voters-1 && roles["learner"] == learners
	})
}

// io runs one command of qemu-io on a volume, as soon as the machine's gateway can have it.
func (m *labMachine) io(volume, command string) {
	m.t.Helper()
	process.UntilSeen(m.t, command, func() (any, bool) {
		r := process.Try(m.t, "ip", m.line("qemu-io", "-f", "raw", "-c", command, "nbd://127.0.0.1/"+volume)...)
		if r.Exit != 0 && !strings.Contains(r.Stderr, "can't open device") {
			m.t.Fatalf("%s on %s: %+v", command, volume, r)
		}
		return r, r.Exit == 0
	})
}

// verifyingLoad writes and verifies over one connection, which must never break. It answers SIGUSR1 after some more
// requests, and verifies everything at SIGTERM.
const verifyingLoad = `
import nbd, os, random, signal, sys, time
signals = {signal.SIGUSR1, signal.SIGTERM}
signal.pthread_sigmask(signal.SIG_BLOCK, signals)
h = nbd.NBD()
h.connect_uri("nbd://127.0.0.1/" + sys.argv[1])
have, longest, answers = {}, 0, 0
def step():
    global longest
    at, begun = random.randrange(256) * (h.get_size() // 256), time.monotonic()
    assert at not in have or h.pread(4096, at) == have[at], at
    have[at] = os.urandom(4096)
    h.pwrite(have[at], at)
    longest = max(longest, time.monotonic() - begun)
print("connected", flush=True)
while True:
    step()
    if got := signal.sigtimedwait(signals, 0.02):
        if got.si_signo == signal.SIGTERM:
            break
        for _ in range(50):
            step()
        answers += 1
        print("%.2f s (answer %d)" % (longest, answers), flush=True)
        longest = 0
assert all(h.pread(4096, at) == data for at, data in have.items())
h.shutdown()
`

type labLoad struct {
	*process.Process
	answers int
}

func (m *labMachine) load(volume string) *labLoad {
	p := process.Launch(m.t, "ip", m.line("/usr/bin/python3", "-c", verifyingLoad, volume)...)
	p.Await(p.Stdout, "connected")
	return &labLoad{Process: p}
}

// goesOn waits for more requests to succeed, and returns the longest wait since the last call.
func (l *labLoad) goesOn() string {
	l.answers++
	l.Signal(syscall.SIGUSR1)
	l.Await(l.Stdout, fmt.Sprintf("(answer %d)", l.answers))
	lines := strings.Split(l.Stdout.String(), "\n")
	longest, _, _ := strings.Cut(lines[l.answers], " (")
	return longest
}
