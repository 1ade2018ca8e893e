//go:build e2e || system || long

package life

import (
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"firn.io/firn/api"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
	"firn.io/firn/test/process"
)

// kind names the invariant that a violation breaks.
type kind string

const (
	wrongData     kind = "a volume or snapshot holds other data than it should"
	unreadable    kind = "something is listed, but cannot be read"
	wrongCatalog  kind = "what is listed follows from no allowed outcome"
	halfRefused   kind = "a refused command has changed something"
	needlessLoss  kind = "something was deleted for room that it does not free"
	underClient   kind = "something was deleted under its client"
	falseSuccess  kind = "a command reports what it has not done"
	falseRefusal  kind = "a command fails without a reason"
	falseHealth   kind = "health is silent about a locked volume or a lost backup"
	stillCold     kind = "a recalled volume still needs the tier"
	badBackup     kind = "a backup that was reported as made cannot be restored"
	backupHarmed  kind = "a command has damaged a good backup"
	backupRemoved kind = "the newest good backup was removed"
	staleRestore  kind = "restore silently gives older data than the newest backup's"
	falseVerdict  kind = "verify succeeds although a backup is damaged or lost"
	emptyVerdict  kind = "verify succeeds although it has checked nothing"
	deadWeight    kind = "a new backup keeps an object of which no block counts"
	leftOut       kind = "backup --all silently leaves out a volume"
	wrongSight    kind = "a principal sees other things than its grants say"
	unlogged      kind = "the audit log lacks a change"
	overQuota     kind = "a quota is exceeded, or counts too little"
	tornStandby   kind = "a standby holds other data than one whole backup"
	lostWrite     kind = "a switch of sites has lost a write"
	keyShown      kind = "a key is shown"
	leak          kind = "space does not come back"
	crashed       kind = "a process has crashed"
	stuck         kind = "something never ends"
)

type violation struct {
	kind kind
	step int
	text string
}

// world is one run: its clusters, their store, and what they should hold. Only the run's goroutine uses it.
type world struct {
	t       *testing.T
	program *program
	seed    uint64
	climate climate
	dir     string
	store   *store

	*site   // where the steps are taken
	sites   []*site
	copies  map[string]*siteCopy // by volume
	sources map[string]*backup   // by volume: what a live restore has begun with
	pruned  map[string]bool      // the volumes whose policy has ever had keep=

	past map[string]content // by volume: all that it has ever held
	// lastListed has each volume as it was listed last.
	lastListed map[string]*listedVolume
	holders    []string  // the principals that have ever had a token
	backups    []*backup // all that were ever made, oldest first
	decoded    map[*object]decoded
	unsealed   map[*object]*object
	agedAt     int // the last step in which days have passed

	// What has happened so far, and excuses some failures.
	filled, ballast, damaged bool
	liars                    []*gate
	broken                   []string // the command lines that broke off

	number     int      // of the step
	recent     []string // operation.then of the last steps
	stamps     uint32
	commands   int
	begun      time.Time
	history    []string
	violations []violation
	// goesOn is set if the run continues after violations that leave the model intact.
	goesOn bool
}

// over ends a run, as the value of a panic.
type over struct{}

// fail ends the run with a violation.
func (w *world) fail(k kind, format string, args ...any) {
	w.goesOn = false
	w.report(k, format, args...)
}

// report notes a violation after which the model is still right.
func (w *world) report(k kind, format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	w.violations = append(w.violations, violation{k, w.number, text})
	w.note("VIOLATION: %s: %s", k, text)
	if !w.goesOn {
		panic(over{})
	}
}

func (w *world) note(format string, args ...any) {
	line := strings.NewReplacer(w.store.url(backupPrefix), "$STORE", w.dir,
		"$DIR").Replace(fmt.Sprintf(format, args...))
	line = fmt.Sprintf("%3d %5.1fs  %s", w.number, time.Since(w.begun).Seconds(), line)
	w.history = append(w.history, line)
	if *trace {
		fmt.Printf("seed %d: %s\n", w.seed, line)
	}
}

func (w *world) must(err error) {
	w.t.Helper()
	if err != nil {
		w.t.Fatal(err)
	}
}

// await polls until lacks returns "". Otherwise its last answer becomes a violation.
func (w *world) await(k kind, lacks func() string) { w.awaitFor(*patience, k, lacks) }

