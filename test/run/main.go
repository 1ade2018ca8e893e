// Command run is the complete test command of Firn (`make test`). It installs the Debian packages
// that the end-to-end tests use, or lists the missing ones and fails, and it builds the S3 server
// for the tests. Then it runs the parts in three lanes, prints the time and the failures of each, and
// ends with the line "N passed, N failed". A test that is left to `make test-long` counts as
// deferred, and is named before that line. A test that cannot run here counts as failed.
package main

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"sort"
	"strconv"
	"strings"
	"sync"
	"time"

	"firn.io/firn/test/process"
)

// part is one step of the test command.
type part struct {
	name string
	run  func(*report)
	lane lane
}

// lane is a sequence of parts. Lanes run in parallel, after the tools have been installed.
type lane int

const (
	mainLane lane = iota
	// guestLane has the virtual machines, which mostly wait, and need only one processor.
	guestLane
	// idleLane has parts in which nothing depends on timing. They run at the lowest priority, so they
	// use the processor while the other lanes wait, and do not slow those lanes down.
	idleLane
	lanes
)

// summary collects the results of all parts.
type summary struct {
	mu             sync.Mutex
	passed, failed int
	failures       []string
	deferred       []string
	recorded       map[string]bool
}

// run runs a part, and prints its measurements and its result together.
func (s *summary) run(p part) {
	r, begin := &report{idle: p.lane == idleLane, recorded: map[string]bool{}}, time.Now()
	p.run(r)
	length := "short"
	if *long {
		length = "long"
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	fmt.Printf("%s%s%-8s %-5s %6.1f s   %d passed, %d failed, %d deferred; %.0f s of processor time\n", &r.out,
		r.slowest(), p.name, length, time.Since(begin).Seconds(), r.passed, r.failed, len(r.deferred),
		r.processor.Seconds())
	s.deferred = append(s.deferred, r.deferred...)
	s.passed, s.failed, s.failures = s.passed+r.passed, s.failed+r.failed, append(s.failures, r.failures...)
	maps.Copy(s.recorded, r.recorded)
}

// report counts the results of one part.
type report struct {
	passed, failed int
	// failures holds the first lines of every failure, for the summary at the end.
	failures []string
	// deferred names the tests that were left to a long run.
	deferred []string
	// out holds measurements until the part ends. Failures are printed at once.
	out bytes.Buffer
	// idle gives the part's commands the lowest priority.
	idle bool
	// processor is the CPU time that the part's commands have used, including the children that they waited for.
	processor time.Duration
	// slow holds the duration of each top-level test.
	slow []slowTest
	// recorded maps each test that logged process.WantsRecord, and each fuzzed package, to whether it passed.
	recorded map[string]bool
}

type slowTest struct {
	name    string
	seconds float64
}

// slowest names the tests of a part that took longest.
func (r *report) slowest() string {
	slices.SortFunc(r.slow, func(a, b slowTest) int { return cmp.Compare(b.seconds, a.seconds) })
	var out strings.Builder
	for _, t := range r.slow[:min(8, len(r.slow))] {
		if t.seconds >= 10 {
			fmt.Fprintf(&out, "  %.0f s: %s\n", t.seconds, t.name)
		}
	}
	return out.String()
}

// command prepares a command of the part.
func (r *report) command(name string, args ...string) *exec.Cmd {
	if r.idle {
		return exec.Command("nice", append([]string{"-n", "19", name}, args...)...)
	}
	return exec.Command(name, args...)
}

// ended adds the processor time of a command to the part's.
func (r *report) ended(cmd *exec.Cmd) {
	if s := cmd.ProcessState; s != nil {
		r.processor += s.UserTime() + s.SystemTime()
	}
}

// output runs a command and returns all that it printed.
func (r *report) output(cmd *exec.Cmd) ([]byte, error) {
	defer r.ended(cmd)
	return cmd.CombinedOutput()
}

func (r *report) pass() { r.passed++ }

// summaryLines is how many lines of each failure are repeated at the end.
const summaryLines = 10

func (r *report) fail(format string, args ...any) {
	r.failed++
	text := fmt.Sprintf("FAIL "+format+"\n", args...)
	fmt.Print(text)
	lines := slices.DeleteFunc(strings.Split(text, "\n"), func(line string) bool { return strings.TrimSpace(line) == "" })
	r.failures = append(r.failures, strings.Join(lines[:min(summaryLines, len(lines))], "\n"))
}

var (
	long     = flag.Bool("long", false, "run the long variants too (FIRN_TEST_LONG=1)")
	only     = flag.String("only", "", "run only these parts, separated by commas")
	pattern  = flag.String("run", "", "in the parts e2e, life, guest and sim, run only the tests that match this pattern")
	fuzzRuns = flag.Int("fuzzruns", 0, "how many inputs each fuzz target tries (default 10000, with -long 30000)")
	kubelab  = flag.Bool("kubelab", false, "in the part tools, also install what make test-kubernetes needs")
	seeds    = flag.Int("seeds", 0, "how many seeds the simulation runs (default 50, with -long 200)")
)

// fuzzAll is true if packages are fuzzed even though they have not changed.
var fuzzAll bool

func main() {
	flag.Parse()
	fuzzAll = *long || *fuzzRuns > 0 // before the flag gets its default
	if *long {
		os.Setenv("FIRN_TEST_LONG", "1")
		*fuzzRuns, *seeds = cmp.Or(*fuzzRuns, 30_000), cmp.Or(*seeds, 200)
	}
	*fuzzRuns, *seeds = cmp.Or(*fuzzRuns, 10_000), cmp.Or(*seeds, 50)
	os.Setenv("FIRN_SIM_SEEDS", strconv.Itoa(*seeds))
	// Releases and guests are built without cgo. Turning it off everywhere lets all parts share one compilation.
	os.Setenv("CGO_ENABLED", "0")
	parts := selected()
	commit := cleanCommit()
	total := summary{recorded: map[string]bool{}}
	start := time.Now()
	if parts[0].name == "tools" {
		total.run(parts[0])
		parts = parts[1:]
	}
	if total.failed == 0 {
		var wait sync.WaitGroup
		for l := range lanes {
			wait.Go(func() {
				for _, p := range parts {
					if p.lane == l {
						total.run(p)
					}
				}
			})
		}
		wait.Wait()
	}
	if len(total.recorded) > 0 && commit != "" && commit == cleanCommit() {
		if err := process.RecordLong(".", commit, total.recorded); err != nil {
			fmt.Fprintln(os.Stderr, "run:", err)
			os.Exit(1)
		}
		fmt.Printf("commit %s: `make test` then leaves out the slow tests that passed, until their files change\n",
			process.LongPassed)
	}
	if n := len(total.deferred); n > 0 {
		slices.Sort(total.deferred)
		fmt.Printf("%d %s: %s\n", n, process.Deferred, strings.Join(total.deferred, ", "))
	}
	for _, f := range total.failures { // last, since a log may keep only its end
		fmt.Println(f)
	}
	fmt.Printf("total          %6.1f s\n", time.Since(start).Seconds())
	fmt.Printf("%d passed, %d failed\n", total.passed, total.failed)
	if total.failed > 0 {
		os.Exit(1)
	}
}

// selected returns the parts that the flags ask for: at least one.
func selected() []part {
	whole := func(args ...string) func(*report) {
		args = append([]string{"-count=1", "-timeout", "120m", "-run", *pattern}, args...)
		return func(r *report) { goTest(r, args...) }
	}
	parts := []part{
		{"tools", func(r *report) { tools(r); s3(r) }, mainLane},
		{"format", format, mainLane},
		{"unit", unit, mainLane},
		// These tests wait a lot, so they come while the idle lane still has work.
		{"e2e", whole("-parallel", "4", "./test/e2e/..."), mainLane},
		{"life", whole("./test/life/..."), mainLane},
		{"race", race, mainLane},
		{"ucx", ucx, mainLane},
		{"fuzz", fuzz, mainLane},
		{"guest", whole("./test/guest/..."), guestLane},
		{"vet", vet, idleLane},
		{"sim", whole("./test/sim/..."), idleLane},
	}
	if *long {
		parts = append(parts, part{"kubernetes", func(r *report) {
			command(r, "go", "test", "-tags", "suites", "-count=1", "-timeout", "25m", "./test/kubernetes")
		}, mainLane}, part{"mutants", func(r *report) { command(r, "go", "run", "./test/mutants") }, mainLane})
	}
	if *only == "" {
		return parts
	}
	wanted := strings.Split(*only, ",")
	parts = slices.DeleteFunc(parts, func(p part) bool { return !slices.Contains(wanted, p.name) })
	if len(parts) != len(wanted) {
		fmt.Fprintf(os.Stderr, "run: no such part among %q\n", *only)
		os.Exit(2)
	}
	return parts
}

// cleanCommit returns the current commit, or "" if files differ from it.
func cleanCommit() string {
	out, err := exec.Command("sh", "-c", "test -z \"$(git status --porcelain)\" && git rev-parse HEAD").Output()
	if err != nil {
		return ""
	}
	return strings.TrimSpace(string(out))
}

// tool is a program that tests use, and the Debian package that contains it.
type tool struct{ program, debian string }

var needed = []tool{
	{"nbdinfo", "libnbd-bin"}, {"nbdcopy", "libnbd-bin"}, {"nbdfuse", "libnbd-bin"}, {"qemu-img", "qemu-utils"},
	{"qemu-io", "qemu-utils"}, {"strace", "strace"},
	{"fio", "fio"}, {"chromium", "chromium"}, {"nbdkit", "nbdkit"}, {"mkfs.ext4", "e2fsprogs"},
	{"mkfs.xfs", "xfsprogs"}, {"mkfs.btrfs", "btrfs-progs"}, {"etcd", "etcd-server"},
	{"fusermount3", "fuse3"}, {"losetup", "mount"}, {"dockerd", "docker.io"}, {"docker-compose", "docker-compose"},
	{"/usr/include/ucp/api/ucp.h", "libucx-dev"}, {"gcc", "gcc"},
	{"iscsi-test-cu", "libiscsi-bin"}, {"tgtd", "tgt"},
	{"/usr/lib/x86_64-linux-gnu/qemu/block-iscsi.so", "qemu-block-extra"},
	{"iscsiadm", "open-iscsi"}, {"multipathd", "multipath-tools"}, {"sg_persist", "sg3-utils"},
	{"qemu-system-x86_64", "qemu-system-x86"}, {"virt-qemu-run", "libvirt-daemon-driver-qemu"},
	{"busybox", "busybox-static"}, {"nbd-client", "nbd-client"}, {"blkdiscard", "util-linux"},
	{"sfdisk", "fdisk"},
	{"unshare", "util-linux"}, {"ip", "iproute2"}, {"cryptsetup", "cryptsetup-bin"},
	{"/usr/share/bash-completion/bash_completion", "bash-completion"}, {"promtool", "prometheus"},
	{"dh", "debhelper"}, {"lintian", "lintian"}, {"mmdebstrap", "mmdebstrap"}, {"zsh", "zsh"}, {"fish", "fish"},
}

// neededLong lists what only the long variants use.
var neededLong = []tool{{"qemu-aarch64-static", "qemu-user-static"}, {"pg_ctlcluster", "postgresql"},
	{"restic", "restic"}, {"borg", "borgbackup"}, {"virtnbdbackup", "virtnbdbackup"},
	{"git", "git"}, {"make", "make"}, {"tcc", "tcc"}, {"/usr/lib/x86_64-linux-gnu/crt1.o", "libc6-dev"},
	{"sqlite3", "sqlite3"}, {"/etc/libibverbs.d/rxe.driver", "ibverbs-providers"}}

// neededKubelab lists what only test/kubelab uses.
var neededKubelab = []tool{{"curl", "curl"}, {"openssl", "openssl"}, {"psql", "postgresql-client"}}

// pythonModule installs no program to look for, so the function missing tries to import it.
const pythonModule, pythonDebian = "nbd", "python3-libnbd"

func missing() []string {
	lack := map[string]bool{}
	all := needed
	if *long {
		all = slices.Concat(needed, neededLong)
	}
	if *kubelab {
		all = slices.Concat(all, neededKubelab)
	}
	for _, t := range all {
		if !found(t.program) {
			lack[t.debian] = true
		}
	}
	// Run it outside this repository, where Python would import the folder nbd/ as the module.
	python := exec.Command("/usr/bin/python3", "-c", "import "+pythonModule)
	python.Dir = "/"
	if python.Run() != nil {
		lack[pythonDebian] = true
	}
	var names []string
	for name := range lack {
		names = append(names, name)
	}
	sort.Strings(names)
	return names
}

// found reports whether a program is installed. It also looks in folders that are often missing
// from a user's PATH. An absolute path may name any file.
func found(program string) bool {
	if filepath.IsAbs(program) {
		_, err := os.Stat(program)
		return err == nil
	}
	if _, err := exec.LookPath(program); err == nil {
		return true
	}
	for _, dir := range []string{"/usr/sbin", "/sbin"} {
		if info, err := os.Stat(filepath.Join(dir, program)); err == nil && info.Mode()&0o111 != 0 {
			return true
		}
	}
	return false
}

func tools(r *report) {
	lack := missing()
	if len(lack) == 0 {
		r.pass()
		return
	}
	if os.Geteuid() == 0 && found("apt-get") {
		fmt.Printf("installing %s\n", strings.Join(lack, " "))
		install := func() ([]byte, error) {
			cmd := exec.Command("apt-get", append([]string{"install", "-y", "--no-install-recommends"}, lack...)...)
			cmd.Env = append(os.Environ(), "DEBIAN_FRONTEND=noninteractive")
			return cmd.CombinedOutput()
		}
		out, err := install()
		if err != nil {
			if out, err = exec.Command("apt-get", "update").CombinedOutput(); err == nil {
				out, err = install()
			}
		}
		if err != nil {
			fmt.Println(tail(out, 20))
		}
		lack = missing()
	}
	if len(lack) > 0 {
		r.fail("the tests need programs that are not here; install them with\n  apt-get install %s",
			strings.Join(lack, " "))
		return
	}
	r.pass()
}

// s3 builds the S3 server that the tests start. On a new machine this takes minutes.
func s3(r *report) {
	if _, err := process.InstallS3(); err != nil {
		r.fail("the tests need an S3 server: %v", err)
		return
	}
	if *long {
		if _, err := process.InstallMinIO(); err != nil {
			r.fail("the long tests need MinIO: %v", err)
			return
		}
	}
	r.pass()
}

// complaint matches a line that the test itself printed.
var complaint = regexp.MustCompile(`^ +[a-z0-9_]+\.go:\d+: `)

// crash matches the first lines that Go's runtime prints when it ends a process.
var crash = regexp.MustCompile(`(?m)^(panic|fatal error|SIG[A-Z]+|ThreadSanitizer): .*(\n.*){0,30}`)

// said returns the first complaint of a failed test and the end of its output. Long logs of the
// programs that the test started may come between the two.
func said(out []byte) string {
	const first, last = 12, 80
	lines := strings.Split(strings.TrimSpace(string(out)), "\n")
	at := slices.IndexFunc(lines, func(line string) bool {
		return complaint.MatchString(line) && !strings.Contains(line, "measured: ")
	})
	switch {
	case at < 0:
		return tail(out, last)
	case at >= len(lines)-last-first:
		return strings.Join(lines[at:], "\n")
	}
	return strings.Join(lines[at:at+first], "\n") + "\n...\n" + tail(out, last)
}

// reasons returns what the failed test or package with this key has said. If a package fails by itself, the reason
// may be in the output of a test that never ended. A crash comes first, since the summary repeats only the first lines.
func reasons(outputs map[string]*bytes.Buffer, key string, isPackage bool) (text string) {
	for _, name := range slices.Sorted(maps.Keys(outputs)) {
		if name != key && !(isPackage && strings.HasPrefix(name, key)) {
			continue
		}
		out := outputs[name].Bytes()
		if cause := crash.Find(out); cause != nil {
			text = fmt.Sprintf("crash in %s: %s\n...\n%s", name, cause, text)
		}
		text += said(out) + "\n"
	}
	return text
}

func tail(out []byte, lines int) string {
	all := strings.Split(strings.TrimSpace(string(out)), "\n")
	return strings.Join(all[max(0, len(all)-lines):], "\n")
}

// command runs one check, which passes or fails as a whole.
func command(r *report, name string, args ...string) {
	out, err := r.output(r.command(name, args...))
	if err != nil {
		r.fail("%s %s: %v\n%s", name, strings.Join(args, " "), err, tail(out, 60))
		return
	}
	r.pass()
}

func format(r *report) {
	out, err := exec.Command("sh", "-c",
		"git ls-files '*.go' | grep -v '\\.pb\\.go$' | xargs gofmt -l").CombinedOutput()
	if err != nil || len(out) > 0 {
		r.fail("gofmt: run `make fmt` %v\n%s", err, out)
		return
	}
	r.pass()
}

// staticcheck is built from its module at its first use.
const staticcheck = "honnef.co/go/tools/cmd/staticcheck@v0.8.2"

// vet also covers the tests with the build tag suites, which other targets of make run.
func vet(r *report) {
	for _, module := range []string{".", "test/embed"} {
		command(r, "go", "-C", module, "vet", "-tags", "suites", "./...")
		command(r, "go", "-C", module, "run", staticcheck, "-tags", "suites", "./...")
	}
}

// ucx checks the code behind the build tag ucx, which needs cgo. Its tests run over shared memory.
func ucx(r *report) {
	tagged := []string{"-tags", "ucx", "./cmd/firn-ucx", "./cluster/transport/ucx", "./cluster/transport/rdma"}
	command(r, "env", append([]string{"CGO_ENABLED=1", "go", "vet"}, tagged...)...)
	command(r, "env", append([]string{"CGO_ENABLED=1", "go", "run", staticcheck}, tagged...)...)
	goTest(r, append([]string{"-race", "-run", "UCX"}, tagged...)...)
}

// packages lists all packages except those with tests of the whole system, below test/.
func packages(r *report) []string {
	out, err := exec.Command("go", "list", "./...").Output()
	if err != nil {
		r.fail("go list: %v", err)
		return nil
	}
	return slices.DeleteFunc(strings.Fields(string(out)), func(p string) bool {
		return strings.Contains(p, "/test/sim") || strings.Contains(p, "/test/e2e") ||
			strings.Contains(p, "/test/guest") || strings.Contains(p, "/test/life")
	})
}

// testAll tests packages. The node's tests mostly wait for timers, so more of them run in parallel. The
// -parallel flag cannot be passed to all packages: csi-sanity refuses it.
func testAll(r *report, all []string, flags ...string) {
	var nodes, others []string
	for _, p := range all {
		if strings.Contains(p, "/cluster/node") {
			nodes = append(nodes, p)
		} else {
			others = append(others, p)
		}
	}
	// Many tests wait for timers or sockets, so there is room for one package more than there are processors.
	flags = append(flags, "-timeout", "30m", "-p", strconv.Itoa(runtime.GOMAXPROCS(0)+1))
	if *long { // Go's cache does not see what the subprocesses of a test read
		flags = append(flags, "-count=1")
	}
	goTest(r, slices.Concat(flags, others)...)
	if len(nodes) > 0 {
		goTest(r, slices.Concat(flags, []string{"-parallel", "6"}, nodes)...)
	}
}

// unit runs the unit tests. It skips the packages that the race part tests completely, unless this is a
// long run or the race part is not selected.
func unit(r *report) {
	all := packages(r)
	if !*long && (*only == "" || slices.Contains(strings.Split(*only, ","), "race")) {
		out, err := exec.Command("go", append([]string{"list"}, raced...)...).Output()
		if err != nil {
			r.fail("go list: %v", err)
			return
		}
		left := strings.Fields(string(out))
		all = slices.DeleteFunc(all, func(p string) bool { return slices.Contains(left, p) })
	}
	testAll(r, all)
}

// raced lists packages with their own goroutines and locks. All their tests run under the race detector.
var raced = []string{"./internal/loop/...", "./internal/payload/...", "./internal/vfs", "./cluster/transport/...",
	"./cluster/", "./cluster/meta/...", "./tier", "./cmd/firn/...", "./api", "./client", "./control/...",
	"./host/...", "./server/...", "./web/...", "./internal/address", "./internal/certs", "./internal/daemon"}

// partlyRaced lists further such packages. The unit part runs all their tests, and the race part leaves some out.
var partlyRaced = []string{"./cluster/seglog", "./cluster/index/...", "./cluster/node/...", "./gateway/...",
	"./iscsi/...", "./nbd/...", "./tier/backup", "./internal/vfs/rawfs"}

// neverRaced lists tests that take long under the race detector, and gain little from it.
var neverRaced = []string{
	// These simulate a disk or a cluster on one goroutine.
	"TestCrashAtEveryCall", "TestModelLong", "TestRandomOverlap", "TestPowerCuts$", "TestRotInEveryBlock",
	"TestBlocksWrittenInTheSteadyState", "TestWritesSlowDownBeforeSegmentsRunOut",
	// These measure memory, which the detector changes.
	"TestRequestsAllocateNothing", "TestHostileClientsMemory",
	// These mostly run other programs.
	"TestEmbed", "TestLibiscsiSuite", "TestMultipath", "TestTgtBeside",
}

// racedLong lists tests that only a long run repeats under the race detector. They move a lot of data, along
// paths that other tests of their packages take as well.
var racedLong = []string{"TestCatchUp(Beside|FromReplicas|Survives|IsDurable)", "TestNodeDownDoesNotFillTheOthers",
	"TestOverwritingOnAFullDisk", "TestBadDiskIsLeftOut", "TestRottenBlocksFreeTheirSegment", "TestLongChain",
	"TestNbdcopy", "TestHistories", "TestAnyRottenHeader"}

func race(r *report) {
	skip := neverRaced
	if !*long {
		skip = slices.Concat(neverRaced, racedLong)
	}
	testAll(r, raced, "-race")
	testAll(r, partlyRaced, "-race", "-skip", strings.Join(skip, "|"))
}

// noVet keeps `go test` from repeating what the part vet does, once for each way to build a package.
const noVet = "-vet=off"

// event is a line of `go test -json`.
type event struct {
	Action, Package, Test, Output, ImportPath string
	Elapsed                                   float64
}

// goTest runs tests and counts each of them, including subtests. It prints the output of failed tests,
// and every test's lines that begin with "measured:".
func goTest(r *report, args ...string) {
	cmd := r.command("go", append([]string{"test", "-json", noVet}, args...)...)
	if slices.Contains(args, "-race") {
		// By default, each process sleeps for a second before it ends.
		cmd.Env = append(os.Environ(), "CGO_ENABLED=1", "GORACE=atexit_sleep_ms=0")
	}
	var complaints bytes.Buffer // not r.out, because the command would write to it concurrently
	cmd.Stderr = &complaints
	pipe, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		r.fail("go test: %v", err)
		return
	}
	outputs := map[string]*bytes.Buffer{}
	failedTests := map[string]bool{}
	failures := r.failed
	lines := bufio.NewScanner(pipe)
	lines.Buffer(nil, 16<<20)
	for lines.Scan() {
		var e event
		if json.Unmarshal(lines.Bytes(), &e) != nil {
			fmt.Fprintln(&r.out, lines.Text())
			continue
		}
		key := e.Package + e.ImportPath + " " + e.Test
		switch e.Action {
		case "output", "build-output":
			if _, text, ok := strings.Cut(e.Output, "measured: "); ok {
				fmt.Fprintf(&r.out, "  measured: %s", text)
			}
			if strings.HasSuffix(e.Output, process.WantsRecord+"\n") {
				r.recorded[e.Test] = false
			}
			if outputs[key] == nil {
				outputs[key] = &bytes.Buffer{}
			}
			outputs[key].WriteString(e.Output)
		case "pass":
			if e.Test != "" {
				r.pass()
			}
			if _, wanted := r.recorded[e.Test]; wanted {
				r.recorded[e.Test] = true
			}
			if e.Test != "" && !strings.Contains(e.Test, "/") {
				r.slow = append(r.slow, slowTest{strings.TrimPrefix(key, "firn.io/firn/"), e.Elapsed})
			}
			delete(outputs, key)
		case "skip":
			if out := outputs[key]; out != nil && strings.Contains(out.String(), ": "+process.Deferred+"\n") {
				r.deferred = append(r.deferred, e.Test)
			} else if e.Test != "" {
				r.fail("%s skipped itself; a test that cannot run is a failure\n%s", key, outputs[key])
			}
		case "fail", "build-fail":
			// A package fails when one of its tests does. Count the package only if none of its
			// tests failed.
			if e.Test == "" && failedTests[e.Package] {
				continue
			}
			failedTests[e.Package+e.ImportPath] = true
			r.fail("%s (%.1f s)\n%s", key, e.Elapsed, reasons(outputs, key, e.Test == ""))
		}
	}
	err = cmd.Wait()
	r.ended(cmd)
	r.out.Write(complaints.Bytes())
	if err != nil && r.failed == failures {
		r.fail("go test %s: %v", strings.Join(args, " "), err)
	}
}

