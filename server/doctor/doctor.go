// Package doctor has the checks of `firn doctor`, which look for common problems that keep Firn or its clients
// from working. It changes nothing. It also writes the bundle for a bug report.
package doctor

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/server"
	"firn.io/firn/server/device"
)

// State is the result of a check. The values are part of the JSON.
type State string

const (
	OK   State = "ok"
	Warn State = "warn"
	Fail State = "fail"
)

// Finding is one result as --json shows it. Fields and the names of checks may be added, but never
// renamed.
type Finding struct {
	Check string `json:"check"`
	State State  `json:"state"`
	What  string `json:"what"`
	// Remedy is a command, or a sentence with one. It is empty if nothing has to be done.
	Remedy string `json:"remedy"`
}

// checks lists everything that is checked, in the order of the output. A function returns nothing
// if there is nothing to check.
var checks = []struct {
	name string
	run  func(context.Context, *checkSubject) []Finding
}{
	{"disk", checkDisks},
	{"space", checkSpace},
	{"io", checkIO},
	{"port", checkPorts},
	{"files", checkFiles},
	{"nbd", checkNBD},
	{"multipath", checkMultipath},
	{"iscsi", checkISCSI},
	{"etcd", checkEtcd},
	{"gateway", checkGateway},
	{"network", findServers},
	{"network", checkNetwork},
	{"clock", checkClock},
	{"version", checkVersions},
}

const (
	// checkTime is how long one check may take. After another hangTime, a check that has not ended
	// counts as hung.
	checkTime = 8 * time.Second
	hangTime  = time.Second
)

// Config says what is to be checked.
type Config struct {
	// Version is the build that the gateways should run.
	Version string
	// Disks are folders of a node or of `firn up`, each as DIR or DIR=SIZE. Without Disks, Etcd and a chosen API,
	// the default folder of `firn up` is checked.
	Disks []string
	// Notes is the folder with a node's notes about those of Disks that are raw devices.
	Notes string
	IO    server.DiskIO
	// NBD, HTTP, ISCSI and Listen are addresses that a server is to listen on. Each may be empty.
	NBD, HTTP, ISCSI, Listen string
	// Etcd is checked if it has endpoints.
	Etcd server.EtcdConfig
	// API is the address of a gateway's API. Named is true if the user has named it for this run, so that a gateway
	// must answer there. Chosen is true if it was set in any way, including the environment and --config.
	API           string
	Named, Chosen bool
	// Belongs is true if this machine is known to be part of a cluster, or its client.
	Belongs bool
	// SettingsFile is the value of --config, for a bundle.
	SettingsFile string
	// Connect returns a new client of the gateway at addr. An empty addr means API.
	Connect func(addr string) (*client.Client, error)
}

// Report is the result of all checks, as --json shows it.
type Report struct {
	Healthy  bool      `json:"healthy"` // nothing failed
	Findings []Finding `json:"findings"`
	Bundle   string    `json:"bundle,omitempty"` // the file that --bundle has written
}

// Count returns the number of findings with a state.
func (r Report) Count(s State) (n int) {
	for _, f := range r.Findings {
		if f.State == s {
			n++
		}
	}
	return n
}

// listenPort is an address that a server is to listen on. The field "usual" is the default port number.
type listenPort struct{ flag, addr, usual string }

// gatewayPeer is a gateway that has answered.
type gatewayPeer struct {
	name, version string
	// The field "ahead" is how far the gateway's clock is ahead of this machine's. The field "within" is the error
	// bound of that measurement, or negative if the clock could not be measured.
	ahead, within time.Duration
}

// checkSubject is the subject of the checks: this machine, and the cluster if there is one. Tests
// replace its parts.
type checkSubject struct {
	Config
	// root is the folder in which /proc, /sys and /lib/modules are looked up.
	root    string
	dirs    []string
	devices []string
	ports   []listenPort
	now     func() time.Time
	space   func(dir string) (vfs.Space, error)
	// synchronized reports whether the kernel believes that its clock is right.
	synchronized func() (bool, error)

	status func(context.Context) (*api.StatusResponse, error)
	// health asks the gateway at addr for its own state. An empty addr means p.API.
	health func(ctx context.Context, addr string) (*api.HealthResponse, error)
	// peers are the gateways that checkGateway has found.
	peers []gatewayPeer
	// servers are those that findServers has found.
	servers []*api.Server
}

