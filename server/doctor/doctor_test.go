package doctor

import (
	"context"
	"errors"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	"firn.io/firn/internal/vfs"
)

// system writes a fake /proc, /sys and /lib. A text that begins with "-> " is a link.
func system(t *testing.T, files map[string]string) string {
	t.Helper()
	root := t.TempDir()
	for name, text := range files {
		name = filepath.Join(root, name)
		err := os.MkdirAll(filepath.Dir(name), 0o700)
		if to, link := strings.CutPrefix(text, "-> "); err == nil && link {
			err = os.Symlink(to, name)
		} else if err == nil {
			err = os.WriteFile(name, []byte(text), 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	return root
}

// sockets is /proc/net/tcp with a listener on 127.0.0.1:10809 and a connection from port 7400, and
// sockets6 is /proc/net/tcp6 with a listener on [::]:7480.
const (
	sockets = `  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:2A39 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 111 1 0 100 0 0 10 0
   1: 0100007F:1CE8 0100007F:2A39 01 00000000:00000000 00:00000000 00000000     0        0 222 1 0 100 0 0 10 0
`
	sockets6 = `  sl  local_address                         remote_address                        st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 00000000000000000000000000000000:1D38 00000000000000000000000000000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 333 1 0 100 0 0 10 0
`
)

// TestSystemChecks shows what the checks of the kernel's files find.
func TestSystemChecks(t *testing.T) {
	taken := map[string]string{"proc/net/tcp": sockets, "proc/net/tcp6": sockets6}
	with := func(more map[string]string) map[string]string {
		all := maps.Clone(taken)
		maps.Copy(all, more)
		return all
	}
	modules := map[string]string{"proc/sys/kernel/osrelease": "6.1\n",
		"lib/modules/6.1/modules.dep": "kernel/drivers/block/nbd.ko: \nkernel/drivers/scsi/iscsi_tcp.ko.xz:\n"}
	loaded := map[string]string{"sys/module/nbd/parameters/nbds_max": "2\n", "sys/block/nbd0/pid": "7\n",
		"sys/module/iscsi_tcp/refcnt": "0\n"}
	busy := maps.Clone(loaded)
	busy["sys/block/nbd1/pid"] = "8\n"
	nbd, http := []listenPort{{"--nbd", "127.0.0.1", "10809"}}, []listenPort{{"--http", "10.0.0.1:7480", ""}}
	for name, c := range map[string]struct {
		run   func(context.Context, *checkSubject) []Finding
		files map[string]string
		ports []listenPort
		state State
		text  string
	}{
		"free port":            {checkPorts, taken, []listenPort{{"--api", "127.0.0.1:7400", ""}}, OK, "is free"},
		"port of another host": {checkPorts, taken, []listenPort{{"--nbd", "10.0.0.1:10809", ""}}, OK, "is free"},
		"port of Firn": {checkPorts,
			with(map[string]string{"proc/42/fd/3": "-> socket:[111]", "proc/42/comm": "firn\n"}), nbd, OK,
			"firn serves there (process 42)"},
		"port of another": {checkPorts,
			with(map[string]string{"proc/42/fd/3": "-> socket:[111]", "proc/42/comm": "nbd-server\n"}), nbd, Fail,
			"nbd-server (process 42)"},
		"port of a container": {checkPorts,
			with(map[string]string{"proc/42/fd/3": "-> socket:[111]", "proc/42/comm": "docker-proxy\n"}), nbd, Warn,
			"docker ps --filter publish=10809"},
		"port on every address": {checkPorts,
			with(map[string]string{"proc/9/fd/3": "-> socket:[333]", "proc/9/comm": "nginx\n"}), http, Fail,
			"--http 10.0.0.1:7481"},
		"port of another user": {checkPorts, taken, nbd, Warn, "sudo ss -ltnp sport = :10809"},
		"nbd missing":          {checkNBD, nil, nil, Warn, "no module nbd"},
		"nbd not loaded":       {checkNBD, modules, nil, OK, "`firn attach` does that"},
		"nbd loaded":           {checkNBD, loaded, nil, OK, "1 device in use, nbds_max is 2"},
		"nbd used up":          {checkNBD, busy, nil, Warn, "nbds_max=16"},
		"iscsi missing":        {checkISCSI, nil, nil, Warn, "no module iscsi_tcp"},
		"iscsi not loaded":     {checkISCSI, modules, nil, OK, "open-iscsi does that"},
		"iscsi loaded":         {checkISCSI, loaded, nil, OK, "is loaded"},
		"no multipath":         {checkMultipath, loaded, nil, OK, "no NBD device"},
		"LVM is not multipath": {checkMultipath,
			map[string]string{"sys/block/nbd0/holders/dm-1": "", "sys/block/dm-1/dm/uuid": "LVM-x\n"}, nil, OK,
			"no NBD device"},
		"multipath took one": {checkMultipath,
			map[string]string{"sys/block/nbd0/holders/dm-1": "", "sys/block/dm-1/dm/uuid": "mpath-x\n",
				"sys/block/dm-1/dm/name": "mpatha\n"}, nil, Fail, "/dev/nbd0"},
		"multipath, how to mend": {checkMultipath,
			map[string]string{"sys/block/nbd0/holders/dm-1": "", "sys/block/dm-1/dm/uuid": "mpath-x\n",
				"sys/block/dm-1/dm/name": "mpatha\n"}, nil, Fail, "multipath -f mpatha"},
		"many files": {checkFiles,
			map[string]string{"proc/self/limits": "Max open files            1024                 524288               files\n"},
			nil, OK, "524288"},
		"few files": {checkFiles,
			map[string]string{"proc/self/limits": "Max open files            1024                 1024                 files\n"},
			nil, Warn, "LimitNOFILE="},
	} {
		found := c.run(t.Context(), &checkSubject{root: system(t, c.files), ports: c.ports})
		if len(found) != 1 || found[0].State != c.state || !strings.Contains(found[0].What+found[0].Remedy, c.text) ||
			(found[0].State == OK) != (found[0].Remedy == "") {
			t.Errorf("%s: %+v; want %s and %q", name, found, c.state, c.text)
		}
	}
}

// TestDiskChecks measures a real folder with a clock that advances whenever it is read. So a sync
// seems to take as long as the test case says.
func TestDiskChecks(t *testing.T) {
	for name, c := range map[string]struct {
		kind  string
		sync  time.Duration
		state State
		text  string
	}{
		"SSD":       {"ext4", time.Millisecond, OK, "which is missing and would be in DIR (ext4): a sync takes 1ms"},
		"hard disk": {"xfs", 12 * time.Millisecond, Warn, "every write waits"},
		"dying":     {"xfs", time.Second, Fail, "groups keep no leader on such a disk"},
		"memory":    {"tmpfs", time.Millisecond, Warn, "empty after a restart"},
		"network":   {"nfs4", time.Millisecond, Warn, "network file system"},
		"container": {"overlay", time.Millisecond, Warn, "goes with it"},
	} {
		dir, at := t.TempDir(), time.Unix(0, 0)
		mounts := "1 0 8:1 / / rw - btrfs /dev/sda rw\n2 1 8:2 / " + dir + " rw,relatime shared:1 - " + c.kind +
			" /dev/sdb rw\n3 1 8:3 / " + dir + "x rw - vfat /dev/sdc rw\n"
		p := &checkSubject{root: system(t, map[string]string{"proc/self/mountinfo": mounts}),
			dirs: []string{filepath.Join(dir, "new", "folder")},
			now:  func() time.Time { at = at.Add(c.sync); return at }}
		found := checkDisks(t.Context(), p)
		text := strings.ReplaceAll(c.text, "DIR", dir)
		if len(found) != 1 || found[0].State != c.state || !strings.Contains(found[0].What, text) {
			t.Errorf("%s: %+v; want %s and %q", name, found, c.state, text)
		}
		if left, err := os.ReadDir(dir); err != nil || len(left) > 0 {
			t.Errorf("%s: the check left %v, %v", name, left, err)
		}
	}
	p := &checkSubject{root: t.TempDir(), now: time.Now, dirs: []string{"/proc/self"}}
	if found := checkDisks(t.Context(), p); len(found) != 1 || found[0].State != Fail {
		t.Errorf("a folder that takes no files: %+v", found)
	}
}

func TestSpaceCheck(t *testing.T) {
	used := t.TempDir()
	if err := os.WriteFile(filepath.Join(used, "up.json"), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		dir   string
		free  int64
		err   error
		state State
	}{
		"room": {t.TempDir(), 1 << 40, nil, OK}, "little": {t.TempDir(), 1 << 30, nil, Warn},
		"none": {t.TempDir(), 1 << 20, nil, Fail}, "full, and in use": {used, 1 << 20, nil, OK},
		"broken": {used, 0, errors.New("I/O error"), Fail},
	} {
		p := &checkSubject{dirs: []string{c.dir},
			space: func(string) (vfs.Space, error) { return vfs.Space{TotalBytes: 1 << 41, FreeBytes: c.free}, c.err }}
		if found := checkSpace(t.Context(), p); len(found) != 1 || found[0].State != c.state {
			t.Errorf("%s: %+v; want %s", name, found, c.state)
		}
	}
}

// TestClusterChecks asks gateways that are simulated by the test.
func TestClusterChecks(t *testing.T) {
	now := time.Unix(1e9, 0)
	healthy := &api.StatusResponse{Gateway: "gw1",
		Gateways: []*api.Gateway{{Id: "gw1", ApiAddr: "a"}, {Id: "gw2", ApiAddr: "b"},
			{Id: "gw3", ApiAddr: "away"}}}
	ill := &api.StatusResponse{Gateway: "gw1",
		Problems: []*api.Problem{{Severity: api.SeverityWarning, What: "old"},
			{Severity: api.SeverityError, What: "dead", Remedy: "start it"}}}
	for name, c := range map[string]struct {
		status        *api.StatusResponse
		named, chosen bool
		ahead         time.Duration // of gw2
		version       string
		synchronized  bool
		want          string // state and check of each finding
	}{
		"healthy": {healthy, true, true, 10 * time.Millisecond, "1", true,
			"ok gateway, ok clock, ok version"},
		"ill":                {ill, true, true, 0, "1", true, "warn gateway, fail gateway, ok clock, ok version"},
		"no gateway yet":     {nil, false, false, 0, "1", true, "ok gateway, ok clock, ok version"},
		"configured gateway": {nil, false, true, 0, "1", true, "warn gateway, ok clock, ok version"},
		"named gateway":      {nil, true, true, 0, "1", true, "fail gateway, ok clock, ok version"},
		"clock ahead": {healthy, true, true, 5 * time.Second, "1", true,
			"ok gateway, warn clock, ok clock, ok version"},
		"clock far behind": {healthy, true, true, -time.Hour, "1", true,
			"ok gateway, fail clock, ok clock, ok version"},
		"clock left alone": {healthy, true, true, 0, "1", false, "ok gateway, warn clock, ok clock, ok version"},
		"two versions":     {healthy, true, true, 0, "2", true, "ok gateway, ok clock, warn version"},
	} {
		p := &checkSubject{Config: Config{Version: "1", Named: c.named, Chosen: c.chosen},
			now: func() time.Time { return now }, synchronized: func() (bool, error) { return c.synchronized, nil },
			status: func(context.Context) (*api.StatusResponse, error) {
				if c.status == nil {
					return nil, errors.New("no answer")
				}
				return c.status, nil
			},
			health: func(_ context.Context, addr string) (*api.HealthResponse, error) {
				switch addr {
				case "":
					return &api.HealthResponse{Version: "1", ClockMs: now.UnixMilli()}, nil
				case "b":
					return &api.HealthResponse{Version: c.version, ClockMs: now.Add(c.ahead).UnixMilli()}, nil
				}
				return nil, errors.New("no way to " + addr)
			}}
		var got []string
		for _, check := range checks[len(checks)-5:] {
			if check.name == "network" { // it needs real servers
				continue
			}
			for _, f := range p.examine(t.Context(), check.name, check.run) {
				got = append(got, string(f.State)+" "+f.Check)
			}
		}
		if strings.Join(got, ", ") != c.want {
			t.Errorf("%s: %v; want %s", name, got, c.want)
		}
	}
}

// TestUnusableCertificate checks that a certificate with which nobody can be asked is a failure, even
// on a machine that needs no gateway.
func TestUnusableCertificate(t *testing.T) {
	p := &checkSubject{status: func(context.Context) (*api.StatusResponse, error) {
		return nil, block.Errorf(block.Invalid, "n1.pem is for servers only")
	}}
	if found := checkGateway(t.Context(), p); len(found) != 1 || found[0].State != Fail ||
		!strings.Contains(found[0].What, "n1.pem") {
		t.Errorf("%+v", found)
	}
}

// TestOnlyAFailureIsUnhealthy also checks that each finding is handed out before the next check begins.
func TestOnlyAFailureIsUnhealthy(t *testing.T) {
	was := checks
	defer func() { checks = was }()
	for _, state := range []State{OK, Warn, Fail} {
		checks = slices.Clone(was[:2])
		seen := 0
		for i := range checks {
			checks[i].run = func(context.Context, *checkSubject) []Finding {
				if seen != i {
					t.Errorf("check %d begins after %d findings", i, seen)
				}
				return []Finding{{State: []State{state, OK}[i]}}
			}
		}
		r, err := Run(t.Context(), Config{}, progress.Discard, func(Finding) { seen++ })
		if err != nil || r.Healthy != (state != Fail) || len(r.Findings) != 2 || r.Findings[0].Check != "disk" {
			t.Errorf("%s: %+v, %v", state, r, err)
		}
	}
}
