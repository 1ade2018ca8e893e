//go:build system || long

package guest

import (
	"fmt"
	"regexp"
	"testing"
	"time"

	"firn.io/firn/test/process"
)

// fileRounds runs the script /$1 for client $2 again and again, with the number of the round. It counts
// the rounds that pass, and prints a line for each other one. It gives up when more rounds have failed than
// throughFailovers has failovers.
const fileRounds = `n=0 passed=0
until [ -e /tmp/stop ]; do
	n=$((n+1))
	if sh -e /$1 $2 $n > /tmp/out.$1.$2 2>&1; then
		echo $n >> /tmp/passed.$1.$2
		echo "passed $((passed+=1))"
	else
		echo "round $n fails:" $(head -n 300 /tmp/out.$1.$2)
		[ $((n-passed)) -le 4 ] || exit 1
	fi
done
echo $n > /tmp/rounds.$1.$2`

var (
	roundPassed = regexp.MustCompile(`(?m)^passed \d+\n`)
	roundFailed = regexp.MustCompile(`(?m)^round \d+ fails:.*\n`)
)

// fileLoad is a script that a client runs in rounds.
type fileLoad struct {
	script string
	client int
	// twice matches the error of a request that took effect twice, because it was in flight at a
	// failover. One round may end with it at each failover. If it is nil, no round may fail.
	twice *regexp.Regexp

	running *Running
	failed  int
}

func (l *fileLoad) passed() int { return len(roundPassed.FindAllString(l.running.Output(), -1)) }

// mountTwo starts a as the server and b as its standby, and mounts /mnt/1 and /mnt/2. They use no TLS:
// emulated, it carries only a few MB/s.
func (g *fileGuest) mountTwo() {
	g.t.Helper()
	g.a.tls, g.b.tls = "", ""
	g.start(g.a, "serving")
	g.standBy(g.b, g.a)
	g.mount("/mnt/1")
	g.mount("/mnt/2")
}

func (g *fileGuest) mount(dir string) {
	g.t.Helper()
	g.Run(fmt.Sprintf("mkdir -p %[1]s; firn fs mount home %[1]s --server %s,%s%s", dir, g.a.addr, g.b.addr, g.a.tls))
}

// stop ends a server in order.
func (g *fileGuest) stop(s *fileServer) {
	g.t.Helper()
	g.signal(s, "TERM")
	g.until("the end of server "+s.name, fmt.Sprintf("! kill -0 $(cat /tmp/%s.pid) 2> /dev/null", s.name))
}

// checkFailures judges the rounds that have failed since the last call.
func (g *fileGuest) checkFailures(l *fileLoad, event string, failovers int) {
	g.t.Helper()
	out := l.running.Output()
	for _, line := range roundFailed.FindAllString(out, -1)[l.failed:] {
		l.failed++
		if failovers--; failovers < 0 || l.twice == nil || !l.twice.MatchString(line) {
			g.t.Fatalf("at %s, %s fails on client %d: %s", event, l.script, l.client, out)
		}
		process.Measured(g.t, "at %s, a request of %s took effect twice: %s", event, l.script, line)
	}
}

// throughFailovers runs loads while the server is killed, paused, cut off and restarted. The guest needs
// fileRounds as /rounds. Before and after, a serves and b stands by.
func (g *fileGuest) throughFailovers(loads ...*fileLoad) {
	g.t.Helper()
	a, b := g.a, g.b
	for _, l := range loads {
		l.running = g.Start(fmt.Sprintf("sh /rounds %s %d", l.script, l.client))
	}
	// goOn waits for two more rounds of each load, so that one of them has begun after the event.
	since := time.Now()
	goOn := func(event string, failovers int) {
		g.t.Helper()
		var want []string
		for _, l := range loads {
			want = append(want, fmt.Sprintf("passed %d\n", l.passed()+2))
		}
		for i, l := range loads {
			l.running.Await(want[i])
			g.checkFailures(l, event, failovers)
		}
		g.t.Logf("%s: over after %.0f s", event, time.Since(since).Seconds())
		since = time.Now()
	}
	goOn("the start", 0)

	g.signal(a, "KILL")
	g.awaitRole(b, "serving")
	goOn("a killed process", 1)
	g.standBy(a, b)

	g.signal(b, "STOP")
	b.cutOff()
	g.awaitRole(a, "serving")
	goOn("a paused machine", 1)
	g.hideDevice(a, b)
	b.rejoin()
	g.signal(b, "CONT")
	g.awaitRole(b, "standby")

	a.cutOff()
	g.awaitRole(b, "serving")
	goOn("a machine that is cut off", 1)
	g.hideDevice(b, a)
	a.rejoin()
	g.awaitRole(a, "standby")

	g.stop(a)
	g.stop(b)
	g.start(a, "serving")
	goOn("a restart without a standby", 1)

	g.Run("touch /tmp/stop")
	for _, l := range loads {
		l.running.OK()
		g.checkFailures(l, "the end", 0)
		g.t.Logf("%s on client %d: %d rounds passed, %d failed", l.script, l.client, l.passed(), l.failed)
	}
	g.standBy(b, a)
}

