//go:build system || long

package guest

import (
	"bytes"
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
	"firn.io/firn/test/process"
)

// cutServer is a `firn up` with one replica, on an NVMe drive with a volatile cache.
type cutServer struct {
	name string
	// qemu means QEMU's NVMe drive, which offers FUA and ignores it. The others are Linux's NVMe target.
	qemu     bool
	raw      bool
	lies     bool // the drive ignores FUA, and Firn cannot know
	flags    string
	commands int // for each batch
	loses    bool

	drive   volatileDrive
	slot    int // in Config.NVMe
	nbd     string
	written int // blocks that were acknowledged while the drive had power
}

// keepsByFUA is true for the servers that matter most. The others are cut only once.
func (s *cutServer) keepsByFUA() bool { return s.commands == 1 && !s.loses }

// TestPowerCutsOnNVMe cuts the power during writes, and counts the commands for each batch.
func TestPowerCutsOnNVMe(t *testing.T) {
	const cuts = 2
	servers := []*cutServer{
		{name: "ext4", commands: 1},
		{name: "raw", raw: true, commands: 1},
		{name: "control", raw: true, lies: true, commands: 1, loses: true},
		{name: "nofua", raw: true, lies: true, flags: "--no-fua --no-io-uring", commands: 2},
		{name: "qemu", qemu: true, commands: 2},
		{name: "qemuraw", qemu: true, raw: true, commands: 2},
		{name: "disguised", qemu: true, raw: true, lies: true, commands: 1, loses: true},
	}
	system := filepath.Join(t.TempDir(), "system") // for etcd, whose flushes must not reach the drives
	process.Run(t, "mkfs.ext4", "-q", "-E", "lazy_journal_init", system, "8G")
	for boot := range cuts + 1 {
		if !t.Run(fmt.Sprint("boot", boot), func(t *testing.T) {
			g := bootWithDrives(t, system, servers)
			for i, s := range servers {
				s.run(t, g, i, boot == 0, boot == 0 || boot < cuts && s.keepsByFUA())
			}
		}) {
			return
		}
		servers = slices.DeleteFunc(servers, func(s *cutServer) bool { return boot > 0 && !s.keepsByFUA() })
	}
}

func bootWithDrives(t *testing.T, system string, servers []*cutServer) *Guest {
	cfg := Config{MemoryMiB: 1024, CPUs: 1, Disks: []string{system}, Programs: []string{"mkfs.ext4", "nbd-client"},
		Files:   map[string]string{"/bin/firn": process.Firn},
		Modules: []string{"nbd", "nvmet_tcp", "nvme_tcp"},
		// With NVMe over TCP on loopback, the check of copies makes Linux 6.1 panic now and then.
		Append: "nvme_core.io_timeout=600 hardened_usercopy=off"}
	for _, s := range servers {
		s.drive.powerOn(t, s.lies && !s.qemu)
		s.nbd = process.Addr(t)
		cfg.Ports = append(cfg.Ports, portOf(s.nbd))
		if s.qemu {
			s.slot = len(cfg.NVMe)
			cfg.NVMe = append(cfg.NVMe, "nbd://"+s.drive.addr)
		}
	}
	g := Boot(t, cfg)
	g.Run(`mount -o noinit_itable /dev/vda /mnt
for m in nbd nvmet-tcp nvme-tcp; do modprobe $m; done
mount -t configfs config /sys/kernel/config
cd /sys/kernel/config/nvmet/ports; mkdir 1; cd 1
echo tcp > addr_trtype; echo ipv4 > addr_adrfam; echo 127.0.0.1 > addr_traddr; echo 4420 > addr_trsvcid`)
	return g
}

// device returns the path of the server's drive.
func (s *cutServer) device(g *Guest, i int) string {
	if s.qemu {
		dev := g.NVMe(s.slot)
		if s.lies {
			g.Run("echo other > /run/model; mount -o bind /run/model /sys/block/" +
				filepath.Base(dev) + "/device/model")
		}
		return dev
	}
	g.Run(fmt.Sprintf(`name=%s nbd=/dev/nbd%d
nbd-client -N drive %s %s $nbd
cd /sys/kernel/config/nvmet/subsystems; mkdir $name $name/namespaces/1; cd $name
echo 1 > attr_allow_any_host; echo $name > attr_serial
echo $nbd > namespaces/1/device_path; echo 1 > namespaces/1/enable
ln -s $PWD ../../ports/1/subsystems/
echo transport=tcp,traddr=127.0.0.1,trsvcid=4420,keep_alive_tmo=600,nqn=$name > /dev/nvme-fabrics`,
		s.name, i, HostAddr, portOf(s.drive.addr)))
	return g.nvmeBySerial(s.name)
}

