// Package doctor implements `firn doctor`, which looks for common problems that keep Firn or its clients
// from working. It changes nothing.
package doctor

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/spf13/pflag"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/server"
)

// state is the result of a check. The values are part of the JSON.
type state string

const (
	ok   state = "ok"
	warn state = "warn"
	fail state = "fail"
)

// finding is one result as --json shows it. Fields and the names of checks may be added, but never
// renamed.
type finding struct {
	Check string `json:"check"`
	State state  `json:"state"`
	What  string `json:"what"`
	// Remedy is a command, or a sentence with one. It is empty if nothing has to be done.
	Remedy string `json:"remedy"`
}

// checks lists everything that is checked, in the order of the output. A function returns nothing
// if there is nothing to check.
var checks = []struct {
	name string
	run  func(context.Context, *patient) []finding
}{
	{"disk", checkDisks},
	{"space", checkSpace},
	{"port", checkPorts},
	{"files", checkFiles},
	{"nbd", checkNBD},
	{"multipath", checkMultipath},
	{"iscsi", checkISCSI},
	{"etcd", checkEtcd},
	{"gateway", checkGateway},
	{"clock", checkClock},
	{"version", checkVersions},
}

const (
	// checkTime is how long one check may take. After another hangTime, a check that has not ended
	// counts as hung.
	checkTime = 8 * time.Second
	hangTime  = time.Second
)

// Options holds the defaults and limits of other commands, so that the checks use the same values.
type Options struct {
	Version string
	// HTTP is the default address of a gateway's HTTP pages.
	HTTP string
	// RoomBytes is the space that `firn up` takes before any data are written.
	RoomBytes int64
	EtcdFlags func(*pflag.FlagSet, *server.EtcdConfig)
	// Folder returns the folder of a --disk flag.
	Folder func(flag string) (string, error)
}

// port is an address that a server is to listen on. The field "usual" is the default port number.
type port struct{ flag, addr, usual string }

// peer is a gateway that has answered.
type peer struct {
	name, version string
	// The field "ahead" is how far the gateway's clock is ahead of this machine's. The field "within" is the error
	// bound of that measurement, or negative if the clock could not be measured.
	ahead, within time.Duration
}

// patient is the subject of the checks: this machine, and the cluster if there is one. Tests
// replace its parts.
type patient struct {
	Options
	// root is the folder in which /proc, /sys and /lib/modules are looked up.
	root    string
	folders []string
	ports   []port
	now     func() time.Time
	space   func(dir string) (vfs.Space, error)
	// synchronized reports whether the kernel believes that its clock is right.
	synchronized func() (bool, error)

	etcd server.EtcdConfig
	// api is the address of the gateway's API. The field "named" is true if --api was given on the command line.
	// The field "chosen" is true if it was set in any way, including the environment and --config.
	api           string
	named, chosen bool
	status        func(context.Context) (*api.StatusResponse, error)
	// health asks the gateway at addr for its own state. An empty addr means p.api.
	health func(ctx context.Context, addr string) (*api.HealthResponse, error)
	// peers are the gateways that checkGateway has found.
	peers []peer
}

// path returns the path of a system file below p.root.
func (p *patient) path(name string) string { return filepath.Join(p.root, name) }

// examine runs a check. If the check hangs, for example on a broken disk, its goroutine stays until
// the process ends.
func (p *patient) examine(ctx context.Context, name string, run func(context.Context, *patient) []finding) []finding {
	ctx, cancel := context.WithTimeout(ctx, checkTime)
	defer cancel()
	done := make(chan []finding, 1)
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
		return []finding{{name, fail,
			fmt.Sprintf("the check did not end within %v: a disk or a network file system may hang", checkTime),
			"look for it with `sudo dmesg | tail`"}}
	}
}

func synchronized() (bool, error) {
	var t unix.Timex
	_, err := unix.Adjtimex(&t) // it only reads, because no mode is set
	return t.Status&unix.STA_UNSYNC == 0, err
}

type doctorView struct {
	Healthy  bool      `json:"healthy"` // nothing failed
	Findings []finding `json:"findings"`
}

const doctorLong = `Look for what commonly keeps Firn or its clients from working: slow or full disks, taken
ports, missing kernel modules, clocks, limits, etcd, and what 'firn health' reports.
For each problem, it shows the command that fixes it. It changes nothing.

It works before Firn runs, and on a machine that only has clients. With --config, it
checks what that node or gateway would use. The exit status is 0 unless
something FAILs.`