func (w *world) awaitFor(limit time.Duration, k kind, lacks func() string) {
	tick := time.NewTicker(100 * time.Millisecond)
	defer tick.Stop()
	for begun := time.Now(); ; {
		why := lacks()
		if why == "" {
			return
		}
		if time.Since(begun) > limit {
			w.fail(k, "after %v: %s", limit, why)
		}
		select {
		case <-tick.C:
		case <-w.server.Ended():
			w.fail(crashed, "firn up has ended:\n%s", w.server.Stderr.Tail(60))
		}
	}
}

// start starts the cluster, for the first time or again.
func (w *world) start() {
	if w.server != nil {
		w.server = w.server.Again()
	} else {
		var tier []string
		if w.hasTier() {
			tier = append(w.keySetting("--store-key"), "--tier", w.store.url(tierPrefix))
		}
		w.server = process.ServeBy(w.t, w.program.path, append([]string{"up", "--json",
			"--data", filepath.Join(w.home, "data"),
			"--nbd", process.Addr(w.t), "--api", process.Addr(w.t), "--http", "", "--capacity", "640M",
			"--nodes", fmt.Sprint(w.climate.nodes), "--memory", w.climate.cache, "--ssd-size", "0"}, tier...)...)
	}
	conn, err := grpc.NewClient(w.server.API, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithNoProxy())
	w.must(err)
	w.t.Cleanup(func() { conn.Close() })
	w.conn.Store(conn)
}

func (w *world) stop(kill bool) {
	w.disconnect(func(*nbdClient) bool { return true })
	w.judgeSecrecy(w.server.Stderr.String())
	if kill {
		w.server.Kill()
	} else if err := w.server.Stop(); err != nil {
		w.fail(crashed, "firn up does not stop well: %v\n%s", err, w.server.Stderr.Tail(60))
	}
}

func (w *world) admin() api.AdminClient { return api.NewAdminClient(w.conn.Load()) }

// command is a running command.
type command struct {
	*process.Group
	cmd            *exec.Cmd
	gate           *gate
	stdout, stderr process.Output
	stopAPI        func()
	begun          time.Time
	// answer is set for a CSI driver. It returns the outcome of its call, once the driver has ended.
	answer func() process.Result
}

func (c *command) running() bool {
	select {
	case <-c.Ended():
		return false
	default:
		return true
	}
}

func (c *command) kill() {
	if c.running() {
		c.Kill()
	}
}

// launch starts a command. Its environment leads it to the gate, and to nothing else on this machine.
func (w *world) launch(g *gate, args []string) *command {
	c := &command{gate: g, begun: time.Now(),
		cmd: exec.Command(w.program.path, append(slices.Clone(args), "--json")...)}
	rpc, stop, err := g.serveAPI(w.conn.Load)
	w.must(err)
	w.commands++
	key := fmt.Sprint("command", w.commands)
	w.store.route(key, g)
	if args[0] == "store" { // the cluster keeps the keys of these commands
		key = gatewayKey
	}
	c.stopAPI, c.cmd.Dir, c.cmd.Stdout, c.cmd.Stderr = stop, w.dir, &c.stdout, &c.stderr
	c.cmd.Env = []string{"FIRN_API=" + rpc, "FIRN_TIMEOUT=" + patience.String(), "HOME=" + w.dir, "TZ=UTC",
		"FIRN_RUN_DIR=" + w.dir, "AWS_ACCESS_KEY_ID=" + key, "AWS_SECRET_ACCESS_KEY=" + secretKey}
	c.cmd.Env = append(c.cmd.Env, w.keySetting("FIRN_STORE_KEY")...)
	endpoint := "unix://" + filepath.Join(w.dir, key)
	if args[0] == "csi" {
		c.cmd.Args = []string{w.program.path, "csi", "--controller", "--endpoint", endpoint, "--gateway", w.server.NBD}
	}
	c.Group, err = process.Start(c.cmd)
	w.must(err)
	if args[0] == "csi" {
		w.callDriver(c, endpoint, args[1], args[2])
	}
	w.t.Cleanup(func() {
		c.kill()
		g.open(true)
		stop()
	})
	return c
}