// path returns the path of a system file below p.root.
func (p *checkSubject) path(name string) string { return filepath.Join(p.root, name) }

// examine runs a check. If the check hangs, for example on a broken disk, its goroutine stays until
// the process ends.
func (p *checkSubject) examine(ctx context.Context, name string,
	run func(context.Context, *checkSubject) []Finding) []Finding {
	ctx, cancel := context.WithTimeout(ctx, checkTime)
	defer cancel()
	done := make(chan []Finding, 1)
	go func() { done <- run(ctx, p) }()
	hangs := time.NewTimer(checkTime + hangTime)
	defer hangs.Stop()
	select {
	case found := <-done:
		for i := range found {
			found[i].Check = name
		}
		return found
	case <-hangs.C:
		return []Finding{{name, Fail,
			fmt.Sprintf("the check did not end within %v: a disk or a network file system may hang", checkTime),
			"look for it with `sudo dmesg | tail`"}}
	}
}

func synchronized() (bool, error) {
	var t unix.Timex
	_, err := unix.Adjtimex(&t) // it only reads, because no mode is set
	return t.Status&unix.STA_UNSYNC == 0, err
}

// Run runs all checks. It calls found with each finding as soon as its check ends. A finding of state Fail is no
// error.
func Run(ctx context.Context, cfg Config, show progress.Reporter, found func(Finding)) (Report, error) {
	p, err := newPatient(cfg)
	if err != nil {
		return Report{}, err
	}
	r := Report{Findings: []Finding{}}
	for _, check := range checks {
		var news []Finding
		err := show.Waiting(ctx, "checking: "+check.name, func(ctx context.Context) error {
			news = p.examine(ctx, check.name, check.run)
			return ctx.Err()
		})
		if err != nil {
			return Report{}, block.Errorf(block.Canceled, "interrupted")
		}
		for _, f := range news {
			found(f)
		}
		r.Findings = append(r.Findings, news...)
	}
	r.Healthy = r.Count(Fail) == 0
	return r, nil
}

func newPatient(cfg Config) (*checkSubject, error) {
	p := &checkSubject{Config: cfg, root: "/", now: time.Now, space: vfs.NewOS().Space, synchronized: synchronized,
		status: cfg.queryStatus, health: cfg.queryHealth}
	for _, text := range cfg.Disks {
		disk, err := server.ParseDisk(text)
		if err != nil {
			return nil, err
		}
		if device.Is(disk.Dir) {
			p.devices = append(p.devices, disk.Dir)
		} else {
			p.dirs = append(p.dirs, disk.Dir)
		}
	}
	if cfg.Etcd.Endpoints != "" {
		if err := cfg.Etcd.Check(); err != nil {
			return nil, err
		}
	} else if len(cfg.Disks) == 0 && !cfg.Chosen {
		p.dirs = []string{filepath.Clean(server.DefaultUp().Data)}
	}
	if !cfg.Named { // otherwise Firn runs elsewhere or already has its ports
		p.ports = []listenPort{{"--nbd", cfg.NBD, "10809"}, {"--api", cfg.API, ""}, {"--http", cfg.HTTP, ""},
			{"--iscsi", cfg.ISCSI, "3260"}, {"--listen", cfg.Listen, ""}}
	}
	return p, nil
}

func (cfg Config) queryStatus(ctx context.Context) (*api.StatusResponse, error) {
	c, err := cfg.Connect("")
	if err != nil {
		return nil, err
	}
	defer c.Close()
	return c.Admin.Status(ctx, &api.StatusRequest{})
}

func (cfg Config) queryHealth(ctx context.Context, addr string) (*api.HealthResponse, error) {
	c, err := cfg.Connect(addr)
	if err != nil {
		return nil, err
	}
	defer c.Close()
	return c.Admin.Health(ctx, &api.HealthRequest{OwnClients: true})
}

// exists reports whether path exists.
func exists(path string) bool {
	_, err := os.Lstat(path)
	return err == nil
}