// fuzz runs every fuzz target with generated inputs, in addition to its seed corpus. The limit is a
// number of inputs, not a time: with a time limit, the fuzzer sometimes fails with "context deadline
// exceeded" because an input is still being processed when the time ends.
//
// Go's fuzzer cannot be seeded, and needs a build of its own. So a short run fuzzes only the packages that have
// changed since a long run fuzzed them, unless -fuzzruns is given. The unit part always runs the seed corpora.
//
// It builds one test binary for each package that has targets. `go test -fuzz` would build one for
// each target, and `go test -list` one for each package of the project.
func fuzz(r *report) {
	out, err := exec.Command("git", "grep", "-oE", "^func Fuzz[A-Za-z0-9_]*", "--", "*_test.go").Output()
	if err != nil {
		r.fail("search for fuzz targets: %v", err)
		return
	}
	dir, err := os.MkdirTemp("", "firn-fuzz-")
	if err != nil {
		r.fail("%v", err)
		return
	}
	defer os.RemoveAll(dir)
	binaries := map[string]string{} // by package folder; "" if the package is left out or did not build
	for line := range strings.Lines(string(out)) {
		file, target, _ := strings.Cut(strings.TrimSpace(line), ":func ")
		pkg := filepath.Dir(file)
		record := "fuzz:" + pkg
		binary, seen := binaries[pkg]
		switch {
		case seen:
		case !fuzzAll && !process.Changed(".", record, []string{":(glob)" + pkg + "/*.go"}):
			r.deferred = append(r.deferred, record)
			binaries[pkg] = ""
		default:
			binary = filepath.Join(dir, strings.ReplaceAll(pkg, "/", "-"))
			out, err := r.output(r.command("go", "test", "-c", noVet, "-fuzz", ".", "-o", binary, "./"+pkg))
			if err != nil {
				r.fail("build of the fuzz targets in %s: %v\n%s", pkg, err, tail(out, 60))
				binary = ""
			}
			binaries[pkg] = binary
			if *long {
				r.recorded[record] = binary != ""
			}
		}
		if binary == "" {
			continue
		}
		cmd := exec.Command(binary, "-test.run", "^$", "-test.fuzz", "^"+target+"$",
			"-test.fuzztime", strconv.Itoa(*fuzzRuns)+"x", "-test.fuzzcachedir", filepath.Join(dir, "corpus"))
		cmd.Dir = pkg
		if out, err := r.output(cmd); err != nil {
			r.fail("%s in %s: %v\n%s", target, pkg, err, tail(out, 60))
			if *long {
				r.recorded[record] = false
			}
			continue
		}
		r.pass()
	}
}
