//go:build system || long

package guest

import (
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/testtag"
	"firn.io/firn/test/fio"
	"firn.io/firn/test/process"
)

// jobLimit is far more than any job needs that makes progress, on any machine. A job without
// progress is ended by quiet.
const jobLimit = 20 * time.Minute

// job is a run of fio that verifies its data.
type job struct {
	*Running
	t    testing.TB
	file string
	args string
}

// fio starts a job that writes all of size bytes in random order, each once per loop. It then reads
// and verifies them, bypassing the page cache.
func (g *Guest) fio(name, file, size string, more string) *job {
	g.t.Helper()
	j := &job{t: g.t, file: "/tmp/" + name + ".json"}
	j.args = fmt.Sprintf("fio --name=%s --filename=%s --size=%s --rw=randwrite --bs=16k --direct=1 --ioengine=libaio --iodepth=16 --verify=crc32c --verify_fatal=1 --end_fsync=1 --randseed=%d %s",
		name, file, size, len(name)*7919, more)
	if !long {
		j.args += " --rate_iops=,150" // slow enough that faults happen during the writes
	}
	j.Running = g.Start(j.args + " --output=" + j.file + " --output-format=json --eta=always --eta-newline=1s")
	return j
}

// awaitIO waits until fio has its file open. A short job may end before fio has printed a rate.
func (j *job) awaitIO() {
	j.t.Helper()
	j.Await("(f=1)")
}

// done waits until a job has ended without an error, and returns the duration of its longest write.
func (j *job) done() time.Duration {
	j.t.Helper()
	begin := time.Now()
	err := j.wait(quiet, func() bool { return j.ended || time.Since(begin) > jobLimit })
	if err != nil || !j.Ended() {
		log, _ := j.g.Try("tail -n 20 /run/firn/attach/*.log; firn attach ls")
		j.t.Fatalf("fio did not end within %v: %v\n%s\n%s\n%s", jobLimit, err, j.Output(), log, j.g.Console(20))
	}
	out, exit := j.Wait()
	text := j.g.Run("cat " + j.file)
	if exit != 0 {
		j.t.Fatalf("fio: exit %d\n%s\n%s\n%s", exit, out, text, j.g.Console(20))
	}
	r, err := fio.Parse([]byte(text))
	if err != nil {
		j.t.Fatal(err)
	}
	if r.Write.Operations == 0 || r.Read.Operations == 0 {
		j.t.Fatalf("fio: %d writes, %d verifying reads", r.Write.Operations, r.Read.Operations)
	}
	return time.Duration(r.Write.Latency.Max)
}

// again verifies the job's data once more, without writing.
func (j *job) again() {
	j.t.Helper()
	j.g.Run("echo 3 > /proc/sys/vm/drop_caches; " + j.args +
		" --verify_only --output=/dev/null --eta=always --eta-newline=1s")
}

// attached is an attachment as `firn attach ls --json` shows it.
type attached struct {
	Volume     string
	Device     string
	Backend    string
	Gateway    string
	Gateways   []string
	Kept       bool
	Keeper     bool
	Live       int
	Size       int64 `json:"size_bytes"`
	Reconnects int
	Moves      int
	Longest    int64 `json:"longest_down_ms"`
	PID        int
}

func (g *Guest) attached() []attached {
	g.t.Helper()
	var all []attached
	if err := json.Unmarshal([]byte(g.Run("firn attach ls --json")), &all); err != nil {
		g.t.Fatal(err)
	}
	return all
}

// theAttached returns the one volume that is attached.
func (g *Guest) theAttached() attached {
	g.t.Helper()
	all := g.attached()
	if len(all) != 1 {
		g.t.Fatalf("%d volumes are attached: %+v", len(all), all)
	}
	return all[0]
}

// cleanLog fails the test if the kernel has logged an I/O error.
func (g *Guest) cleanLog() {
	g.t.Helper()
	out, _ := g.Try(`dmesg | grep -iE "I/O error|EXT4-fs error|XFS.*(error|shutdown|corrupt)|Buffer I/O|hung task|blocked for more" | grep -v "^$"`)
	if out != "" {
		g.t.Errorf("the kernel complains:\n%s", out)
	}
}

// scale returns the first size, or the second one in long runs.
func scale(short, longer int) int {
	if long {
		return longer
	}
	return short
}