// watch waits until the command ends or is held. In that case it returns the request.
func (w *world) watch(c *command, held <-chan string) string {
	timer := time.NewTimer(2 * *patience)
	defer timer.Stop()
	select {
	case what := <-held:
		return what
	case <-c.Ended():
	case <-timer.C:
		c.Kill()
		w.fail(stuck, "%s: %s", c.cmd.Args[1:], &c.stderr)
	}
	return ""
}

// wait lets the command run to its end.
func (w *world) wait(c *command) process.Result {
	c.gate.open(false)
	w.watch(c, nil)
	c.gate.open(true)
	c.stopAPI()
	r := process.Result{Stdout: c.stdout.String(), Stderr: c.stderr.String(), Exit: c.cmd.ProcessState.ExitCode()}
	if strings.Contains(r.Stderr, "\ngoroutine ") {
		w.fail(crashed, "%s: %s", c.cmd.Args[1:], r.Stderr)
	}
	w.judgeSecrecy(r.Stdout + r.Stderr)
	if strings.Contains(r.Stderr, "unknown flag") || strings.Contains(r.Stderr, "unknown command") {
		w.fail(falseRefusal, "%s: %s", c.cmd.Args[1:], r.Stderr)
	}
	if c.answer != nil && r.Exit <= 0 {
		return c.answer()
	}
	return r
}

// firn runs a command outside of the steps. The caller keeps the model right.
func (w *world) firn(args ...string) process.Result {
	r := w.wait(w.launch(newGate(), args))
	w.note("firn %s%s", strings.Join(args, " "), summary(r))
	return r
}

// insist repeats a command until it succeeds.
func (w *world) insist(args ...string) {
	w.await(falseRefusal, func() string { return summary(w.firn(args...)) })
}

// summary says how a command has failed, or returns "".
func summary(r process.Result) string {
	if r.Exit == 0 {
		return ""
	}
	said := strings.Join(strings.Fields(r.Stderr), " ")
	said, _, _ = strings.Cut(strings.Replace(said, `{ "error": "`, "", 1), `", "kind": `)
	return fmt.Sprintf("  # exit %d: %.400s", r.Exit, said)
}

func (w *world) dial(export string) (*client.Conn, error) { return dialAt(w.server.NBD, export) }

func dialAt(addr, export string) (*client.Conn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), *patience)
	defer cancel()
	return client.Dial(ctx, addr, client.Options{Export: export})
}

func (w *world) do(c *client.Conn, call *client.Call) error {
	ctx, cancel := context.WithTimeout(context.Background(), *patience)
	defer cancel()
	err := c.Do(ctx, call)
	if ctx.Err() != nil {
		c.Abort()
		w.fail(stuck, "%v at byte %d of %s has no answer", call.Command, call.Off, c.Export().Name)
	}
	return err
}

// read reads a whole volume or snapshot.
func (w *world) read(export string) (image, error) { return w.readFrom(w.server.NBD, export) }

func (w *world) readFrom(addr, export string) (image, error) {
	c, err := dialAt(addr, export)
	if err != nil {
		return nil, err
	}
	defer c.Close()
	im := make(image, c.Export().Bytes/sector)
	buffer := make([]byte, 4*mib)
	for off := int64(0); off < im.size(); off += int64(len(buffer)) {
		p := buffer[:min(int64(len(buffer)), im.size()-off)]
		if err := w.do(c, &client.Call{Command: wire.CmdRead, Off: uint64(off), Data: p}); err != nil {
			return nil, err
		}
		im.take(off, p)
	}
	return im, nil
}

// nbdClient stays connected to a volume or a snapshot for several steps.
type nbdClient struct {
	*client.Conn
	volume, snapshot string // UUIDs
}

func (w *world) disconnect(which func(*nbdClient) bool) {
	for _, c := range filter(w.clients, which) {
		c.Close()
	}
	w.clients = slices.DeleteFunc(w.clients, which)
}

// inUse reports whether the volume or one of its snapshots has a client.
func (w *world) inUse(v *volume) bool {
	return slices.ContainsFunc(w.clients, func(c *nbdClient) bool { return c.volume == v.id })
}

func (w *world) hasBroken(command string) bool {
	return slices.ContainsFunc(w.broken, func(line string) bool { return strings.HasPrefix(line, command) })
}