// run starts the server, checks what it has acknowledged before, and writes until the next cut.
func (s *cutServer) run(t *testing.T, g *Guest, i int, first, cut bool) {
	disk := s.device(g, i)
	if s.raw {
		g.Run(fmt.Sprintf("ln -s %s /dev/drive-%s", disk, s.name))
		disk = "/dev/drive-" + s.name
	} else {
		if first {
			g.Run("mkfs.ext4 -q -b 4096 -N 1000 -E lazy_journal_init,nodiscard " + disk)
		}
		g.Run(fmt.Sprintf("mkdir /%s; mount -o noinit_itable %s /%[1]s", s.name, disk))
		disk = "/" + s.name
	}
	if first {
		out, _ := g.Try("firn doctor --disk " + disk + " " + s.flags)
		if strings.Contains(out, "with FUA") != (s.commands == 1) ||
			strings.Contains(out, "use io_uring") != (s.flags == "") {
			t.Errorf("%s: firn doctor says:\n%s", s.name, out)
		}
	}
	g.Start(fmt.Sprintf("echo $$ > /run/pid; exec firn up --data /mnt/%s --disk %s --volume v=16M --memory 0 "+
		"--insecure --nbd 0.0.0.0:%s %s", s.name, disk, portOf(s.nbd), s.flags)).Await("firn up: 1 node")
	defer g.kill("$(cat /run/pid)")
	ctx, cancel := context.WithTimeout(t.Context(), 2*process.Patience)
	defer cancel()
	var c *client.Conn
	process.Until(t, "the volume of "+s.name, func() bool {
		var err error
		c, err = client.Dial(ctx, s.nbd, client.Options{Export: "v"})
		return err == nil
	})
	defer c.Abort()
	if !first {
		lost := s.lost(ctx, t, c)
		t.Logf("measured: %s has lost %d of %d acknowledged writes", s.name, lost, s.written)
		if lost > 0 != s.loses {
			t.Errorf("%s: want a loss: %v", s.name, s.loses)
		}
	}
	if cut {
		// After a restart on ext4, the rest of the open segment is not zeroed ahead. Batches then need the journal.
		s.write(ctx, t, c, first || s.raw)
	}
}

func numberedBlock(n int) []byte { return bytes.Repeat(fmt.Appendf(nil, "%8d", n), 4096/8) }

// lost reads all blocks that were written. Each lies behind a header of its own, so the read fills a ring.
func (s *cutServer) lost(ctx context.Context, t *testing.T, c *client.Conn) (lost int) {
	all := make([]byte, s.written*4096)
	if err := c.Do(ctx, &client.Call{Command: wire.CmdRead, Data: all}); err != nil {
		t.Fatalf("%s: %v", s.name, err)
	}
	for n := range s.written {
		if !bytes.HasPrefix(all[n*4096:], numberedBlock(n)) {
			lost++
		}
	}
	return lost
}

// write writes until the power is cut. usual means that a batch should take s.commands.
func (s *cutServer) write(ctx context.Context, t *testing.T, c *client.Conn, usual bool) {
	const counted = 100
	d := &s.drive
	var commands []int
	for n := 0; ; n++ {
		switch n {
		case 1:
			if s.loses {
				_ = d.Sync() // never fails; a control must keep its volume, to show which writes it lost
			}
			d.locked(func() { d.commands, d.unflushed = nil, usual && s.commands == 1 })
		case 1 + counted:
			d.locked(func() { commands, d.armed = slices.Sorted(slices.Values(d.commands)), true })
		}
		call := client.Call{Command: wire.CmdWrite, Off: uint64(s.written) * 4096, Data: numberedBlock(s.written)}
		if err := c.Do(ctx, &call); err != nil {
			t.Fatalf("%s: write %d: %v", s.name, n, err)
		}
		if d.isCut() {
			break
		}
		s.written++
	}
	sum := 0
	for _, n := range commands {
		sum += n
	}
	t.Logf("measured: %s takes %d commands for %d batches, %d in the median", s.name, sum, len(commands),
		commands[len(commands)/2])
	// On a busy machine, the zeroing of spare segments comes between more of the batches.
	if usual && commands[0] != s.commands {
		t.Errorf("%s: want %d commands for a batch, have %v", s.name, s.commands, commands)
	}
}