func mib(n int) string { return strconv.Itoa(n) + "m" }

// TestNBD runs everything that needs only one server, in one boot.
func TestNBD(t *testing.T) {
	tryNBD(t, Config{CPUs: 4}, nil)
}

// TestNBDOnLinux612 runs the short variants of tests for which the driver and the block layer of
// Debian 13 behave differently.
func TestNBDOnLinux612(t *testing.T) {
	long = false
	defer func() { long = testtag.Long }()
	tryNBD(t, Config{Kernel: kernel612},
		[]string{"discard", "resize", "restart", "partitions", "forsaken", "several", "adopt"})
}

// tryNBD runs the named tests, or all of them if names is nil.
func tryNBD(t *testing.T, cfg Config, names []string) {
	server := process.Up(t, t.TempDir(), "--volume", "vol=1G", "--volume", "small=64M")
	cfg.Modules = append(cfg.Modules, "loop")
	boot := storageGuest(t, cfg)
	gateway := inGuest(server.NBD)
	each := func(name string, f func(t *testing.T, g *Guest)) {
		if names != nil && !slices.Contains(names, name) {
			return
		}
		t.Run(name, func(t *testing.T) {
			g := boot.With(t)
			t.Cleanup(func() {
				if t.Failed() { // clean up, so that the next test is not affected
					g.Try("umount /mnt; firn detach vol; firn detach small; firn detach tls; nbd-client -d /dev/nbd0; umount /eaten; dmesg -c")
				}
			})
			f(t, g)
			g.cleanLog()
		})
	}

	each("once", func(t *testing.T, g *Guest) {
		first := g.Run("firn attach vol --gateway " + gateway)
		second := g.Run("firn attach vol --gateway " + gateway)
		if first != second || len(g.attached()) != 1 {
			t.Errorf("attached twice: %s and %s, %+v", first, second, g.attached())
		}
		g.Run("grep attached /run/firn/attach/vol.log") // by the first attach, whose process keeps the device
		a := g.theAttached()
		if sys := g.Run("cat /sys/block/" + strings.TrimPrefix(a.Device, "/dev/") + "/backend"); sys != a.Backend ||
			len(sys) != 36 {
			t.Errorf("backend %q, want the UUID %q", sys, a.Backend)
		}
		if link := g.Run("readlink -f /dev/firn/vol"); link != a.Device {
			t.Errorf("/dev/firn/vol is %s, want %s", link, a.Device)
		}
		if out := g.Run("firn attach udev " +
			strings.TrimPrefix(a.Device, "/dev/")); !strings.HasPrefix(out, "FIRN_VOLUME=vol\n") {
			t.Errorf("udev is told %q", out)
		}
		if out, exit := g.Try("exec 9<>/dev/firn/vol; firn detach vol"); exit != 5 ||
			!strings.Contains(out, "open for writing by") {
			t.Errorf("detach of a device that a process writes to: exit %d, %s", exit, out)
		}
		g.Run("mkfs.ext4 -q -F /dev/firn/vol; mount /dev/firn/vol /mnt")
		if out, exit := g.Try("firn detach vol"); exit != 5 || !strings.Contains(out, "mounted at /mnt") {
			t.Errorf("detach of a mounted device: exit %d, %s", exit, out)
		}
		g.Run("umount /mnt; firn detach " + a.Device)
		if len(g.attached()) != 0 || len(g.Run("ls /dev/firn")) != 0 {
			t.Error("detached, and still there")
		}
		server.Command("volume", "create", "large", "64M", "--block-size", "4096")
		if size := g.Run("firn attach large --gateway " + gateway +
			" >/dev/null; blockdev --getss /dev/firn/large; firn detach large >/dev/null"); size != "4096" {
			t.Errorf("a device of a volume with blocks of 4096 has blocks of %s", size)
		}
		if out, exit := g.Try("firn attach nosuch --gateway " + gateway); exit != 3 {
			t.Errorf("a volume that is not there: exit %d, %s", exit, out)
		}
		if out, exit := g.Try("firn attach vol --gateway " + HostAddr + ":1"); exit != 6 {
			t.Errorf("a gateway that is not there: exit %d, %s", exit, out)
		}
	})

	each("discard", func(t *testing.T, g *Guest) {
		g.Run("firn attach vol --gateway " + gateway +
			"; dd if=/dev/urandom of=/dev/firn/vol bs=1M seek=500 count=8 conv=fsync 2>/dev/null; blkdiscard /dev/firn/vol")
		if sum := g.Run("echo 3 > /proc/sys/vm/drop_caches; dd if=/dev/firn/vol bs=1M skip=500 count=8 2>/dev/null | tr -d '\\0' | wc -c"); sum != "0" {
			t.Errorf("%s bytes are not zero after blkdiscard", sum)
		}
		g.Run("mkfs.ext4 -q -F /dev/firn/vol; mount /dev/firn/vol /mnt; dd if=/dev/urandom of=/mnt/f bs=1M count=32 conv=fsync 2>/dev/null; rm /mnt/f; sync")
		if out := g.Run("fstrim -v /mnt"); !strings.Contains(out, "trimmed") || strings.Contains(out, " 0 B") {
			t.Errorf("fstrim: %s", out)
		}
		g.Run("umount /mnt; e2fsck -fn /dev/firn/vol >/dev/null 2>&1; firn detach vol")
	})

	each("resize", func(t *testing.T, g *Guest) {
		g.Run("firn attach small --gateway " + gateway +
			"; mkfs.ext4 -q -F /dev/firn/small; mount /dev/firn/small /mnt")
		j := g.fio("grow", "/mnt/f", "8m", "--loops="+strconv.Itoa(scale(1, 20)))
		server.Command("volume", "resize", "small", "256M")
		g.until("the device to grow", "[ $(blockdev --getsize64 /dev/firn/small) = 268435456 ]")
		g.Run("resize2fs /dev/firn/small >/dev/null 2>&1")
		j.done()
		j.again()
		if kib, err := strconv.Atoi(g.Run("df -k /mnt | tail -1 | awk '{print $2}'")); err != nil || kib < 200<<10 {
			t.Errorf("the file system has %d KiB: %v", kib, err)
		}
		g.Run("umount /mnt; e2fsck -fn /dev/firn/small >/dev/null 2>&1; firn detach small")
	})

	each("restart", func(t *testing.T, g *Guest) {
		g.Run("firn attach vol --gateway " + gateway + "; mkfs.xfs -q -f /dev/firn/vol; mount /dev/firn/vol /mnt")
		j := g.fio("restart", "/mnt/f", mib(scale(12, 160)), "")
		j.awaitIO()
		server.Kill()
		server = server.Again()
		longest := j.done()
		a := g.theAttached()
		process.Measured(t,
			"server killed and restarted under load: longest write %.2f s, device without a connection %.2f s",
			longest.Seconds(), float64(a.Longest)/1000)
		if over := longest - time.Duration(
			a.Longest)*time.Millisecond; over > 20*time.Second { // the kernel alone would need 30 s
			t.Errorf("what was in flight was repeated %v after there was a connection again", over)
		}
		if a.Reconnects == 0 || a.Live != 1 {
			t.Errorf("nothing was reconnected: %+v", a)
		}
		g.patient()
		g.Run("umount /mnt; mount /dev/firn/vol /mnt")
		j.again()
		g.Run("umount /mnt; xfs_repair -n /dev/firn/vol >/tmp/check 2>&1 || { cat /tmp/check; exit 1; }; firn detach vol")
	})

	each("partitions", func(t *testing.T, g *Guest) { partitions(t, g, server) })
	each("forsaken", func(t *testing.T, g *Guest) { server = forsaken(t, g, server) })
	each("dirty", func(t *testing.T, g *Guest) { dirtyPages(t, g, server) })
	each("hidden", func(t *testing.T, g *Guest) { hiddenWriters(t, g, server) })
	each("gateways", func(t *testing.T, g *Guest) { keptGateways(t, g, server) })
	each("stock", func(t *testing.T, g *Guest) { stockClient(t, g, server) })
	each("several", func(t *testing.T, g *Guest) { server = several(t, g, server) })
	each("adopt", func(t *testing.T, g *Guest) { server = adopt(t, g, server) })
	each("renumbered", func(t *testing.T, g *Guest) { renumbered(t, g, server) })
	each("tls", secured)
	each("pressure", func(t *testing.T, g *Guest) { pressure(t, g, server) })
}
