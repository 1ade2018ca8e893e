//go:build system || long

package guest

import (
	"io"
	"net/http"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestFilesAsAService runs a file system from the units of deploy/systemd. The mount finds its server
// through the cluster, the cluster reports on it, and .snapshots has yesterday's files, also for a
// program that reads them while the server is killed.
func TestFilesAsAService(t *testing.T) {
	cluster := process.Up(t, t.TempDir())
	cluster.Command("fs", "create", "home", "320M")
	cfg := systemdConfig(t, "firn-fs@.service", "firn-fs-mount@.service")
	cfg.MemoryMiB, cfg.Programs = 1024, append(cfg.Programs, "xfs_growfs", "flock")
	cfg.Modules = append(cfg.Modules, "xfs", "nfsd", "nfsv4")
	cfg.Texts["/etc/default/firn-fs"] = "FIRN_GATEWAY=" + inGuest(cluster.NBD) + "\nFIRN_API=" + inGuest(cluster.API) +
		"\nFIRN_INSECURE=true\n"
	g := Boot(t, cfg)
	t.Cleanup(func() {
		if t.Failed() || testing.Verbose() {
			log, _ := g.Try("dmesg | tail -n 120")
			t.Log(log)
		}
	})
	g.Run("systemctl start --no-block firn-fs@home firn-fs-mount@home")
	g.awaitUnit("firn-fs-mount@home.service")
	says := func(text string, command ...string) {
		t.Helper()
		process.Until(t, text, func() bool { return strings.Contains(cluster.Command(command...), text) })
	}
	says("file system home has a single server", "health")
	says(`"hosts": 1`, "status", "--json")
	says("OPEN FILES", "status")
	answer, err := http.Get("http://" + cluster.HTTP + "/")
	if err != nil {
		t.Fatal(err)
	}
	defer answer.Body.Close()
	if page, err := io.ReadAll(answer.Body); err != nil || !strings.Contains(string(page), "<h2>File systems") {
		t.Errorf("the page: %v, %s", err, page)
	}

	// XFS has these files only in its log when the snapshot is taken.
	const past = "/mnt/home/.snapshots"
	sum := g.Run(`cd /mnt/home; mkdir a; echo monday > a/note
		dd if=/dev/urandom of=a/large bs=64k count=8 status=none; md5sum < a/large`)
	cluster.Command("snapshot", "create", "home.fs@monday")
	g.Run("cd /mnt/home; echo tuesday > a/note; rm a/large")
	cluster.Command("snapshot", "create", "home.fs@tuesday")
	g.until("the snapshots", "ls "+past+" | grep -c -e day$ -e ^daily- | grep -qx 3 && ls "+past+"/monday | grep -q a")
	if got := g.Run("cd " + past + "; ls -A tuesday/a; cat monday/a/note tuesday/a/note"); got != "note\nmonday\ntuesday" {
		t.Errorf("the snapshots have %q", got)
	}
	if out, exit := g.Try("touch " + past + "/x || rm " + past + "/monday/a/note"); exit == 0 ||
		strings.Count(out, "Read-only") != 2 {
		t.Errorf("a change of the past: exit %d, %s", exit, out)
	}

	// A program has files of both snapshots open. One of them is removed, and then the server is killed.
	reader := g.Start("cd " + past + `; exec < monday/a/large 7< tuesday/a/note 8> ../lock; cd /; /bin/flock 8; echo open
		until [ -e /tmp/read ]; do sleep 1; echo .; done
		md5sum; echo kept | dd conv=fsync status=none >&8`)
	reader.Await("open")
	process.Until(t, "the removal", func() bool {
		return process.Try(t, process.Firn, "snapshot", "rm", "home.fs@tuesday", "--api", cluster.API).Exit == 0
	})
	g.until("the end of the snapshot", "ls "+past+" > /tmp/ls && grep -q monday /tmp/ls && ! grep -q tuesday /tmp/ls")
	server := g.Run("systemctl show -P MainPID firn-fs@home")
	g.Run("kill -KILL " + server + "; touch /tmp/read")
	g.until("the next server", "systemctl show -P MainPID firn-fs@home | grep -qvx -e 0 -e "+server)
	if reader.OK(); !strings.Contains(reader.Output(), sum) {
		t.Errorf("the file had %s, and in the snapshot %s", sum, reader.Output())
	}
	g.Run("cp " + past + "/monday/a/note /mnt/home/copy")

	// The only server is replaced by one that the relay has never heard of.
	g.Run("systemctl stop firn-fs@home; echo FIRN_LISTEN=10.0.2.15:7421 > /etc/default/firn-fs@home")
	g.Run("systemctl start --no-block firn-fs@home; echo found > /mnt/home/a/note")

	// A bind mount outlasts the mount and its relay, and gets the next one.
	g.Run("mkdir /mnt/bound; mount --bind /mnt/home/a /mnt/bound")
	relay := g.Run("systemctl show -P MainPID firn-fs-mount@home")
	g.Run("systemctl restart --no-block firn-fs-mount@home")
	g.until("the unmount", "! grep -q ' /mnt/home ' /proc/mounts")
	g.Run("kill -KILL " + relay + "; echo again >> /mnt/bound/note") // systemd would wait 90 s
	g.awaitUnit("firn-fs-mount@home.service")
	if got := g.Run("umount /mnt/bound; cat /mnt/home/a/note"); got != "found\nagain" {
		t.Errorf("after a new server and a new relay, the file has %q", got)
	}

	g.Run("systemctl stop --no-block firn-fs-mount@home firn-fs@home")
	g.until("the end of all processes", "! pidof firn exe")
	if left, _ := g.Try("grep -e home -e nbd /proc/mounts; ls /sys/block/nbd*/pid 2> /dev/null"); left != "" {
		t.Errorf("after the stop: %s", left)
	}
	if out := cluster.Command("health"); strings.Contains(out, "home") {
		t.Errorf("after the stop: %s", out)
	}
}