// Command returns `firn doctor`.
func Command(r *console.Remote, o Options) *cobra.Command {
	p := &patient{Options: o, root: "/", now: time.Now, space: vfs.NewOS().Space, synchronized: synchronized}
	var disks []string
	var nbd, http, iscsi, listen string
	cmd := &cobra.Command{
		Use: "doctor", Short: "Find what keeps Firn from working here, and how to fix it", Long: doctorLong,
		Args: func(cmd *cobra.Command, args []string) error {
			p.named = cmd.Flags().Changed("api") // the environment and --config are read later
			return cobra.NoArgs(cmd, args)
		},
		Example: "  firn doctor --disk /srv/firn\n  sudo firn doctor --config /etc/firn/node.yaml",
		RunE: func(cmd *cobra.Command, args []string) error {
			p.api, p.chosen = cmd.Flag("api").Value.String(), cmd.Flags().Changed("api")
			for _, disk := range disks {
				dir, err := o.Folder(disk)
				if err != nil {
					return err
				}
				p.folders = append(p.folders, dir)
			}
			if len(disks) == 0 && !p.chosen && p.etcd.Endpoints == "" {
				p.folders = []string{"firn-data"} // as `firn up` does
			}
			if p.etcd.Endpoints != "" {
				if err := p.etcd.Check(); err != nil {
					return err
				}
			}
			if !p.named { // with --api, Firn runs elsewhere or already has its ports
				p.ports = []port{{"--nbd", nbd, "10809"}, {"--api", p.api, ""}, {"--http", http, ""},
					{"--iscsi", iscsi, "3260"}, {"--listen", listen, ""}}
			}
			p.ask(r)
			return p.report(cmd.Context(), r.Console)
		},
	}
	r.Flags(cmd)
	f := cmd.Flags()
	f.StringArrayVar(&disks, "disk", nil,
		"folder of a node, or --data of firn up; may be repeated (default ./firn-data without --api and --etcd)")
	f.StringVar(&nbd, "nbd", api.DefaultNBD, "address to serve NBD on")
	f.StringVar(&http, "http", o.HTTP, "address to serve the HTTP pages on")
	f.StringVar(&iscsi, "iscsi", "", "address to serve iSCSI on")
	f.StringVar(&listen, "listen", "", "address for a node to listen on")
	o.EtcdFlags(f, &p.etcd)
	return cmd
}

// ask sets p.status and p.health to functions that call the admin API through r.
func (p *patient) ask(r *console.Remote) {
	quiet := r.At("")
	quiet.Console = &console.Console{Out: io.Discard, Err: io.Discard} // the check shows its own progress
	p.status = func(ctx context.Context) (s *api.StatusResponse, err error) {
		err = quiet.Call(ctx, "", func(ctx context.Context, rpc api.AdminClient) error {
			s, err = rpc.Status(ctx, &api.StatusRequest{})
			return err
		})
		return s, err
	}
	p.health = func(ctx context.Context, addr string) (h *api.HealthResponse, err error) {
		err = quiet.At(addr).Call(ctx, "", func(ctx context.Context, rpc api.AdminClient) error {
			h, err = rpc.Health(ctx, &api.HealthRequest{OwnClients: true})
			return err
		})
		return h, err
	}
}

// report runs all checks. With text output, it prints each result as soon as its check ends.
func (p *patient) report(ctx context.Context, c *console.Console) error {
	v := doctorView{Healthy: true, Findings: []finding{}}
	warnings, failures := 0, 0
	for _, check := range checks {
		var found []finding
		err := c.Waiting(ctx, "checking: "+check.name, func(ctx context.Context) error {
			found = p.examine(ctx, check.name, check.run)
			return ctx.Err()
		})
		if err != nil {
			return block.Errorf(block.Canceled, "interrupted")
		}
		for _, f := range found {
			switch f.State {
			case warn:
				warnings++
			case fail:
				failures++
			}
			if !c.JSON {
				f.write(c.Out)
			}
		}
		v.Findings = append(v.Findings, found...)
	}
	v.Healthy = failures == 0
	err := c.Print(v, func(w io.Writer) {
		switch {
		case failures > 0:
			fmt.Fprintf(w, "\n%d %s, %d %s\n",
				failures, textfmt.Plural(failures, "failure"), warnings, textfmt.Plural(warnings, "warning"))
		case warnings > 0:
			fmt.Fprintf(w, "\nnothing failed, %d %s\n", warnings, textfmt.Plural(warnings, "warning"))
		default:
			fmt.Fprintln(w, "\nall is well")
		}
	})
	if err == nil && failures > 0 {
		err = console.Shown(block.Errorf(block.Internal, "something failed"))
	}
	return err
}

func (f finding) write(w io.Writer) {
	label := string(f.State)
	if f.State == fail {
		label = "FAIL"
	}
	// Process names and error texts come from outside Firn, so make them printable.
	fmt.Fprintf(w, "%-4s  %-9s  %s\n", label, f.Check, textfmt.Printable(strings.ReplaceAll(f.What, "\n", "; ")))
	if f.Remedy != "" {
		fmt.Fprintf(w, "%17s%s\n", "", textfmt.Printable(f.Remedy))
	}
}

// exists reports whether path exists.
func exists(path string) bool {
	_, err := os.Lstat(path)
	return err == nil
}
