//go:build suites

package guest

import (
	"flag"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/test/process"
)

var smallFiles = flag.Int("files", 10000, "how many small files each server gets, in all turns together")

const (
	speedTurns = 5
	// smallBytes is the size of a small file, and streamMiB that of the large one.
	smallBytes = 4096
	streamMiB  = 128
)

// speedServer is a folder as two clients see it.
type speedServer struct {
	name, writer, reader string
}

// speedJobs are scripts that have $writer and $reader. Before each of them, the caches of clients and
// servers are dropped.
var speedJobs = []struct {
	name, script string
}{
	{"creating small files", fmt.Sprintf("/bin/split -a 4 -b %d /tmp/small $writer/small.", smallBytes)},
	{"reading them on another client", "cat $reader/small.* > /tmp/read"},
	{"writing a large file", "dd if=/tmp/large of=$writer/large bs=1M conv=fsync status=none"},
	{"reading it on another client", "dd if=$reader/large of=/dev/null bs=1M status=none"},
}

// consumers share the guest's processor. The rest is mostly the NFS client, XFS, nbd and the job itself. The time
// of interrupts, which carry the network, is also counted for whatever they have interrupted.
var consumers = [...]string{"relays", "firn fs serve", "nfsd", "the rest", "idle", "interrupts"}

// ticksScript prints the ticks of each consumer since the boot.
const ticksScript = `ps -o pid,args > /tmp/ps
of() { awk '{n += $14+$15} END {print n}' $(awk "/$1/"' {print "/proc/" $1 "/stat"}' /tmp/ps); }
awk -v r=$(of 'firn fs [m]ount') -v s=$(of 'firn fs [s]erve') -v n=$(of ' .nfsd.$') \
	'/^cpu / {print r, s, n, $2+$3+$4+$7+$8-r-s-n, $5+$6, $7+$8}' /proc/stat`

// profile holds the ticks of each consumer, 100 to a second.
type profile [len(consumers)]int

// add adds the guest's ticks since its boot, times sign.
func (p *profile) add(g *Guest, sign int) {
	g.t.Helper()
	in := strings.NewReader(g.Run(ticksScript))
	for i := range p {
		var ticks int
		if _, err := fmt.Fscan(in, &ticks); err != nil {
			g.t.Fatalf("ticks of %s: %v", consumers[i], err)
		}
		p[i] += sign * ticks
	}
}

func (p profile) String() string {
	var parts []string
	for i, ticks := range p {
		parts = append(parts, fmt.Sprintf("%s %.1f s", consumers[i], float64(ticks)/100))
	}
	return strings.Join(parts, ", ")
}

// spread returns the median of values, and their range.
func spread(values []float64) string {
	slices.Sort(values)
	return fmt.Sprintf("%.2f (%.2f to %.2f)", values[len(values)/2], values[0], values[len(values)-1])
}

// TestFileSpeed measures a file system beside the stock NFS server, by turns, and then its failovers. It
// asserts nothing about time.
func TestFileSpeed(t *testing.T) {
	if *smallFiles < speedTurns {
		t.Fatalf("-files must be at least %d", speedTurns)
	}
	g, cluster := bootBesideStock(t, Config{Programs: []string{"split"}, Files: map[string]string{},
		Texts: map[string]string{}})
	proxied := g.a.gateway
	g.a.gateway = inGuest(cluster.NBD)
	g.mountTwo()
	// The stock server on a volume tells the cost of the volume from that of the relay and the front.
	cluster.Command("volume", "create", "plain", "8G")
	g.Run("firn attach plain --gateway " + inGuest(cluster.NBD) + `
		mkfs.xfs -q -K -s size=4096 /dev/firn/plain; mkdir /srv/plain; mount /dev/firn/plain /srv/plain
		exportfs -i -o rw,sync,no_root_squash,no_subtree_check,fsid=1 127.0.0.0/8:/srv/plain`)
	compareSpeeds(g.Guest, []speedServer{
		{"the stock server", "/mnt/stock1", "/mnt/stock2"},
		{"Firn", "/mnt/1", "/mnt/2"},
		{"the stock server on a volume", "/mnt/stock1/plain", "/mnt/stock2/plain"}})
	g.a.gateway = proxied
	measureFailovers(g)
}

// compareSpeeds logs the rates of servers, as parts of the first one's in the same turn.
func compareSpeeds(g *Guest, servers []speedServer) {
	g.Run(fmt.Sprintf("dd if=/dev/urandom of=/tmp/large bs=1M count=%d status=none", streamMiB))
	g.Run(fmt.Sprintf("head -c %d /dev/urandom > /tmp/small", *smallFiles/speedTurns*smallBytes))
	ratios := map[[2]int][]float64{}
	profiles := make([]profile, len(speedJobs)*len(servers))
	for turn := range speedTurns {
		for j, job := range speedJobs {
			seconds := make([]float64, len(servers))
			for i := range servers {
				i = (i + turn) % len(servers)
				s := servers[i]
				env := fmt.Sprintf("writer=%s/%d reader=%s/%[2]d; ", s.writer, turn, s.reader)
				g.Run(env + "mkdir -p $writer; ls -d $reader; sync; echo 3 > /proc/sys/vm/drop_caches")
				profiles[j*len(servers)+i].add(g, -1)
				begin := time.Now()
				// The dots keep a slow job from counting as one without progress.
				g.Run(env + "while sleep 30 > /dev/null 2>&1; do echo .; done & trap \"kill $!\" EXIT; " + job.script)
				seconds[i] = time.Since(begin).Seconds()
				profiles[j*len(servers)+i].add(g, 1)
				g.t.Logf("turn %d, %s, %s: %.1f s", turn, job.name, s.name, seconds[i])
				g.Run(env + "[ ! -e /tmp/read ] || { cmp /tmp/read /tmp/small; rm /tmp/read; }")
			}
			for i := range servers {
				ratios[[2]int{j, i}] = append(ratios[[2]int{j, i}], seconds[0]/seconds[i])
			}
		}
	}
	for j, job := range speedJobs {
		for i, s := range servers[1:] {
			process.Measured(g.t, "%s, %s: %s of the rate of %s", job.name, s.name, spread(ratios[[2]int{j, i + 1}]),
				servers[0].name)
		}
		for i, s := range servers {
			process.Measured(g.t, "%s, %s: %v", job.name, s.name, profiles[j*len(servers)+i])
		}
	}
}

// measureFailovers logs the time from the loss of a server until a client has written a new file. The other
// client is idle.
func measureFailovers(g *fileGuest) {
	var killed, lost []float64
	pause := func(begin time.Time) float64 {
		g.Run(fmt.Sprintf("echo x | dd of=/mnt/1/after.%d conv=fsync status=none", len(killed)+len(lost)))
		return time.Since(begin).Seconds()
	}
	for range 3 {
		begin := time.Now()
		g.signal(g.a, "KILL")
		killed = append(killed, pause(begin))
		g.standBy(g.a, g.b)

		begin = time.Now()
		g.signal(g.b, "STOP")
		g.b.cutOff()
		lost = append(lost, pause(begin))
		g.hideDevice(g.a, g.b)
		g.b.rejoin()
		g.signal(g.b, "CONT")
		g.awaitRole(g.b, "standby")
	}
	process.Measured(g.t, "a failover takes %s s if the process is killed, and %s s if its machine is lost",
		spread(killed), spread(lost))
}