// checkXFS unmounts the clients, stops the servers, and checks the file system that they leave.
func (g *fileGuest) checkXFS(cluster *process.Role) {
	g.t.Helper()
	g.Run(`for dir in $(awk '$1 == "home.fs:/" {print $2}' /proc/mounts); do umount $dir; done`)
	g.stop(g.b)
	g.stop(g.a)
	g.Run("firn attach home.fs --gateway " + inGuest(cluster.NBD) + "; xfs_repair -n /dev/firn/home.fs; firn detach home.fs")
}

// gitOrigin makes a repository with a program of 5 C files, which prints 10.
const gitOrigin = `set -e
git init -q /tmp/source; cd /tmp/source
for n in 1 2 3 4; do
	mkdir part$n
	echo "int f$n(void) { return $n; }" > part$n/f.c
	head -c 20000 /dev/urandom > part$n/data
	declared="$declared int f$n(void);" sum="$sum + f$n()"
done
echo "$declared int printf(const char *, ...); int main(void) { printf(\"%d\", $sum); return 0; }" > main.c
printf 'sum: main.o $(patsubst %%.c,%%.o,$(wildcard part*/f.c))\n\ttcc -o $@ $^\nCC = tcc\n' > Makefile
printf '*.o\nsum\n' > .gitignore
git add .; git -c user.name=test -c user.email=test@example.com commit -qm all
git clone -q --bare . /mnt/1/origin`

// gitRound clones the shared repository and builds it.
const gitRound = `git clone -q --no-local /mnt/$1/origin /mnt/$1/clone.$1.$2
cd /mnt/$1/clone.$1.$2
make -s -j 2
[ $(./sum) = 10 ]`

// gitCheck checks each clone whose round has passed.
const gitCheck = `for c in 1 2; do for n in $(cat /tmp/passed.git.$c); do
	cd /mnt/3/clone.$c.$n
	git fsck --strict; changed=$(git status --porcelain); [ -z "$changed" ]; [ $(./sum) = 10 ]; echo .
done; done`

// sqliteRound is a transaction in the database of a journal mode. It notes the total that it has seen,
// so two transactions that overlap would note the same one.
func sqliteRound(mode string) string {
	return fmt.Sprintf(`sqlite3 -bail /mnt/$1/%[1]s.db '.timeout 600000' 'pragma journal_mode = %[1]s' "begin immediate;
	insert into log select $1, $2, total, randomblob(3000) from counter; update counter set total = total + 1; commit"
usleep 500000`, mode)
}

const sqliteTables = `create table counter(total); insert into counter values(0);
create table log(client, round, seen, filler); create index rounds on log(client, round)`

const sqliteCheck = `pragma integrity_check;
select count(*), count(distinct round), max(round) from log group by client order by client;
select total, count(distinct seen) from counter, log`

// TestProgramsOnSharedFiles lets two clients clone and build a repository, and write to the same SQLite
// databases, while their server is lost. Afterwards a third client must find all of it, exactly once.
func TestProgramsOnSharedFiles(t *testing.T) {
	cluster := process.Up(t, t.TempDir())
	cluster.Command("fs", "create", "home", "512M")
	cfg := Config{CPUs: 1, Programs: []string{"git", "make", "tcc", "sqlite3"},
		Links: map[string]string{"/bin/git-upload-pack": "git"}, Files: map[string]string{},
		Texts: map[string]string{"/rounds": fileRounds, "/origin": gitOrigin, "/git": gitRound,
			"/usr/share/git-core/templates/description": "",
			"/sqlite-truncate":                          sqliteRound("truncate"), "/sqlite-delete": sqliteRound("delete")}}
	for _, name := range []string{"crt1.o", "crti.o", "crtn.o", "libc.so", "libc_nonshared.a", "ld-linux-x86-64.so.2",
		"tcc/libtcc1.a"} {
		cfg.Files["/usr/lib/x86_64-linux-gnu/"+name] = "/usr/lib/x86_64-linux-gnu/" + name
	}
	g := bootFileGuest(t, cluster, cfg)
	g.mountTwo()
	g.Run("sh /origin; for mode in truncate delete; do sqlite3 /mnt/1/$mode.db '" + sqliteTables + "'; done")
	var loads []*fileLoad
	for client := 1; client <= 2; client++ {
		loads = append(loads,
			&fileLoad{script: "git", client: client, twice: regexp.MustCompile("File exists|No such file or directory")},
			&fileLoad{script: "sqlite-truncate", client: client},
			// In this mode, removing the journal is the commit. The counts below include such a round.
			&fileLoad{script: "sqlite-delete", client: client, twice: regexp.MustCompile("disk I/O error")})
	}
	g.throughFailovers(loads...)

	g.mount("/mnt/3")
	g.Run(gitCheck)
	for _, mode := range []string{"truncate", "delete"} {
		want := g.Run(fmt.Sprintf(`a=$(cat /tmp/rounds.sqlite-%[1]s.1) b=$(cat /tmp/rounds.sqlite-%[1]s.2)
			echo ok; echo "$a|$a|$a"; echo "$b|$b|$b"; echo "$((a+b))|$((a+b))"`, mode))
		if got := g.Run("sqlite3 /mnt/3/" + mode + ".db '" + sqliteCheck + "'"); got != want {
			t.Errorf("the database with the journal mode %s has\n%s\nand not\n%s", mode, got, want)
		}
	}
	g.checkXFS(cluster)
}
